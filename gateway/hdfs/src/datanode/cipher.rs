//! AES in counter mode over a whole data connection. It hides the data, but does not authenticate it.

use aws_lc_rs::cipher::{AES_128, EncryptingKey, EncryptionContext, UnboundCipherKey};
use bytes::{Bytes, BytesMut};
use std::io;
use tokio_util::codec::{Decoder, Encoder};

const BLOCK_LEN: usize = 16;

/// The space for one read from the socket.
const READ_LEN: usize = 64 << 10;

/// The key stream of one direction.
pub(super) struct Keystream {
    key: EncryptingKey,
    iv: u128,
    position: u64,
}

impl Keystream {
    pub fn new(key: &[u8; 16], iv: [u8; 16]) -> Keystream {
        let key = UnboundCipherKey::new(&AES_128, key).and_then(EncryptingKey::ctr);
        Keystream {
            key: key.expect("the key has 128 bits"),
            iv: u128::from_be_bytes(iv),
            position: 0,
        }
    }

    /// Encrypts bytes that start at the beginning of the current block.
    fn apply_to_blocks(&self, bytes: &mut [u8]) {
        let counter = self
            .iv
            .wrapping_add(u128::from(self.position) / BLOCK_LEN as u128);
        let context = EncryptionContext::Iv128(counter.to_be_bytes().into());
        self.key
            .less_safe_encrypt(bytes, context)
            .expect("counter mode takes any length");
    }

    fn apply(&mut self, bytes: &mut [u8]) {
        let used = (self.position % BLOCK_LEN as u64) as usize;
        let (head, rest) = bytes.split_at_mut(bytes.len().min(BLOCK_LEN - used));
        let mut block = [0; BLOCK_LEN];
        self.apply_to_blocks(&mut block);
        head.iter_mut()
            .zip(&block[used..])
            .for_each(|(byte, key)| *byte ^= key);
        self.position += head.len() as u64;
        self.apply_to_blocks(rest);
        self.position += rest.len() as u64;
    }
}

impl Encoder<&[u8]> for Keystream {
    type Error = io::Error;

    fn encode(&mut self, bytes: &[u8], out: &mut BytesMut) -> io::Result<()> {
        let start = out.len();
        out.extend_from_slice(bytes);
        self.apply(&mut out[start..]);
        Ok(())
    }
}

impl Decoder for Keystream {
    type Item = Bytes;
    type Error = io::Error;

    fn decode(&mut self, input: &mut BytesMut) -> io::Result<Option<Bytes>> {
        if input.is_empty() {
            input.reserve(READ_LEN);
            return Ok(None);
        }
        self.apply(input);
        Ok(Some(input.split().freeze()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn pieces_are_encrypted_like_the_whole(bytes: Vec<u8>, step in 1..40_usize) {
            let (mut stream, mut whole, mut pieces) = (Keystream::new(&[1; 16], [0xff; 16]), bytes.clone(), bytes);
            stream.apply_to_blocks(&mut whole);
            pieces.chunks_mut(step).for_each(|piece| stream.apply(piece));
            assert_eq!(pieces, whole);
        }
    }
}
