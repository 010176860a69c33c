//! File names in the API. They are arbitrary bytes, so each has one form to display and one to send back.

use super::reply::{Refusal, Reply};
use quarry_common::byte_path::join;
use serde_json::{Value, json};
use std::fmt::Write;

/// A name or a path as `{"text": …, "raw": …}`.
pub fn name(bytes: &[u8]) -> Value {
    json!({ "text": display(bytes), "raw": encode(bytes) })
}

/// Escapes what a terminal listing escapes, and the invisible characters with which one name can pose as another.
fn display(bytes: &[u8]) -> String {
    let mut text = String::new();
    for letter in quarry_client::escaped(bytes).chars() {
        match letter {
            '\u{ad}'
            | '\u{61c}'
            | '\u{200b}'
            | '\u{200e}'
            | '\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{2069}'
            | '\u{feff}' => text.extend(letter.escape_unicode()),
            _ => text.push(letter),
        }
    }
    text
}

/// Percent-encodes everything but slashes and the unreserved characters of a URL.
pub fn encode(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for byte in bytes {
        if byte.is_ascii_alphanumeric() || b"/-._~".contains(byte) {
            text.push(char::from(*byte))
        } else {
            // Writing to a String cannot fail.
            write!(text, "%{byte:02X}").unwrap_or_default()
        }
    }
    text
}

fn decode(text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        let mut digit = || char::from(rest.next()?).to_digit(16);
        bytes.push(match byte {
            b'%' => u8::try_from(digit()? * 16 + digit()?).ok()?,
            _ => byte,
        });
    }
    Some(bytes)
}

/// The query of a request. A form decoder would not do, because it replaces bytes that are not UTF-8.
pub struct Query<'a>(pub &'a str);

impl Query<'_> {
    /// The value of a parameter, unless it is missing or empty.
    pub fn bytes(&self, key: &str) -> Reply<Option<Vec<u8>>> {
        let mut pairs = self.0.split('&').filter_map(|pair| pair.split_once('='));
        let Some((_, value)) = pairs.find(|(name, value)| *name == key && !value.is_empty()) else {
            return Ok(None);
        };
        let invalid = || {
            Refusal::invalid(format!(
                "invalid '{key}': expected two hexadecimal digits after each %"
            ))
        };
        decode(value).ok_or_else(invalid).map(Some)
    }

    /// A whole number, 0 by default.
    pub fn number(&self, key: &str) -> Reply<u64> {
        let bytes = self.bytes(key)?.unwrap_or_else(|| b"0".to_vec());
        let number = String::from_utf8_lossy(&bytes).parse().ok();
        number.ok_or_else(|| Refusal::invalid(format!("invalid '{key}': expected a whole number")))
    }

    /// The parameter `path`, absolute and without empty components or `.`.
    pub fn path(&self) -> Reply<Vec<u8>> {
        let typed = self.bytes("path")?.unwrap_or_default();
        let names = components(&typed).filter(|name| *name != b".");
        Ok(names.fold(b"/".to_vec(), |path, name| join(&path, name)))
    }
}

pub fn components(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/')
        .filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_survives_the_way_to_the_browser_and_back() {
        let all: Vec<u8> = (0..=255).collect();
        let query = format!("x=1&after={}&y=2", encode(&all));
        assert_eq!(Query(&query).bytes("after").unwrap(), Some(all));
        assert_eq!(encode(b"/a b/<c>&d+e#"), "/a%20b/%3Cc%3E%26d%2Be%23");
    }

    #[test]
    fn a_name_cannot_hide_or_reorder_its_characters() {
        assert_eq!(
            display("gpj.\u{202e}exe\n".as_bytes()),
            "gpj.\\u{202e}exe\\n"
        );
        assert_eq!(display(b"\xff\\"), "\\xff\\\\");
        assert_eq!(display("grün 日本".as_bytes()), "grün 日本");
    }

    #[test]
    fn paths_are_read_as_people_type_them_and_bad_values_are_refused() {
        for (query, path) in [
            ("", "/"),
            ("path=", "/"),
            ("path=a//b/./", "/a/b"),
            ("path=%2Fa+b", "/a+b"),
        ] {
            assert_eq!(Query(query).path().unwrap(), path.as_bytes(), "{query}");
        }
        for query in ["path=%", "path=%f", "path=%zz", "path=%+1"] {
            assert!(Query(query).path().is_err(), "{query}");
        }
        assert_eq!(Query("offset=7").number("offset").unwrap(), 7);
        assert!(Query("offset=-1").number("offset").is_err());
    }
}
