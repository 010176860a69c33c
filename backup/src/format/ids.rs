//! Identifiers of blobs, packs and backups.

use quarry_common::error::{Code, Error, Result};
use quarry_common::time::Nanos;
use serde::{Deserialize, Serialize};
use std::fmt;

#[allow(deprecated)]
pub use crate::deprecated::is_beginning;

macro_rules! hash {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub [u8; 32]);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    };
}

hash!(
    /// Identifies up to a few MiB of a file, a directory or a list: the BLAKE3 of its bytes, keyed in an encrypted
    /// repository.
    BlobId
);
hash!(
    /// A pack: the BLAKE3 of the whole object.
    PackId
);

impl PackId {
    /// Parses an object name. Returns `None` if it is not a pack id.
    pub fn parse(name: &str) -> Option<PackId> {
        let id = PackId(from_hex(name)?.try_into().ok()?);
        (id.to_string() == name).then_some(id)
    }
}

/// Decodes hexadecimal digits.
pub fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digits = text.as_bytes().chunks(2);
    let byte = |pair: &[u8]| match pair {
        [a, b] if a.is_ascii_hexdigit() && b.is_ascii_hexdigit() => {
            u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()
        }
        _ => None,
    };
    digits.map(byte).collect()
}

/// Whether `text` is exactly `len` lowercase hexadecimal digits.
pub(crate) fn is_hex(text: &str, len: usize) -> bool {
    text.len() == len
        && text
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Encodes bytes as hexadecimal digits.
pub fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The id of a backup or run, such as `20261219-012033-3f9a2c1b`: the start time in UTC, five hexadecimal digits of
/// microseconds, and three random digits. Ids therefore sort by start time.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct BackupId(String);

/// The shape of an id: `0` stands for a digit, `x` for a hexadecimal one.
const SHAPE: &str = "00000000-000000-xxxxxxxx";

/// The shortest prefix that can select a backup.
const SHORTEST: usize = 4;

impl BackupId {
    /// Creates an id for a run that starts at `now`.
    pub fn new(now: Nanos) -> BackupId {
        let (seconds, nanos) = now.parts();
        // A time outside the calendar's range falls back to 1970.
        let time = jiff::Timestamp::from_second(seconds).unwrap_or_default();
        let time = time.strftime("%Y%m%d-%H%M%S");
        let random = rand::random::<u16>() >> 4;
        BackupId(format!("{time}-{:05x}{random:03x}", nanos / 1_000))
    }

    /// Parses an object name. Returns `None` if it is not a backup id.
    pub fn parse(name: &str) -> Option<BackupId> {
        let is_id = name.len() == SHAPE.len() && is_id_prefix(name);
        is_id.then(|| BackupId(name.to_owned()))
    }

    /// The text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Finds the only id in `all` that starts with `text`.
    ///
    /// # Errors
    /// `NotFound` if there is none, `Invalid` if there are several.
    pub fn find<'a>(text: &str, all: impl Iterator<Item = &'a BackupId>) -> Result<BackupId> {
        let mut found = all.filter(|id| id.0.starts_with(text));
        let only = found.next().ok_or_else(|| {
            let text =
                format!("no such backup '{text}': run 'quarry backup list' to see all backups");
            Error::new(Code::NotFound, text)
        })?;
        match found.next() {
            None => Ok(only.clone()),
            Some(other) => {
                let text = format!(
                    "ambiguous backup id '{text}': matches {only} and {other}; give more of the id"
                );
                Err(Error::new(Code::Invalid, text))
            }
        }
    }
}

/// Whether `text` is a valid prefix of a backup id.
pub fn is_id_prefix(text: &str) -> bool {
    let fits = |(shape, byte): (u8, u8)| match shape {
        b'0' => byte.is_ascii_digit(),
        b'x' => byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte),
        dash => byte == dash,
    };
    (SHORTEST..=SHAPE.len()).contains(&text.len()) && SHAPE.bytes().zip(text.bytes()).all(fits)
}

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_holds_its_time_and_is_found_by_a_prefix() {
        let id = BackupId::new(Nanos(1_766_107_233_999_999_999));
        assert!(id.as_str().starts_with("20251219-012033-f423f"), "{id}");
        assert_eq!(BackupId::parse(id.as_str()), Some(id.clone()));
        assert_eq!(BackupId::parse("20251219-012033"), None);
        let other = BackupId::parse("20251219-012034-00000000").unwrap();
        let all = [id.clone(), other.clone()];
        assert_eq!(BackupId::find("20251219-012034", all.iter()), Ok(other));
        let error = BackupId::find("2025", all.iter()).unwrap_err();
        assert!(error.text.contains("more of the id"), "{error}");
        let error = BackupId::find("2026", all.iter()).unwrap_err();
        assert_eq!(error.code, Code::NotFound);
        for no in ["202", "abcd", "2025-12", "20251219-012033-xyz", "2025/x"] {
            assert!(!is_id_prefix(no), "{no}");
        }
    }

    #[test]
    fn a_pack_has_the_name_of_its_hash() {
        let id = PackId([0xab; 32]);
        assert_eq!(PackId::parse(&id.to_string()), Some(id));
        for no in [
            "",
            "ab",
            &"ab".repeat(33),
            &"+b".repeat(32),
            &"AB".repeat(32),
        ] {
            assert_eq!(PackId::parse(no), None);
        }
        assert_eq!(from_hex(&to_hex(b"a\xff")), Some(b"a\xff".to_vec()));
    }
}
