//! Parses the sizes of volumes.

use crate::parse::value::{self, note};
use quarry_client::VOLUME_SECTOR_LEN;
use quarry_common::limits::FILE_LEN_MAX;
use quarry_common::typed::clean;

/// Parses a positive size, and rounds it up to whole sectors.
pub(super) fn parse(text: &str) -> Result<u64, String> {
    let typed = value::size(text)?;
    let invalid = |why: &str| format!("invalid size '{}': {why}", text.escape_debug());
    if typed == 0 {
        return Err(invalid("expected more than 0, such as 20G"));
    }
    let size = typed.checked_next_multiple_of(VOLUME_SECTOR_LEN);
    let size = size.filter(|size| *size <= FILE_LEN_MAX);
    let size = size.ok_or_else(|| invalid("a volume must be smaller than 8E"))?;
    if size != typed {
        note(&format!(
            "'{}' is rounded up to {size} bytes, a whole number of sectors",
            clean(text)
        ));
    }
    Ok(size)
}

/// The size that a volume should get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NewSize {
    To(u64),
    More(u64),
}

impl NewSize {
    /// Parses a size, or a `+` and a size.
    pub(super) fn parse(text: &str) -> Result<NewSize, String> {
        match clean(text).strip_prefix('+') {
            Some(more) => parse(more).map(NewSize::More),
            None => parse(text).map(NewSize::To),
        }
    }

    /// Returns the new size of a volume that has `size` bytes.
    pub(super) fn of(self, size: u64) -> u64 {
        match self {
            NewSize::To(new) => new,
            NewSize::More(more) => size.saturating_add(more),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_positive_and_whole_sectors() {
        assert_eq!(parse("20G"), Ok(20 << 30));
        assert_eq!(parse("1000"), Ok(1_024));
        for bad in ["0", "", "-1G", "big", "9223372036854775807"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_plus_sign_grows_the_volume() {
        let new = |text| NewSize::parse(text).unwrap().of(1 << 30);
        assert_eq!((new("2G"), new("+2G")), (2 << 30, 3 << 30));
    }
}
