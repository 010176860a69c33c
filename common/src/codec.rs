//! Encoding of wire messages and on-disk records.
//!
//! Messages are the types in [`crate::wire`], encoded with bincode (variable-length integers, little-endian).
//! Records use the same encoding after a format version byte. bincode does not evolve schemas, so a changed
//! record needs a new version, and keeps a reader for each released one ([`decode_record_with`]).

use crate::error::{Code, Error, Result};
use crate::limits::MESSAGE_LEN_MAX;
use serde::{Serialize, de::DeserializeOwned};

/// Most requests, replies and records fit into a buffer of this length, which then never grows.
const TYPICAL_LEN: usize = 128;

/// The limit makes bincode refuse a length before it allocates for it.
fn configuration() -> impl bincode::config::Config {
    bincode::config::standard().with_limit::<{ 4 * MESSAGE_LEN_MAX }>()
}

/// Encodes a message.
///
/// # Panics
/// Never for the types of this crate: they have no unsized sequences or foreign errors.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    append(Vec::with_capacity(TYPICAL_LEN), value)
}

fn append<T: Serialize>(mut bytes: Vec<u8>, value: &T) -> Vec<u8> {
    bincode::serde::encode_into_std_write(value, &mut bytes, configuration())
        .expect("our own types can be encoded");
    bytes
}

/// Decodes a message that must fill `bytes` exactly; `what` names it in the error.
pub fn decode<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T> {
    let (value, rest) = decode_prefix(what, bytes)?;
    expect_end(what, rest)?;
    Ok(value)
}

/// Decodes a value from the start of `bytes`, and returns it with the remaining bytes.
pub(crate) fn decode_prefix<'a, T: DeserializeOwned>(
    what: &str,
    bytes: &'a [u8],
) -> Result<(T, &'a [u8])> {
    let (value, len) = bincode::serde::decode_from_slice(bytes, configuration())
        .map_err(|error| Error::malformed(format!("cannot decode {what}: {error}")))?;
    Ok((value, &bytes[len..]))
}

/// Rejects bytes that remain after a complete message.
pub(crate) fn expect_end(what: &str, rest: &[u8]) -> Result<()> {
    match rest.len() {
        0 => Ok(()),
        extra => Err(Error::malformed(format!(
            "{what} has {extra} bytes too many"
        ))),
    }
}

/// Encodes a record with its format version in the first byte.
pub fn encode_record<T: Serialize>(version: u8, value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(TYPICAL_LEN);
    bytes.push(version);
    append(bytes, value)
}

/// Decodes a record of which `version` is the only released format. Returns it with the number of bytes that it takes;
/// fields that a later revision of the same version appended may follow.
pub fn decode_record<T: DeserializeOwned>(
    what: &str,
    version: u8,
    bytes: &[u8],
) -> Result<(T, usize)> {
    decode_record_with(what, version, bytes, None)
}

/// Decodes the older formats of a record, starting at the version byte, and converts them. Returns the same as
/// [`decode_record`].
pub type OlderReader<T> = fn(&[u8]) -> Result<(T, usize)>;

/// [`decode_record`] for a record that may have older released formats, which `older` reads.
///
/// # Errors
/// `TooNew` for a format above `version`. `Malformed` for damage, and for an older format that has no reader.
pub fn decode_record_with<T: DeserializeOwned>(
    what: &str,
    version: u8,
    bytes: &[u8],
    older: Option<OlderReader<T>>,
) -> Result<(T, usize)> {
    match (bytes.first(), older) {
        (Some(found), _) if *found == version => {}
        (Some(found), _) if *found > version => {
            let text = format!(
                "{what} has format {found}, but this program supports format {version}: use a newer quarry"
            );
            return Err(Error::new(Code::TooNew, text));
        }
        (Some(_), Some(older)) => return older(bytes),
        (Some(found), None) => {
            return Err(Error::malformed(format!(
                "{what} has format {found}, but the oldest released format is {version}: it is \
                 damaged, or a development build wrote it and only that build can read it"
            )));
        }
        (None, _) => return Err(Error::malformed(format!("{what} is empty"))),
    }
    let (value, rest) = decode_prefix(what, &bytes[1..])?;
    Ok((value, bytes.len() - rest.len()))
}

/// For `#[serde(with)]`: encodes and decodes a `Vec<u8>` with one copy instead of byte by byte. The encoding is the same.
#[doc(hidden)]
pub mod byte_string {
    use serde::de::{SeqAccess, Visitor};
    use serde::{Deserializer, Serializer};
    use std::fmt;

    /// Encodes the bytes.
    pub fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(bytes)
    }

    /// Decodes the bytes. It allocates only for those that the input contains.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        from.deserialize_bytes(ByteString)
    }

    struct ByteString;

    impl<'de> Visitor<'de> for ByteString {
        type Value = Vec<u8>;

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("bytes")
        }

        fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
            Ok(bytes.to_vec())
        }

        // Formats such as JSON have no byte strings.
        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<u8>, A::Error> {
            let mut bytes = Vec::new();
            while let Some(byte) = list.next_element::<u8>()? {
                bytes.push(byte);
            }
            Ok(bytes)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_string_is_encoded_like_a_list() {
        #[derive(Debug, PartialEq, Serialize, serde::Deserialize)]
        struct Data(#[serde(with = "byte_string")] Vec<u8>);

        for len in [0, 250, 251, 70_000] {
            let data = Data(vec![255; len]);
            let encoded = encode(&data.0);
            assert_eq!(encode(&data), encoded);
            assert_eq!(decode("it", &encoded), Ok(data));
            assert!(decode::<Data>("it", &encoded[..encoded.len() - 1]).is_err());
        }
    }

    #[test]
    fn a_length_beyond_the_limit_is_refused_before_it_is_allocated() {
        let mut bytes = vec![253];
        bytes.extend_from_slice(&u64::MAX.to_le_bytes());
        assert!(decode::<Vec<u8>>("list", &bytes).is_err());
    }

    /// All formats are built from these encodings.
    #[test]
    fn golden_bytes() {
        let number = |number: u64, golden: &[u8]| {
            assert_eq!(encode(&number), golden);
            assert_eq!(decode("it", golden), Ok(number));
        };
        number(250, &[250]);
        number(251, &[251, 251, 0]);
        number(0x102, &[251, 2, 1]);
        number(0x0102_0304, &[252, 4, 3, 2, 1]);
        number(0x0102_0304_0506_0708, &[253, 8, 7, 6, 5, 4, 3, 2, 1]);
        let long = [&[254][..], &[0; 15], &[1]].concat();
        assert_eq!(encode(&(1u128 << 120)), long);
        for (signed, zigzag) in [(0i64, 0u64), (-1, 1), (1, 2), (-126, 251)] {
            assert_eq!(encode(&signed), encode(&zigzag), "{signed}");
        }
        assert_eq!(encode(&(255u8, true, false)), [255, 1, 0]);
        assert_eq!(encode(&(Some(7u32), None::<u32>)), [1, 7, 0]);
        assert_eq!(encode(&("ab", vec![3u16, 4])), [2, b'a', b'b', 2, 3, 4]);
        assert_eq!(encode(&[5u8, 6]), [5, 6]);
        assert_eq!(encode(&Err::<(), u8>(9)), [1, 9]);
        let map = std::collections::BTreeMap::from([(2u8, 'x'), (1, 'y')]);
        assert_eq!(encode(&map), [2, 1, b'y', 2, b'x']);
        assert_eq!(encode_record(4, &300u64), [4, 251, 44, 1]);
    }

    #[test]
    fn trailing_bytes_are_refused() {
        let mut bytes = encode(&7u32);
        bytes.push(0);
        assert!(
            decode::<u32>("number", &bytes)
                .unwrap_err()
                .text
                .contains("too many")
        );
    }

    #[test]
    fn an_older_record_goes_to_its_reader_or_is_refused_as_unreleased() {
        let older: OlderReader<String> = |bytes| {
            let (number, len) = decode_record::<u8>("thing", 2, bytes)?;
            Ok((number.to_string(), len))
        };
        let read = |bytes: &[u8]| decode_record_with("thing", 3, bytes, Some(older));
        assert_eq!(read(&[3, 1, b'7']), Ok(("7".to_owned(), 3)));
        assert_eq!(read(&[2, 7]), Ok(("7".to_owned(), 2)));
        let error = read(&[1, 7]).unwrap_err();
        assert_eq!(error.code, Code::Malformed);
        assert!(
            error.text.contains("oldest released format is 2"),
            "{error}"
        );
    }

    #[test]
    fn a_newer_record_is_refused_with_both_numbers() {
        let bytes = encode_record(9, &1u8);
        let error = decode_record::<u8>("thing", 3, &bytes).unwrap_err();
        assert_eq!(error.code, Code::TooNew);
        assert!(error.text.contains('9') && error.text.contains('3'));
    }
}
