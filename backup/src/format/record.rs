//! Records: small values that are encoded, compressed with a checksum, and then encrypted.

use super::keys::Keys;
use quarry_common::codec;
use quarry_common::error::{Code, Error, Result};
use serde::{Serialize, de::DeserializeOwned};
use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe::CParameter;

/// The maximum uncompressed length of a record.
pub const LEN_MAX: usize = 16 << 20;

/// The zstd level of records.
const LEVEL: i32 = 3;

/// Encodes a record, with `purpose` as the associated data of its encryption.
///
/// # Errors
/// `Bug`: it exceeds [`LEN_MAX`].
pub fn write<T: Serialize>(keys: &Keys, purpose: &str, version: u8, value: &T) -> Result<Vec<u8>> {
    let encoded = codec::encode_record(version, value);
    if encoded.len() > LEN_MAX {
        return Err(Error::bug(format!(
            "record {purpose} is too large: {} bytes",
            encoded.len()
        )));
    }
    let compress = || {
        let mut compressor = Compressor::new(LEVEL)?;
        compressor.set_parameter(CParameter::ChecksumFlag(true))?;
        compressor.compress(&encoded)
    };
    let compressed =
        compress().map_err(|error| Error::bug("compression failed").with_source(error))?;
    keys.seal(purpose, compressed)
}

/// Reads a record.
///
/// # Errors
/// `ChecksumMismatch` if it is damaged, `TooNew` if a newer program wrote it.
pub fn read<T: DeserializeOwned>(
    keys: &Keys,
    purpose: &str,
    version: u8,
    bytes: &[u8],
) -> Result<T> {
    decode(version, &unpack(keys, purpose, bytes)?)
}

/// Decrypts and decompresses a record.
///
/// # Errors
/// `ChecksumMismatch` if it is damaged.
pub fn unpack(keys: &Keys, purpose: &str, bytes: &[u8]) -> Result<Vec<u8>> {
    let compressed = keys.open(purpose, bytes)?;
    let encoded = Decompressor::new().and_then(|mut zstd| zstd.decompress(&compressed, LEN_MAX));
    encoded.map_err(|error| {
        let text = format!("is damaged: {error}");
        Error::new(Code::ChecksumMismatch, text).with_source(error)
    })
}

/// Decodes the output of [`unpack`].
///
/// # Errors
/// As [`read`].
pub fn decode<T: DeserializeOwned>(version: u8, encoded: &[u8]) -> Result<T> {
    let (value, len) = codec::decode_record("the record", version, encoded)?;
    if len == encoded.len() {
        Ok(value)
    } else {
        Err(Error::new(
            Code::ChecksumMismatch,
            "is damaged: trailing bytes after the record",
        ))
    }
}

/// Encodes a sequence of values, each preceded by its version.
pub fn encode_all<T: Serialize>(version: u8, all: &[T]) -> Vec<u8> {
    let encoded = all.iter().map(|one| codec::encode_record(version, one));
    encoded.collect::<Vec<_>>().concat()
}

/// Decodes the output of [`encode_all`].
///
/// # Errors
/// `Malformed`, `TooNew`.
pub fn decode_all<T: DeserializeOwned>(
    what: &str,
    version: u8,
    mut bytes: &[u8],
) -> Result<Vec<T>> {
    let mut all = Vec::new();
    while !bytes.is_empty() {
        let (one, len) = codec::decode_record(what, version, bytes)?;
        all.push(one);
        bytes = &bytes[len..];
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_of_a_record_is_found() {
        let value: Vec<u64> = (0..100).collect();
        for keys in [Keys::none(), Keys::of(&[1; 32])] {
            let bytes = write(&keys, "it", 1, &value).unwrap();
            assert_eq!(read::<Vec<u64>>(&keys, "it", 1, &bytes).unwrap(), value);
            for at in 0..bytes.len() * 8 {
                let mut damaged = bytes.clone();
                damaged[at / 8] ^= 1 << (at % 8);
                // One bit of the zstd frame header is unused. Flipping it leaves the value intact.
                let found = read::<Vec<u64>>(&keys, "it", 1, &damaged);
                assert!(found.is_err() || found.is_ok_and(|found| found == value));
            }
        }
    }

    #[test]
    fn lists_read_back() {
        let bytes = encode_all(1, &["a", "", "bc"]);
        let all: Vec<String> = decode_all("it", 1, &bytes).unwrap();
        assert_eq!(all, ["a", "", "bc"]);
        assert!(decode_all::<String>("it", 1, &bytes[..bytes.len() - 1]).is_err());
    }
}
