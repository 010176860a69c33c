//! The format of the small files beside the Raft log: a little-endian CRC-32 of the rest, the version byte 1, the
//! encoded value, and optional padding.

use quarry_common::checksum::Crc;
use quarry_common::{Result, codec, durable};
use quarry_metaserver_store::io_error;
use serde::{Serialize, de::DeserializeOwned};
use std::io::ErrorKind;
use std::path::Path;

const VERSION: u8 = 1;

/// The contents of a file.
#[derive(Debug, PartialEq)]
pub(crate) enum Stored<T> {
    Missing,
    /// The file is empty or damaged.
    Invalid,
    Valid(T),
}

/// Encodes `value`, padded with zeros to `len_min` bytes.
pub(crate) fn encode<T: Serialize>(value: &T, len_min: usize) -> Vec<u8> {
    let mut body = codec::encode_record(VERSION, value);
    body.resize(body.len().max(len_min.saturating_sub(4)), 0);
    [&Crc::of(&body).0.to_le_bytes()[..], &body[..]].concat()
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (crc, body) = bytes.split_first_chunk::<4>()?;
    if Crc(u32::from_le_bytes(*crc)) != Crc::of(body) {
        return None;
    }
    let (value, _) = codec::decode_record("a file", VERSION, body).ok()?;
    Some(value)
}

pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> Result<Stored<T>> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(decode(&bytes).map_or(Stored::Invalid, Stored::Valid)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Stored::Missing),
        Err(error) => Err(io_error(path, "cannot be read", error)),
    }
}

/// Replaces the file atomically and durably.
pub(crate) fn write<T: Serialize>(path: &Path, value: &T) -> Result<()> {
    durable::replace(path, &encode(value, 0))
        .map_err(|error| io_error(path, "cannot be written", error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_flipped_bit_or_missing_byte_is_noticed() {
        let bytes = encode(&7u8, 8);
        assert_eq!(bytes[4..], [1, 7, 0, 0]);
        assert_eq!(decode(&bytes), Some(7u8));
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode::<u8>(&flipped), None);
            assert_eq!(decode::<u8>(&bytes[..bit / 8]), None);
        }
        assert_eq!(decode::<u8>(&[0; 4]), None);
    }
}
