//! Stateless resets (RFC 9000 §10.3), with which a restarted server tells its former peers that their
//! connections are gone. Without them the peers would wait for the idle timeout. The reset key is derived
//! from the server's private key, so it survives a restart.
//!
//! The sockets of a server share that key, but each knows only its own connections. A packet that arrives from a new
//! address may reach another socket, whose reset would let anyone who has seen a connection id end the connection (RFC
//! 9000 §21.11). So connection ids name their socket, and no socket reveals the token for an id of another.

use quinn::crypto::{CryptoError, HmacKey};
use quinn::{ConnectionId, ConnectionIdGenerator};
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const ID_LEN: usize = 8;

/// The random bytes at the start of an id. The others are its tag.
const RANDOM_LEN: usize = 5;

const TAG_MASK: u64 = (1 << (8 * (ID_LEN - RANDOM_LEN))) - 1;

/// A keyed BLAKE3 as the message authentication code of one socket's reset tokens.
pub struct ResetKey {
    key: [u8; 32],
    ids: SocketIds,
}

impl ResetKey {
    /// `secret` must stay the same over restarts.
    pub fn derive(secret: &[u8], ids: SocketIds) -> ResetKey {
        let key = blake3::derive_key("quarry 2026 QUIC stateless reset", secret);
        ResetKey { key, ids }
    }
}

impl HmacKey for ResetKey {
    fn sign(&self, data: &[u8], signature_out: &mut [u8]) {
        if self.ids.is_of_another_socket(data) {
            // The peer ignores a reset with a wrong token.
            return rand::fill(signature_out);
        }
        blake3::Hasher::new_keyed(&self.key)
            .update(data)
            .finalize_xof()
            .fill(signature_out);
    }

    fn signature_len(&self) -> usize {
        32
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        let expected = blake3::keyed_hash(&self.key, data);
        // blake3's comparison takes the same time wherever the first difference is.
        match <[u8; 32]>::try_from(signature) {
            Ok(found) if expected == blake3::Hash::from_bytes(found) => Ok(()),
            _ => Err(CryptoError),
        }
    }
}

/// The connection ids of one socket of a server: random bytes, and a tag that is their hash plus the socket's index.
/// Every id counts as valid, so that those of an earlier process get a reset.
#[derive(Clone, Copy)]
pub struct SocketIds {
    /// Random, and the same for all sockets of the process.
    pub seed: u64,
    /// The index of this socket.
    pub index: usize,
    /// The number of sockets.
    pub count: usize,
}

impl SocketIds {
    fn is_of_another_socket(&self, id: &[u8]) -> bool {
        let Ok(bytes) = <[u8; ID_LEN]>::try_from(id) else {
            return false;
        };
        let tag = u64::from_le_bytes(bytes) >> (8 * RANDOM_LEN);
        let hash = xxh3_64_with_seed(&bytes[..RANDOM_LEN], self.seed);
        let index = (tag.wrapping_sub(hash) & TAG_MASK) as usize;
        index < self.count && index != self.index
    }
}

impl ConnectionIdGenerator for SocketIds {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut id: [u8; ID_LEN] = rand::random();
        let hash = xxh3_64_with_seed(&id[..RANDOM_LEN], self.seed);
        let tag = hash.wrapping_add(self.index as u64).to_le_bytes();
        id[RANDOM_LEN..].copy_from_slice(&tag[..ID_LEN - RANDOM_LEN]);
        ConnectionId::new(&id)
    }

    fn cid_len(&self) -> usize {
        ID_LEN
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(seed: u64, index: usize) -> SocketIds {
        SocketIds {
            seed,
            index,
            count: 4,
        }
    }

    fn token(ids: SocketIds, id: &[u8]) -> [u8; 32] {
        let mut token = [0; 32];
        ResetKey::derive(b"secret", ids).sign(id, &mut token);
        token
    }

    /// If the tokens changed, an upgraded server could not reset the connections of the release before it.
    #[test]
    fn reset_tokens_are_stable_across_releases() {
        let token = token(ids(1, 0), b"connection id");
        let hex: String = token.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(
            hex,
            "50a91750fbb4f8b8ab82759a2aa19f5f2cc4b66e49acc49bbb74111e7da6e1c7"
        );
    }

    #[test]
    fn any_socket_resets_an_earlier_process_and_none_resets_a_sibling() {
        let id = ids(1, 2).generate_cid();
        let issued = token(ids(1, 2), &id);
        for index in 0..4 {
            assert_eq!(token(ids(1, index), &id) == issued, index == 2);
            assert_eq!(token(ids(2, index), &id), issued);
        }
    }
}
