//! The ETag, the checksum and the part sizes of an object, and their stored form.
//!
//! The stored form is `ETAG[ ALGORITHM=VALUE][ parts=SIZExCOUNT,...]`. The metaserver binds it to one version of the
//! file's contents. Any user who may write the file can also write the attribute, so it is parsed as untrusted input.

use super::checksum::{Algorithm, Checksum};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::object::stamped_digest;
use quarry_common::wire::meta::{Attr, FileKind};
use s3s::dto::Timestamp;
use std::ops::Range;
use std::time::SystemTime;

/// The MD5 of no bytes, which is the ETag of a directory.
const EMPTY_MD5: &str = "d41d8cd98f00b204e9800998ecf8427e";

/// The most parts that S3 allows.
const PARTS_MAX: usize = 10_000;

/// Part sizes are stored only if they form at most this many runs, because listings read the whole digest of every key.
const RUNS_MAX: usize = 32;

/// The longest ETag or checksum.
const VALUE_LEN_MAX: usize = 64;

/// The ETag, checksum and part sizes that were computed when an object was stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Digest {
    /// Without quotes.
    pub etag: String,
    pub checksum: Option<Checksum>,
    /// The sizes of the parts, if the object came from a multipart upload.
    pub parts: Vec<u64>,
}

impl Digest {
    pub(crate) fn new(etag: String, checksum: Option<Checksum>) -> Digest {
        Digest {
            etag,
            checksum,
            parts: Vec::new(),
        }
    }

    /// Parses the value of `OBJECT_XATTR`. Returns `None` unless it describes the current contents.
    pub(crate) fn of(attr: &Attr, xattr: Option<&[u8]>) -> Option<Digest> {
        if attr.kind == FileKind::Directory {
            return Some(Digest::new(EMPTY_MD5.to_owned(), None));
        }
        let text = std::str::from_utf8(stamped_digest(attr, xattr?)?).ok()?;
        let mut fields = text.split(' ');
        let mut digest = Digest::new(plain_value(fields.next()?)?, None);
        // Unknown fields are skipped, so that later releases can add some.
        for (name, value) in fields.filter_map(|field| field.split_once('=')) {
            if name == "parts" {
                digest.parts = parse_parts(value, attr.size)?;
            } else if let Ok(algorithm) = Algorithm::parse(name) {
                let value = plain_value(value)?;
                digest.checksum = Some(Checksum { algorithm, value });
            }
        }
        Some(digest)
    }

    /// The stored form.
    fn to_bytes(&self) -> Vec<u8> {
        let mut fields = vec![self.etag.clone()];
        if let Some(Checksum { algorithm, value }) = &self.checksum {
            fields.push(format!("{}={value}", algorithm.name()));
        }
        let runs = self.parts.chunk_by(|a, b| a == b);
        let runs: Vec<String> = runs
            .map(|run| format!("{}x{}", run[0], run.len()))
            .collect();
        if (1..=RUNS_MAX).contains(&runs.len()) {
            fields.push(format!("parts={}", runs.join(",")));
        }
        fields.join(" ").into_bytes()
    }
}

/// The stored form of an optional digest. A missing one is stored as an invalid ETag, because the stamp must still bind
/// the metadata to the contents.
pub(super) fn stored_digest(digest: Option<&Digest>) -> Vec<u8> {
    digest.map_or_else(|| b"?".to_vec(), Digest::to_bytes)
}

/// Accepts only characters that are safe in headers and in XML.
fn plain_value(text: &str) -> Option<String> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"+/=-".contains(&byte);
    let is_valid = (1..=VALUE_LEN_MAX).contains(&text.len()) && text.bytes().all(is_plain);
    is_valid.then(|| text.to_owned())
}

fn parse_parts(text: &str, size: u64) -> Option<Vec<u64>> {
    let mut parts = Vec::new();
    let mut total = 0_u64;
    for run in text.split(',') {
        let (len, count) = run.split_once('x')?;
        let (len, count): (u64, usize) = (len.parse().ok()?, count.parse().ok()?);
        if count > PARTS_MAX - parts.len() {
            return None;
        }
        total = total.checked_add(len.checked_mul(count as u64)?)?;
        parts.resize(parts.len() + count, len);
    }
    (total == size).then_some(parts)
}

/// The bytes of part `number`, counted from 1. An object without known parts is one part.
pub(super) fn part_range(parts: &[u64], size: u64, number: i32) -> Option<Range<u64>> {
    let index = usize::try_from(number).ok()?.checked_sub(1)?;
    if parts.is_empty() {
        return (index == 0).then_some(0..size);
    }
    let len = parts.get(index)?;
    let start: u64 = parts[..index].iter().sum();
    Some(start..start + len)
}

/// The ETag of an object, given the value of its `OBJECT_XATTR`.
pub(crate) fn etag(attr: &Attr, xattr: Option<&[u8]>) -> String {
    Digest::of(attr, xattr).map_or_else(|| version_etag(attr), |digest| digest.etag)
}

/// The ETag of a file without a digest. It changes with the contents, and its suffix tells clients that it is no MD5.
pub(super) fn version_etag(attr: &Attr) -> String {
    format!("{:016x}{:016x}-1", attr.inode.0, attr.data_version.0)
}

/// The modification time in whole seconds, as HTTP dates have it. A directory does not change with the keys below it.
pub(crate) fn last_modified(attr: &Attr) -> Timestamp {
    let time = match attr.kind {
        FileKind::Directory => attr.btime,
        _ => attr.mtime,
    };
    SystemTime::from(Nanos::from_parts(time.parts().0, 0)).into()
}

/// Formats bytes as lower-case hexadecimal digits.
pub(crate) fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
    digits
        .map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)]))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::{InodeId, Version};
    use quarry_common::wire::meta::object::stamp;

    fn file(data_version: u64) -> Attr {
        Attr {
            inode: InodeId(0x2a),
            data_version: Version(data_version),
            size: 23,
            ..Attr::default()
        }
    }

    #[test]
    fn a_digest_is_used_only_for_the_contents_that_it_describes() {
        let digest = Digest {
            etag: format!("{EMPTY_MD5}-3"),
            checksum: Some(Checksum::new(Algorithm::Crc32, &[1, 2, 3, 4])),
            parts: vec![10, 10, 3],
        };
        let value = stamp(&file(17), &digest.to_bytes());
        let expected = format!("i2a.17 {EMPTY_MD5}-3 CRC32=AQIDBA== parts=10x2,3x1");
        assert_eq!(value, expected.as_bytes());
        assert_eq!(Digest::of(&file(17), Some(&value)), Some(digest));
        assert_eq!(
            etag(&file(18), Some(&value)),
            "000000000000002a0000000000000012-1"
        );
        assert_ne!(etag(&file(18), None), etag(&file(19), None));
    }

    #[test]
    fn a_malformed_digest_is_ignored() {
        for text in [
            "",
            "<Key>",
            "a\r\nb",
            "abc CRC32=\"",
            "abc parts=1x22",
            "abc parts=0x99999999999,23x1",
            "abc parts=18446744073709551615x2",
        ] {
            let value = stamp(&file(17), text.as_bytes());
            assert_eq!(Digest::of(&file(17), Some(&value)), None, "{text}");
        }
    }

    #[test]
    fn parts_are_counted_from_one() {
        let ranges = [-1, 0, 1, 3, 4].map(|number| part_range(&[10, 10, 3], 23, number));
        assert_eq!(ranges, [None, None, Some(0..10), Some(20..23), None]);
        assert_eq!(part_range(&[], 23, 1), Some(0..23));
        assert_eq!(part_range(&[], 23, 2), None);
    }
}
