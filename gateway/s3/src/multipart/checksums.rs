//! Derives the checksum of a multipart object from those of its parts, without reading them.

use crate::object::{Algorithm, Checksum};
use crc_fast::{CrcAlgorithm, checksum_combine};
use s3s::dto::{ChecksumAlgorithm, ChecksumType};
use s3s::{S3Result, s3_error};
use serde::{Deserialize, Serialize};

/// Which checksum an upload's object gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Scheme {
    pub algorithm: Algorithm,
    /// The CRC of the whole object, rather than a checksum of the parts' checksums.
    pub is_full: bool,
}

impl Scheme {
    /// Applies S3's rules: SHA is always composite, CRC64NVME never, and the other CRCs are by default.
    pub(super) fn new(algorithm: Algorithm, kind: Option<&ChecksumType>) -> S3Result<Scheme> {
        let is_full = match kind.map(ChecksumType::as_str) {
            None => algorithm == Algorithm::Crc64Nvme,
            Some(ChecksumType::FULL_OBJECT) if crc(algorithm).is_some() => true,
            Some(ChecksumType::COMPOSITE) if algorithm != Algorithm::Crc64Nvme => false,
            Some(kind) => {
                return Err(s3_error!(
                    InvalidRequest,
                    "the checksum type {kind:?} cannot be used with the algorithm {}",
                    algorithm.name()
                ));
            }
        };
        Ok(Scheme { algorithm, is_full })
    }

    /// The scheme that a checksum implies, if a client sends one only when it completes an upload.
    pub(super) fn of(checksum: &Checksum) -> Scheme {
        Scheme {
            algorithm: checksum.algorithm,
            is_full: crc(checksum.algorithm).is_some() && !checksum.value.contains('-'),
        }
    }

    pub(super) fn name(self) -> ChecksumAlgorithm {
        ChecksumAlgorithm::from_static(self.algorithm.name())
    }

    pub(super) fn kind(self) -> ChecksumType {
        ChecksumType::from_static(if self.is_full {
            ChecksumType::FULL_OBJECT
        } else {
            ChecksumType::COMPOSITE
        })
    }

    /// Combines the raw checksum and the size of each part.
    pub(super) fn combine(self, parts: &[(Vec<u8>, u64)]) -> Checksum {
        let Some((crc, len)) = crc(self.algorithm).filter(|_| self.is_full) else {
            let all: Vec<u8> = parts.iter().flat_map(|(raw, _)| raw).copied().collect();
            let mut checksum = Checksum::new(self.algorithm, &self.algorithm.digest(&all));
            checksum.value = format!("{}-{}", checksum.value, parts.len());
            return checksum;
        };
        // The CRC of no bytes is 0 for all three.
        let whole = parts.iter().fold(0, |whole, (raw, size)| {
            let part = raw
                .iter()
                .fold(0, |value: u64, byte| (value << 8) | u64::from(*byte));
            checksum_combine(crc, whole, part, *size)
        });
        Checksum::new(self.algorithm, &whole.to_be_bytes()[8 - len..])
    }
}

/// The parameters of a CRC, and its length in bytes.
fn crc(algorithm: Algorithm) -> Option<(CrcAlgorithm, usize)> {
    match algorithm {
        Algorithm::Crc32 => Some((CrcAlgorithm::Crc32IsoHdlc, 4)),
        Algorithm::Crc32c => Some((CrcAlgorithm::Crc32Iscsi, 4)),
        Algorithm::Crc64Nvme => Some((CrcAlgorithm::Crc64Nvme, 8)),
        Algorithm::Sha1 | Algorithm::Sha256 => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn combine(algorithm: Algorithm, is_full: bool, parts: &[&str]) -> Checksum {
        let describe = |part: &&str| (algorithm.digest(part.as_bytes()), part.len() as u64);
        let parts: Vec<_> = parts.iter().map(describe).collect();
        Scheme { algorithm, is_full }.combine(&parts)
    }

    #[test]
    fn a_combined_crc_is_the_crc_of_all_bytes() {
        for algorithm in [Algorithm::Crc32, Algorithm::Crc32c, Algorithm::Crc64Nvme] {
            for parts in [["1234", "5", "6789"], ["12345678", "9", ""], ["", "", ""]] {
                let whole = algorithm.digest(parts.concat().as_bytes());
                assert_eq!(
                    combine(algorithm, true, &parts),
                    Checksum::new(algorithm, &whole)
                );
            }
        }
    }

    #[test]
    fn a_composite_checksum_covers_the_checksums_of_the_parts() {
        let checksum = combine(Algorithm::Sha256, false, &["hello ", "world"]);
        assert_eq!(
            checksum.value,
            "Zhie15keHg/OBlOZxcoF/BXCgYZaeimRvdZnwUZqkaQ=-2"
        );
    }
}
