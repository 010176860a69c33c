//! Hadoop's `Writable` encoding of integers and strings, which tokens and token files use.
//!
//! An integer from -112 to 127 is one byte. Any other is a marker and up to 8 big-endian bytes. The marker is -112
//! minus their count, or for a negative number -120 minus their count, and then the bytes hold its complement.

pub(crate) fn put_number(out: &mut Vec<u8>, number: i64) {
    if (-112..=127).contains(&number) {
        return out.push(number as u8);
    }
    let (base, magnitude) = if number < 0 { (-120, !number) } else { (-112, number) };
    let bytes = &magnitude.to_be_bytes()[magnitude.leading_zeros() as usize / 8..];
    out.push((base - bytes.len() as i64) as u8);
    out.extend_from_slice(bytes);
}

pub(crate) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_number(out, bytes.len() as i64);
    out.extend_from_slice(bytes);
}

pub(crate) fn take_number(input: &mut &[u8]) -> Option<i64> {
    let marker = i64::from(*input.split_off_first()? as i8);
    let (len, is_negative) = match marker {
        -112.. => return Some(marker),
        -120..=-113 => (-112 - marker, false),
        _ => (-120 - marker, true),
    };
    let bytes = input.split_off(..len as usize)?.iter();
    let magnitude = bytes.fold(0_i64, |high, byte| (high << 8) | i64::from(*byte));
    Some(if is_negative { !magnitude } else { magnitude })
}

pub(crate) fn take_bytes<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(take_number(input)?).ok()?;
    input.split_off(..len)
}

pub(crate) fn take_text<'a>(input: &mut &'a [u8]) -> Option<&'a str> {
    std::str::from_utf8(take_bytes(input)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn encoded(number: i64) -> Vec<u8> {
        let mut out = Vec::new();
        put_number(&mut out, number);
        out
    }

    #[test]
    fn numbers_have_hadoops_bytes() {
        assert_eq!(encoded(127), [0x7f]);
        assert_eq!(encoded(128), [0x8f, 0x80]);
        assert_eq!(encoded(256), [0x8e, 1, 0]);
        assert_eq!(encoded(-112), [0x90]);
        assert_eq!(encoded(-113), [0x87, 0x70]);
    }

    proptest! {
        #[test]
        fn numbers_round_trip(number: i64, shift in 0..64_u32) {
            let bytes = encoded(number >> shift);
            let mut input = &bytes[..];
            prop_assert_eq!(take_number(&mut input), Some(number >> shift));
            prop_assert!(input.is_empty());
        }
    }
}
