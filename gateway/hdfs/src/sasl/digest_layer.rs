//! Integrity and privacy for DIGEST-MD5 (RFC 2831, sections 2.3 and 2.4).
//!
//! The ciphers are old, but Hadoop's token logins have no others. hdfs-native has only 3DES, and the Go client only RC4.

use super::{Layer, rejected};
use des::TdesEde2;
use des::cipher::{BlockCipherDecrypt, BlockCipherEncrypt, KeyInit, StreamCipher};
use hmac::{Hmac, Mac};
use md5::{Digest, Md5};
use rc4::Rc4;

const MAC_LEN: usize = 10;
const BLOCK_LEN: usize = 8;

/// A message ends with its type, which is 1, and its sequence number.
const TRAILER_LEN: usize = 6;

#[derive(Clone, Copy, Debug)]
pub(super) enum Algorithm {
    TripleDes,
    Rc4,
}

enum Cipher {
    /// CBC, whose chain continues from one message to the next.
    TripleDes {
        key: TdesEde2,
        previous: u64,
    },
    Rc4(Rc4),
}

/// Spreads 56 bits over 8 bytes. DES ignores the lowest bit of each.
fn des_key(seven: &[u8]) -> [u8; 8] {
    let bits = seven
        .iter()
        .fold(0, |bits, byte| bits << 8 | u64::from(*byte));
    std::array::from_fn(|at| ((bits >> (49 - 7 * at)) << 1) as u8)
}

impl Cipher {
    fn new(algorithm: Algorithm, key: [u8; 16]) -> Cipher {
        const VALID: &str = "both ciphers take keys of 16 bytes";
        match algorithm {
            Algorithm::Rc4 => Cipher::Rc4(Rc4::new_from_slice(&key).expect(VALID)),
            Algorithm::TripleDes => Cipher::TripleDes {
                key: TdesEde2::new_from_slice(&[des_key(&key[..7]), des_key(&key[7..14])].concat())
                    .expect(VALID),
                previous: u128::from_be_bytes(key) as u64,
            },
        }
    }

    fn encrypt(&mut self, bytes: &mut [u8]) {
        match self {
            Cipher::Rc4(stream) => stream.apply_keystream(bytes),
            Cipher::TripleDes { key, previous } => {
                for block in bytes.as_chunks_mut::<BLOCK_LEN>().0 {
                    *block = (u64::from_be_bytes(*block) ^ *previous).to_be_bytes();
                    key.encrypt_block(block.into());
                    *previous = u64::from_be_bytes(*block);
                }
            }
        }
    }

    fn decrypt(&mut self, bytes: &mut [u8]) {
        match self {
            Cipher::Rc4(stream) => stream.apply_keystream(bytes),
            Cipher::TripleDes { key, previous } => {
                for block in bytes.as_chunks_mut::<BLOCK_LEN>().0 {
                    let before = std::mem::replace(previous, u64::from_be_bytes(*block));
                    key.decrypt_block(block.into());
                    *block = (u64::from_be_bytes(*block) ^ before).to_be_bytes();
                }
            }
        }
    }
}

/// The keys and the sequence number of one direction.
struct Direction {
    mac: Hmac<Md5>,
    cipher: Option<Cipher>,
    sequence: u32,
}

impl Direction {
    fn new(secret: &[u8; 16], name: &str, algorithm: Option<Algorithm>) -> Direction {
        let key =
            |label: String| -> [u8; 16] { Md5::digest([secret, label.as_bytes()].concat()).into() };
        let signing = key(format!(
            "Digest session key to {name} signing key magic constant"
        ));
        let sealing = key(format!("Digest H(A1) to {name} sealing key magic constant"));
        Direction {
            mac: Hmac::new_from_slice(&signing).expect("HMAC takes any key"),
            cipher: algorithm.map(|algorithm| Cipher::new(algorithm, sealing)),
            sequence: 0,
        }
    }

    fn is_padded(&self) -> bool {
        matches!(self.cipher, Some(Cipher::TripleDes { .. }))
    }

    /// Returns the MAC and the trailer of the next message.
    fn sign(&mut self, message: &[u8]) -> (Hmac<Md5>, [u8; TRAILER_LEN]) {
        let sequence @ [a, b, c, d] = self.sequence.to_be_bytes();
        self.sequence = self.sequence.wrapping_add(1);
        (
            self.mac
                .clone()
                .chain_update(sequence)
                .chain_update(message),
            [0, 1, a, b, c, d],
        )
    }

    fn wrap(&mut self, message: &[u8]) -> Vec<u8> {
        let mut out = message.to_vec();
        let (mac, trailer) = self.sign(message);
        if self.is_padded() {
            let padding = BLOCK_LEN - (message.len() + MAC_LEN) % BLOCK_LEN;
            out.resize(message.len() + padding, padding as u8);
        }
        out.extend_from_slice(&mac.finalize().into_bytes()[..MAC_LEN]);
        if let Some(cipher) = &mut self.cipher {
            cipher.encrypt(&mut out);
        }
        out.extend(trailer);
        out
    }

    fn unwrap(&mut self, wrapped: &[u8]) -> Option<Vec<u8>> {
        let (body, trailer) = wrapped.split_last_chunk::<TRAILER_LEN>()?;
        let mut message = body.to_vec();
        if let Some(cipher) = &mut self.cipher {
            cipher.decrypt(&mut message);
        }
        let mac = message.split_off(message.len().checked_sub(MAC_LEN)?);
        if self.is_padded() {
            message.truncate(message.len().checked_sub(usize::from(*message.last()?))?);
        }
        let (expected, expected_trailer) = self.sign(&message);
        (expected.verify_truncated_left(&mac).is_ok() && *trailer == expected_trailer)
            .then_some(message)
    }
}

/// The server's layer for the session secret H(A1). Without an algorithm, messages are only signed.
pub(super) fn layer(secret: &[u8; 16], algorithm: Option<Algorithm>) -> Layer {
    let mut sending = Direction::new(secret, "server-to-client", algorithm);
    let mut receiving = Direction::new(secret, "client-to-server", algorithm);
    Layer {
        wrap: Box::new(move |message| Ok(sending.wrap(message))),
        unwrap: Box::new(move |wrapped| {
            receiving
                .unwrap(wrapped)
                .ok_or_else(|| rejected("a message has an invalid signature"))
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn only_the_next_unchanged_message_unwraps(message: Vec<u8>, at: prop::sample::Index, flip in 1..=255_u8) {
            for algorithm in [None, Some(Algorithm::Rc4), Some(Algorithm::TripleDes)] {
                let new = || Direction::new(&[7; 16], "client-to-server", algorithm);
                let (mut sending, mut receiving) = (new(), new());
                let (mut first, second) = (sending.wrap(&message), sending.wrap(b"2"));
                prop_assert_eq!(&receiving.unwrap(&first).unwrap(), &message);
                prop_assert_eq!(receiving.unwrap(&second).unwrap(), b"2");
                prop_assert_eq!(receiving.unwrap(&second), None);
                prop_assert_eq!(new().unwrap(&message), None);
                *at.get_mut(&mut first) ^= flip;
                prop_assert_eq!(new().unwrap(&first), None);
            }
        }
    }
}
