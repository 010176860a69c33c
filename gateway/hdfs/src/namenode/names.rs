//! Translates between Quarry's names, which are bytes, and Hadoop's, which are Unicode without a colon.
//!
//! One name with a colon makes Hadoop fail for a whole listing, and hiding such names would make copies incomplete. So
//! a colon, and each byte that is not valid UTF-8, is shown as the private-use character U+EF00 plus the byte. Those
//! characters are escaped in turn, byte by byte, which makes the mapping one-to-one.

const ESCAPE_BASE: u32 = 0xEF00;

/// The byte that a character stands for, if it is an escape.
fn escaped_byte(letter: char) -> Option<u8> {
    let byte = u8::try_from(u32::from(letter).checked_sub(ESCAPE_BASE)?).ok()?;
    (byte == b':' || !byte.is_ascii()).then_some(byte)
}

fn escapes(bytes: &[u8]) -> impl Iterator<Item = char> {
    bytes
        .iter()
        .filter_map(|byte| char::from_u32(ESCAPE_BASE + u32::from(*byte)))
}

/// Returns the form in which Hadoop sees a name or a path.
pub(super) fn to_hadoop(name: &[u8]) -> String {
    let mut text = String::with_capacity(name.len());
    for chunk in name.utf8_chunks() {
        for letter in chunk.valid().chars() {
            if letter == ':' || escaped_byte(letter).is_some() {
                text.extend(escapes(letter.encode_utf8(&mut [0; 4]).as_bytes()));
            } else {
                text.push(letter);
            }
        }
        text.extend(escapes(chunk.invalid()));
    }
    text
}

/// Returns the stored form of a name, or `None` if it has escapes that [`to_hadoop`] would not produce.
pub(super) fn from_hadoop(text: &str) -> Option<Vec<u8>> {
    let mut name = Vec::with_capacity(text.len());
    for letter in text.chars() {
        match escaped_byte(letter) {
            Some(byte) => name.push(byte),
            None => name.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    (name == text.as_bytes() || to_hadoop(&name) == text).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn only_what_hadoop_cannot_represent_is_escaped() {
        assert_eq!(to_hadoop("a=grün %3A".as_bytes()), "a=grün %3A");
        assert_eq!(to_hadoop(b"12:00\xff"), "12\u{ef3a}00\u{efff}");
        assert_eq!(to_hadoop("\u{ef2f}".as_bytes()), "\u{ef2f}");
        assert_eq!(from_hadoop("\u{ef2f}").unwrap(), "\u{ef2f}".as_bytes());
    }

    #[test]
    fn a_name_that_would_be_listed_differently_is_refused() {
        assert_eq!(from_hadoop("\u{efc3}\u{efa9}"), None);
    }

    proptest! {
        #[test]
        fn every_name_is_found_under_its_listed_form(pieces in prop::collection::vec(prop_oneof![
            any::<u8>().prop_map(|byte| vec![byte]),
            "[:\u{ef3a}\u{ef80}\u{efff}é]".prop_map(String::into_bytes),
        ], 0..12)) {
            let name = pieces.concat();
            let listed = to_hadoop(&name);
            prop_assert!(!listed.contains(':'));
            prop_assert_eq!(from_hadoop(&listed), Some(name));
        }
    }
}
