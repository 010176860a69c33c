//! The stored form of a counter: a regular file with one decimal integer and a newline.
//!
//! Because a counter is an ordinary file, copies, snapshots and backups need no knowledge of it.

use crate::error::{Code, Error, Result};
use crate::limits::INLINE_LEN_MAX;

/// A longer file is not a counter. The metaserver can store this much inline, so adding needs no dataserver.
pub const LEN_MAX: u64 = INLINE_LEN_MAX as u64;

const BOM: &[u8] = b"\xef\xbb\xbf";

/// The contents of a counter with this value.
pub fn encode(value: i64) -> Vec<u8> {
    format!("{value}\n").into_bytes()
}

/// The value of a counter. Surrounding white space and a byte order mark are ignored, and an empty file is 0.
///
/// # Errors
/// `Invalid` for anything but one signed 64-bit decimal integer.
pub fn decode(contents: &[u8]) -> Result<i64> {
    let digits = contents.strip_prefix(BOM).unwrap_or(contents).trim_ascii();
    if digits.is_empty() {
        return Ok(0);
    }
    let value = str::from_utf8(digits).ok();
    let value = value.and_then(|digits| digits.parse().ok());
    value.ok_or_else(not_a_counter)
}

/// The error for a file whose contents are not those of a counter.
pub fn not_a_counter() -> Error {
    let text = "not a counter: expected a file with one decimal integer of at most 64 bits; use \
                another path, or replace the file's contents with a number";
    Error::new(Code::Invalid, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_counter_is_read_as_people_save_it() {
        for value in [0, -1, 42, i64::MIN, i64::MAX] {
            assert_eq!(decode(&encode(value)), Ok(value));
        }
        for (contents, value) in [("", 0), ("7", 7), ("\u{feff} +007\r\n", 7), ("-3\n\n", -3)] {
            assert_eq!(decode(contents.as_bytes()), Ok(value), "{contents:?}");
        }
        for contents in ["x", "1 2", "1.0", "0x10", "9223372036854775808", "\0", "-"] {
            let refused = decode(contents.as_bytes()).unwrap_err();
            assert_eq!(refused.code, Code::Invalid, "{contents:?}");
        }
    }
}
