//! The checksums that clients send with an object, in addition to its MD5.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use s3s::crypto::{Checksum as _, Crc32, Crc32c, Crc64Nvme, Sha1, Sha256};
use s3s::dto::ChecksumType;
use s3s::{S3Result, s3_error};
use serde::{Deserialize, Serialize};

/// A checksum algorithm of S3.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Algorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
}

impl Algorithm {
    const ALL: [Algorithm; 5] = [
        Algorithm::Crc32,
        Algorithm::Crc32c,
        Algorithm::Crc64Nvme,
        Algorithm::Sha1,
        Algorithm::Sha256,
    ];

    /// Parses a name in any case.
    pub(crate) fn parse(name: &str) -> S3Result<Algorithm> {
        let is_named = |algorithm: &Algorithm| algorithm.name().eq_ignore_ascii_case(name.trim());
        Algorithm::ALL.into_iter().find(is_named).ok_or_else(|| {
            s3_error!(
                InvalidRequest,
                "the checksum algorithm '{}' is not supported: use CRC32, CRC32C, CRC64NVME, SHA1 \
                 or SHA256",
                name.escape_debug()
            )
        })
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Algorithm::Crc32 => "CRC32",
            Algorithm::Crc32c => "CRC32C",
            Algorithm::Crc64Nvme => "CRC64NVME",
            Algorithm::Sha1 => "SHA1",
            Algorithm::Sha256 => "SHA256",
        }
    }

    /// The checksum of `data`. CRCs are big-endian.
    pub(crate) fn digest(self, data: &[u8]) -> Vec<u8> {
        let mut hasher = Hasher::new(self);
        hasher.update(data);
        hasher.finish()
    }
}

/// A checksum that is being computed.
pub(super) enum Hasher {
    Crc32(Box<Crc32>),
    Crc32c(Box<Crc32c>),
    Crc64Nvme(Box<Crc64Nvme>),
    Sha1(Box<Sha1>),
    Sha256(Box<Sha256>),
}

impl Hasher {
    pub(super) fn new(algorithm: Algorithm) -> Hasher {
        match algorithm {
            Algorithm::Crc32 => Hasher::Crc32(Box::default()),
            Algorithm::Crc32c => Hasher::Crc32c(Box::default()),
            Algorithm::Crc64Nvme => Hasher::Crc64Nvme(Box::default()),
            Algorithm::Sha1 => Hasher::Sha1(Box::default()),
            Algorithm::Sha256 => Hasher::Sha256(Box::default()),
        }
    }

    pub(super) fn update(&mut self, data: &[u8]) {
        match self {
            Hasher::Crc32(hasher) => hasher.update(data),
            Hasher::Crc32c(hasher) => hasher.update(data),
            Hasher::Crc64Nvme(hasher) => hasher.update(data),
            Hasher::Sha1(hasher) => hasher.update(data),
            Hasher::Sha256(hasher) => hasher.update(data),
        }
    }

    pub(super) fn finish(self) -> Vec<u8> {
        match self {
            Hasher::Crc32(hasher) => (*hasher).finalize().to_vec(),
            Hasher::Crc32c(hasher) => (*hasher).finalize().to_vec(),
            Hasher::Crc64Nvme(hasher) => (*hasher).finalize().to_vec(),
            Hasher::Sha1(hasher) => (*hasher).finalize().to_vec(),
            Hasher::Sha256(hasher) => (*hasher).finalize().to_vec(),
        }
    }
}

/// A checksum as S3 shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Checksum {
    pub algorithm: Algorithm,
    /// Base64. A checksum of the checksums of N parts ends in `-N`.
    pub value: String,
}

impl Checksum {
    pub(crate) fn new(algorithm: Algorithm, raw: &[u8]) -> Checksum {
        let value = BASE64_STANDARD.encode(raw);
        Checksum { algorithm, value }
    }

    /// The decoded value without a number of parts, if it is valid base64.
    pub(crate) fn raw(&self) -> Option<Vec<u8>> {
        BASE64_STANDARD.decode(self.value.split('-').next()?).ok()
    }

    pub(crate) fn kind(&self) -> ChecksumType {
        ChecksumType::from_static(if self.value.contains('-') {
            ChecksumType::COMPOSITE
        } else {
            ChecksumType::FULL_OBJECT
        })
    }

    /// The only checksum among the fields of a request, if there is one.
    pub(crate) fn one_of(
        crc32: Option<String>,
        crc32c: Option<String>,
        crc64nvme: Option<String>,
        sha1: Option<String>,
        sha256: Option<String>,
    ) -> S3Result<Option<Checksum>> {
        let values = Algorithm::ALL
            .into_iter()
            .zip([crc32, crc32c, crc64nvme, sha1, sha256]);
        let mut given = values
            .filter_map(|(algorithm, value)| value.map(|value| Checksum { algorithm, value }));
        match (given.next(), given.next()) {
            (only, None) => Ok(only),
            _ => Err(s3_error!(
                InvalidRequest,
                "the request has several x-amz-checksum values: send only one"
            )),
        }
    }
}

/// Takes the checksum out of any request type that has the five `checksum_*` fields.
macro_rules! take_checksum {
    ($input:expr) => {
        $crate::object::Checksum::one_of(
            $input.checksum_crc32.take(),
            $input.checksum_crc32c.take(),
            $input.checksum_crc64nvme.take(),
            $input.checksum_sha1.take(),
            $input.checksum_sha256.take(),
        )
    };
}

/// Puts an `Option<&Checksum>` into any response type that has the five `checksum_*` fields.
macro_rules! set_checksum {
    ($output:expr, $checksum:expr) => {{
        let checksum: Option<&$crate::object::Checksum> = $checksum;
        if let Some(checksum) = checksum {
            let field = match checksum.algorithm {
                $crate::object::Algorithm::Crc32 => &mut $output.checksum_crc32,
                $crate::object::Algorithm::Crc32c => &mut $output.checksum_crc32c,
                $crate::object::Algorithm::Crc64Nvme => &mut $output.checksum_crc64nvme,
                $crate::object::Algorithm::Sha1 => &mut $output.checksum_sha1,
                $crate::object::Algorithm::Sha256 => &mut $output.checksum_sha256,
            };
            *field = Some(checksum.value.clone());
        }
    }};
}

pub(crate) use {set_checksum, take_checksum};

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::hex;

    #[test]
    fn each_algorithm_gives_its_published_check_value() {
        for (name, expected) in [
            ("crc32", "cbf43926"),
            ("CRC32C", "e3069283"),
            ("CRC64NVME", "ae8b14860a799888"),
            ("SHA1", "f7c3bc1d808e04732adf679965ccc34ca7ae3441"),
            (
                "SHA256",
                "15e2b0d3c33891ebb0f1ef609ec419420c20e320ce94c65fbc8c3312448eb225",
            ),
        ] {
            let raw = Algorithm::parse(name).unwrap().digest(b"123456789");
            assert_eq!(hex(&raw), expected, "{name}");
        }
        assert!(Algorithm::parse("SHA512").is_err());
    }

    #[test]
    fn a_request_has_at_most_one_checksum() {
        let value = || Some("4waSgw==-2".to_owned());
        let one = Checksum::one_of(None, value(), None, None, None);
        let one = one.unwrap().unwrap();
        assert_eq!(one.algorithm, Algorithm::Crc32c);
        assert_eq!(one.raw(), Some(vec![0xe3, 0x06, 0x92, 0x83]));
        assert_eq!(one.kind().as_str(), ChecksumType::COMPOSITE);
        assert!(Checksum::one_of(value(), None, None, None, value()).is_err());
    }
}
