//! Appends JSON to a buffer, without allocating for ordinary values. This runs for every change on every metaserver.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quarry_common::ids::InodeId;
use quarry_common::time::Nanos;

/// Appends a number in a base of up to 16, with at least `width` digits.
pub(super) fn digits<const BASE: u64>(out: &mut Vec<u8>, mut number: u64, width: usize) {
    let mut text = [b'0'; 24];
    let mut start = text.len();
    while number > 0 {
        start -= 1;
        text[start] = b"0123456789abcdef"[(number % BASE) as usize];
        number /= BASE;
    }
    out.extend_from_slice(&text[start.min(text.len() - width)..]);
}

pub(super) fn number(out: &mut Vec<u8>, number: u64) {
    digits::<10>(out, number, 1);
}

/// Appends an inode id as it is displayed, without quotes.
pub(super) fn inode(out: &mut Vec<u8>, inode: InodeId) {
    out.push(b'i');
    digits::<16>(out, inode.0, 1);
}

/// Appends `,"key":`.
pub(super) fn key(out: &mut Vec<u8>, key: &str) {
    out.extend_from_slice(b",\"");
    out.extend_from_slice(key.as_bytes());
    out.extend_from_slice(b"\":");
}

/// Appends what `write` appends, in quotes.
pub(super) fn quoted(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    out.push(b'"');
    write(out);
    out.push(b'"');
}

/// Appends a field with untrusted bytes. If they are not UTF-8, the field has replacement characters, so that a search
/// by prefix still finds it, and `KEY_base64` has the exact bytes.
pub(super) fn text(out: &mut Vec<u8>, name: &str, bytes: &[u8]) {
    key(out, name);
    let is_plain = |byte: &u8| (b' '..=b'~').contains(byte) & (*byte != b'"') & (*byte != b'\\');
    // Without an early exit, so that the compiler vectorizes it.
    if bytes.iter().fold(true, |all, byte| all & is_plain(byte)) {
        return quoted(out, |out| out.extend_from_slice(bytes));
    }
    let lossy = String::from_utf8_lossy(bytes);
    quoted(out, |out| lossy.chars().for_each(|c| escape(out, c)));
    if lossy.as_bytes() != bytes {
        key(out, &format!("{name}_base64"));
        quoted(out, |out| out.extend(STANDARD.encode(bytes).bytes()));
    }
}

fn escape(out: &mut Vec<u8>, character: char) {
    // Line separators and bidirectional controls could make a record look like another one on a screen.
    let is_deceptive = matches!(
        character,
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
    );
    if character.is_control() || is_deceptive {
        out.extend_from_slice(b"\\u");
        return digits::<16>(out, character.into(), 4);
    }
    if matches!(character, '"' | '\\') {
        out.push(b'\\');
    }
    out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
}

/// Formats times as RFC 3339 in UTC, with microseconds. It keeps the text of the last second.
#[derive(Debug, Default)]
pub(super) struct TimeFormat {
    second: Option<i64>,
    text: String,
}

impl TimeFormat {
    /// Appends a time, without quotes.
    pub(super) fn append(&mut self, out: &mut Vec<u8>, time: Nanos) {
        let (second, nanos) = time.parts();
        if self.second != Some(second) {
            self.second = Some(second);
            self.text = time.timestamp().strftime("%Y-%m-%dT%H:%M:%S.").to_string();
        }
        out.extend_from_slice(self.text.as_bytes());
        digits::<10>(out, u64::from(nanos / 1_000), 6);
        out.push(b'Z');
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn written(write: impl FnOnce(&mut Vec<u8>)) -> String {
        let mut out = Vec::new();
        write(&mut out);
        String::from_utf8(out).unwrap()
    }

    fn check_round_trip(bytes: &[u8]) {
        let field = written(|out| text(out, "path", bytes));
        assert!(!field.contains(char::is_control), "{field:?}");
        let object: serde_json::Value =
            serde_json::from_str(&format!("{{\"a\":0{field}}}")).unwrap();
        let path = object["path"].as_str().unwrap();
        assert_eq!(path, String::from_utf8_lossy(bytes));
        let exact = match object["path_base64"].as_str() {
            Some(encoded) => STANDARD.decode(encoded).unwrap(),
            None => path.as_bytes().to_vec(),
        };
        assert_eq!(exact, bytes);
    }

    proptest! {
        #[test]
        fn any_name_stays_in_its_field_and_can_be_read_back(bytes: Vec<u8>, text in "(?s).*") {
            check_round_trip(&bytes);
            check_round_trip(text.as_bytes());
        }

        #[test]
        fn numbers_are_written_as_they_are_displayed(value: u64, shift in 0..64u32) {
            let value = value >> shift;
            prop_assert_eq!(written(|out| number(out, value)), value.to_string());
            prop_assert_eq!(written(|out| inode(out, InodeId(value))), InodeId(value).to_string());
        }
    }

    #[test]
    fn terminal_and_bidirectional_controls_are_escaped() {
        let name = "é\x1b[2J\u{9b}\u{202e}\n\"".as_bytes();
        assert_eq!(
            written(|out| text(out, "path", name)),
            r#","path":"é\u001b[2J\u009b\u202e\u000a\"""#
        );
    }

    #[test]
    fn times_have_a_fixed_width() {
        let mut format = TimeFormat::default();
        for (nanos, expected) in [
            (0, "1970-01-01T00:00:00.000000Z"),
            (5_999, "1970-01-01T00:00:00.000005Z"),
            (86_401_500_000_000, "1970-01-02T00:00:01.500000Z"),
            (-1_000, "1969-12-31T23:59:59.999999Z"),
        ] {
            assert_eq!(written(|out| format.append(out, Nanos(nanos))), expected);
        }
    }
}
