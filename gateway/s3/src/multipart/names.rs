//! Names the files of multipart uploads: `BUCKET/.quarry-uploads-UID/ID/PART`.

use quarry_common::ids::Uid;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::object::UPLOADS_PREFIX;
use s3s::{S3Result, s3_error};
use std::fmt;

/// Parts of one upload, as in S3.
pub(super) const PARTS_MAX: u16 = 10_000;

/// Marks the directory of an upload that was completed or aborted, until its parts are removed.
const ENDED_SUFFIX: &str = ".ended";

/// Identifies an upload. Ids sort by their time of creation, also as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct UploadId {
    micros: u64,
    random: u64,
    /// How many of the key's directories lie between the bucket and the uploads directory.
    depth: usize,
}

impl UploadId {
    pub(super) fn new(now: Nanos, random: u64, depth: usize) -> UploadId {
        UploadId {
            micros: now.micros(),
            random,
            depth,
        }
    }

    /// Accepts only the text that an id prints, so an id is always a safe file name.
    pub(super) fn parse(text: &str) -> Option<UploadId> {
        let id = UploadId {
            micros: u64::from_str_radix(text.get(..14)?, 16).ok()?,
            random: u64::from_str_radix(text.get(14..30)?, 16).ok()?,
            depth: usize::from_str_radix(text.get(30..)?, 16).ok()?,
        };
        (id.to_string() == text).then_some(id)
    }

    /// Parses the name of an upload's directory, and tells whether the upload has ended.
    pub(super) fn of_directory(name: &[u8]) -> Option<(UploadId, bool)> {
        let name = std::str::from_utf8(name).ok()?;
        let ended = name.strip_suffix(ENDED_SUFFIX);
        Some((UploadId::parse(ended.unwrap_or(name))?, ended.is_some()))
    }

    pub(super) fn ended_name(self) -> String {
        format!("{self}{ENDED_SUFFIX}")
    }

    /// The directory that holds the uploads directory, if an upload to `key` can have this id.
    pub(super) fn above(self, key: &str) -> Option<&str> {
        directories(key).nth(self.depth)
    }

    /// The path of the upload's directory in its bucket, if an upload to `key` can have this id.
    pub(super) fn directory(self, key: &str, uid: Uid) -> Option<String> {
        let above = self.above(key)?;
        Some(format!("{above}{}/{self}", uploads_name(uid)))
    }
}

impl fmt::Display for UploadId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:014x}{:016x}{:03x}",
            self.micros, self.random, self.depth
        )
    }
}

/// The directories on the way to a key: for `a/b/c`, the empty string, `a/` and `a/b/`.
pub(super) fn directories(key: &str) -> impl Iterator<Item = &str> {
    let ends = key.match_indices('/').map(|(at, _)| at + 1);
    std::iter::once(0).chain(ends).map(move |end| &key[..end])
}

/// The name of a user's *uploads directory*, which has one subdirectory for each upload.
pub(super) fn uploads_name(uid: Uid) -> String {
    format!("{UPLOADS_PREFIX}-{}", uid.0)
}

/// Checks the part number of a request.
pub(super) fn part_number(number: i32) -> S3Result<u16> {
    match u16::try_from(number) {
        Ok(number @ 1..=PARTS_MAX) => Ok(number),
        _ => Err(s3_error!(
            InvalidArgument,
            "invalid part number {number}: expected 1 to {PARTS_MAX}"
        )),
    }
}

/// The file name of a part. Names sort as their numbers do.
pub(super) fn part_name(number: u16) -> String {
    format!("{number:05}")
}

pub(super) fn parse_part_name(name: &[u8]) -> Option<u16> {
    let number = std::str::from_utf8(name).ok()?.parse().ok()?;
    let is_valid = (1..=PARTS_MAX).contains(&number) && part_name(number).as_bytes() == name;
    is_valid.then_some(number)
}

/// Whether a path is that of a part.
pub(crate) fn is_part(path: &[u8]) -> bool {
    let mut names = path.rsplit(|byte| *byte == b'/');
    names.next().and_then(parse_part_name).is_some()
        && names.next().and_then(UploadId::of_directory).is_some()
        && names
            .next()
            .is_some_and(|name| name.starts_with(UPLOADS_PREFIX.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ids are stored as names, so their form must not change.
    const ID: &str = "000000000003e800000000000000ab001";

    #[test]
    fn an_id_leads_to_its_directory() {
        let id = UploadId::new(Nanos(1_000_000), 0xab, 1);
        assert_eq!(
            (id.to_string().as_str(), UploadId::parse(ID)),
            (ID, Some(id))
        );
        let directory = id.directory("a/b/c", Uid(7)).unwrap();
        assert_eq!(directory, format!("a/.quarry-uploads-7/{ID}"));
        assert_eq!(id.directory("c", Uid(7)), None);
        let ended = id.ended_name();
        assert_eq!(UploadId::of_directory(ended.as_bytes()), Some((id, true)));
    }

    #[test]
    fn other_text_is_not_an_id() {
        let changed = [
            format!("{ID}0/.."),
            format!("+{}", &ID[1..]),
            ID.to_uppercase(),
        ];
        for text in changed
            .iter()
            .map(String::as_str)
            .chain(["", "..", "ééééééééééééééééé"])
        {
            assert_eq!(UploadId::parse(text), None, "{text}");
        }
    }

    #[test]
    fn only_numbered_files_of_an_upload_are_parts() {
        let is_part = |path: &str| is_part(path.replace("ID", ID).as_bytes());
        assert!(
            is_part(".quarry-uploads-7/ID/00001") && is_part("a/.quarry-uploads-7/ID.ended/10000")
        );
        for name in ["1", "00000", "10001", "+0001", "notes"] {
            assert!(!is_part(&format!(".quarry-uploads-7/ID/{name}")), "{name}");
        }
        assert!(!is_part("data/ID/00001") && !is_part(".quarry-uploads-7/data/00001"));
    }
}
