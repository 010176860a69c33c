//! The wire format of NBD: the fixed newstyle handshake, and simple and structured replies. All numbers are big-endian.

pub(crate) mod commands;
pub(crate) mod options;

use std::io;

/// The longest read or write. Clients keep to it even if they are not told.
pub(crate) const PAYLOAD_LEN_MAX: u32 = 32 << 20;

/// The id of `base:allocation`, the only metadata context.
const ALLOCATION_ID: u32 = 1;

/// The longest error message that is sent.
const MESSAGE_LEN_MAX: usize = 1_024;

/// The properties of an export that the handshake reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Export {
    pub size: u64,
    pub is_read_only: bool,
}

/// The extensions that a client has selected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Extensions {
    pub structured_replies: bool,
    pub block_status: bool,
}

/// An error after which the stream cannot be interpreted.
pub(crate) fn violation(text: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text.into())
}

/// Encodes an error message, which must be short, valid UTF-8 and free of NUL.
fn message(text: &str) -> Vec<u8> {
    let mut ends = (0..=text.len().min(MESSAGE_LEN_MAX)).rev();
    let end = ends.find(|end| text.is_char_boundary(*end)).unwrap_or(0);
    text[..end].replace('\0', " ").into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_message_is_cut_between_characters() {
        let cut = String::from_utf8(message(&"€".repeat(1_000))).unwrap();
        assert_eq!(cut, "€".repeat(MESSAGE_LEN_MAX / 3));
        assert_eq!(message("a\0b"), b"a b");
    }
}
