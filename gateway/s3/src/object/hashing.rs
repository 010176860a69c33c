//! Computes the MD5 and the checksum of contents while they are transferred.
//!
//! MD5 is the slowest step of an upload and cannot be split. It therefore runs on another thread, one block behind.

use super::checksum::{Algorithm, Checksum, Hasher};
use super::digest::{Digest, hex};
use bytes::Bytes;
use quarry_common::task;
use s3s::crypto::{Checksum as _, Md5};
use s3s::{S3Error, S3Result};
use tokio::task::JoinHandle;

/// Up to this many bytes are hashed in the calling task, where they take about as long as a change of threads.
const INLINE_LEN_MAX: usize = 64 << 10;

struct Hashers {
    md5: Md5,
    checksum: Option<(Algorithm, Hasher)>,
}

impl Hashers {
    fn update(&mut self, bytes: &[u8]) {
        self.md5.update(bytes);
        if let Some((_, hasher)) = &mut self.checksum {
            hasher.update(bytes);
        }
    }
}

enum State {
    Idle(Box<Hashers>),
    Busy(JoinHandle<Box<Hashers>>),
}

/// A digest that is being computed. It holds at most one block.
pub(super) struct Hashing(State);

impl Hashing {
    pub(super) fn new(algorithm: Option<Algorithm>) -> Hashing {
        Hashing(State::Idle(Box::new(Hashers {
            md5: Md5::default(),
            checksum: algorithm.map(|algorithm| (algorithm, Hasher::new(algorithm))),
        })))
    }

    async fn settle(self) -> S3Result<Box<Hashers>> {
        match self.0 {
            State::Idle(hashers) => Ok(hashers),
            State::Busy(task) => task.await.map_err(S3Error::internal_error),
        }
    }

    /// Waits for the previous block, and starts on this one.
    pub(super) async fn update(self, bytes: Bytes) -> S3Result<Hashing> {
        let mut hashers = self.settle().await?;
        if bytes.len() <= INLINE_LEN_MAX {
            hashers.update(&bytes);
            return Ok(Hashing(State::Idle(hashers)));
        }
        let task = task::spawn_blocking(move || {
            hashers.update(&bytes);
            hashers
        });
        Ok(Hashing(State::Busy(task)))
    }

    pub(super) async fn finish(self) -> S3Result<Digest> {
        let Hashers { md5, checksum } = *self.settle().await?;
        let checksum =
            checksum.map(|(algorithm, hasher)| Checksum::new(algorithm, &hasher.finish()));
        Ok(Digest::new(hex(&md5.finalize()), checksum))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocks_are_hashed_in_order_on_either_thread() {
        let data: Bytes = (0..400_000_u32).map(|at| (at % 251) as u8).collect();
        let mut hashing = Hashing::new(Some(Algorithm::Sha256));
        for range in [
            0..100_000,
            100_000..100_010,
            100_010..250_000,
            250_000..400_000,
        ] {
            hashing = hashing.update(data.slice(range)).await.unwrap();
        }
        let checksum = Checksum::new(Algorithm::Sha256, &Algorithm::Sha256.digest(&data));
        let expected = Digest::new(hex(&Md5::checksum(&data)), Some(checksum));
        assert_eq!(hashing.finish().await.unwrap(), expected);
    }
}
