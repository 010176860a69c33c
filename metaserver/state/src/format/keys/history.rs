//! The keys of snapshots and of their history records.

use super::{Parser, join};
use crate::format::history_records::CoverId;
use quarry_common::Result;
use quarry_common::ids::{InodeId, Version};
use quarry_metaserver_store::Family;

/// The families that snapshots preserve, each with its key prefix in `history`.
const KEPT: [(Family, u8); 4] = [
    (Family::Inodes, 0),
    (Family::Dentries, 1),
    (Family::Extents, 2),
    (Family::Xattrs, 3),
];

/// The prefix in `dead` of a newly created name. Other entries hold a key of `history` there.
const NEW_NAME: u8 = 4;

/// The prefix in `history` of the old values of all keys that start with `key`. `None` if snapshots do not preserve the
/// family.
pub fn history_of(family: Family, key: &[u8]) -> Option<Vec<u8>> {
    let (_, tag) = KEPT.iter().find(|(kept, _)| *kept == family)?;
    Some(join(&[&[*tag], key]))
}

/// `history`: the value of a key until a version. A NUL terminates a name, which cannot contain one.
///
/// # Panics
/// If snapshots do not preserve the family.
pub fn history(family: Family, key: &[u8], until: Version) -> Vec<u8> {
    let mut whole = history_of(family, key).expect("snapshots show the family");
    if ends_in_a_name(family) {
        whole.push(0);
    }
    whole.extend_from_slice(&until.0.to_be_bytes());
    whole
}

fn ends_in_a_name(family: Family) -> bool {
    matches!(family, Family::Dentries | Family::Xattrs)
}

/// `dead`: the creation of a name at `made_at`. `filed` comes from [`dead_since`], and `dentry` is the name's key in
/// `dentries`. There need not be a matching record in `history`.
pub fn new_name(filed: &[u8], dentry: &[u8], made_at: Version) -> Vec<u8> {
    let made_at = made_at.0.to_be_bytes();
    join(&[filed, &[NEW_NAME], dentry, &[0], &made_at])
}

/// Parses the part of a [`new_name`] key after `filed`. Returns `None` for a key of `history`.
pub fn parse_new_name(key: &[u8]) -> Result<Option<(&[u8], Version)>> {
    let Some(rest) = key.strip_prefix(&[NEW_NAME]) else {
        return Ok(None);
    };
    let wrong = || Parser::new("a new name", key).wrong();
    let (rest, made_at) = rest.split_last_chunk::<8>().ok_or_else(wrong)?;
    let dentry = rest.strip_suffix(&[0]).ok_or_else(wrong)?;
    Ok(Some((dentry, Version(u64::from_be_bytes(*made_at)))))
}

/// Reads [`history`].
pub fn parse_history(key: &[u8]) -> Result<(Family, &[u8], Version)> {
    let wrong = || Parser::new("a history record", key).wrong();
    let (tag, rest) = key.split_first().ok_or_else(wrong)?;
    let known = KEPT.iter().find(|(_, known)| known == tag);
    let (family, _) = *known.ok_or_else(wrong)?;
    let (rest, until) = rest.split_last_chunk::<8>().ok_or_else(wrong)?;
    let key = if ends_in_a_name(family) {
        rest.strip_suffix(&[0]).ok_or_else(wrong)?
    } else {
        rest
    };
    Ok((family, key, Version(u64::from_be_bytes(*until))))
}

/// A parsed key of `covers`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CoverKey {
    /// The cover itself.
    Record(CoverId),
    /// Indexes a cover by its newest remaining snapshot, so that deleting that snapshot finds the cover.
    Newest(Version, CoverId),
    /// The count of a cover's bytes that are visible in this snapshot and in no older one.
    Bytes(Version, CoverId),
}

const COVER_RECORD: u8 = 0;
const COVER_NEWEST: u8 = 1;
const COVER_BYTES: u8 = 2;

fn cover_id(id: CoverId) -> [u8; 16] {
    (u128::from(id.newest.0) << 64 | u128::from(id.hash)).to_be_bytes()
}

fn parse_cover_id(parser: &mut Parser<'_>) -> Result<CoverId> {
    Ok(CoverId {
        newest: Version(parser.u64()?),
        hash: parser.u64()?,
    })
}

/// `covers`: a list of snapshots, its index entry or one of its byte counts.
pub fn cover(part: CoverKey) -> Vec<u8> {
    match part {
        CoverKey::Record(id) => join(&[&[COVER_RECORD], &cover_id(id)]),
        CoverKey::Newest(at, id) => join(&[&[COVER_NEWEST], &at.0.to_be_bytes(), &cover_id(id)]),
        CoverKey::Bytes(at, id) => join(&[&[COVER_BYTES], &at.0.to_be_bytes(), &cover_id(id)]),
    }
}

/// The prefix of all covers of which that snapshot is the newest left.
pub fn covers_of_newest(at: Version) -> Vec<u8> {
    join(&[&[COVER_NEWEST], &at.0.to_be_bytes()])
}

/// The prefix of the counts of bytes that are visible in this snapshot and in no older one.
pub fn bytes_of_oldest(at: Version) -> Vec<u8> {
    join(&[&[COVER_BYTES], &at.0.to_be_bytes()])
}

/// The prefix of all counts of bytes.
pub fn bytes_of_covers() -> Vec<u8> {
    vec![COVER_BYTES]
}

/// The first key of the covers whose newest snapshot at creation was `at` or later.
pub fn covers_since(at: Version) -> Vec<u8> {
    join(&[&[COVER_RECORD], &at.0.to_be_bytes()])
}

/// Reads [`cover`].
pub fn parse_cover(key: &[u8]) -> Result<CoverKey> {
    let mut parser = Parser::new("a cover", key);
    let tag = parser.byte()?;
    let at = match tag {
        COVER_RECORD => Version(0),
        _ => Version(parser.u64()?),
    };
    let id = parse_cover_id(&mut parser)?;
    let part = match tag {
        COVER_RECORD => CoverKey::Record(id),
        COVER_NEWEST => CoverKey::Newest(at, id),
        COVER_BYTES => CoverKey::Bytes(at, id),
        _ => return Err(parser.wrong()),
    };
    parser.end(part)
}

/// `dead`: indexes a [`history`] record by its cover and by the version from which it is visible in the cover's
/// snapshots. The family also indexes created names ([`new_name`]).
pub fn dead(cover: CoverId, since: Version, what: &[u8]) -> Vec<u8> {
    join(&[&dead_since(cover, since), what])
}

/// The first key of a cover's index entries that are visible from `since` or a later version.
pub fn dead_since(cover: CoverId, since: Version) -> Vec<u8> {
    join(&[&cover_id(cover), &since.0.to_be_bytes()])
}

/// The prefix of all index entries of a cover.
pub fn dead_of(cover: CoverId) -> Vec<u8> {
    cover_id(cover).to_vec()
}

/// Reads [`dead`].
pub fn parse_dead(key: &[u8]) -> Result<(CoverId, Version, &[u8])> {
    let mut parser = Parser::new("a history index entry", key);
    Ok((
        parse_cover_id(&mut parser)?,
        Version(parser.u64()?),
        parser.rest,
    ))
}

/// `snapshots`: a snapshot, by its directory and its version.
pub fn snapshot(dir: InodeId, at: Version) -> Vec<u8> {
    join(&[&dir.0.to_be_bytes(), &at.0.to_be_bytes()])
}

/// Reads [`snapshot`].
pub fn parse_snapshot(key: &[u8]) -> Result<(InodeId, Version)> {
    let mut parser = Parser::new("a snapshot", key);
    let parts = (InodeId(parser.u64()?), Version(parser.u64()?));
    parser.end(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip() {
        let (i, version) = (InodeId(0x0102), Version(0x00ff_0000));
        for family in [
            Family::Inodes,
            Family::Dentries,
            Family::Extents,
            Family::Xattrs,
        ] {
            let key = history(family, b"12345678", version);
            assert!(key.starts_with(&history_of(family, b"12345678").unwrap()));
            let parsed = parse_history(&key).unwrap();
            assert_eq!(parsed, (family, &b"12345678"[..], version));
            let id = CoverId {
                newest: version,
                hash: 9,
            };
            let dead = dead(id, Version(3), &key);
            assert!(
                dead.starts_with(&dead_since(id, Version(3))) && dead.starts_with(&dead_of(id))
            );
            assert_eq!(parse_dead(&dead).unwrap(), (id, Version(3), &key[..]));
            for part in [
                CoverKey::Record(id),
                CoverKey::Newest(Version(4), id),
                CoverKey::Bytes(Version(4), id),
            ] {
                assert_eq!(parse_cover(&cover(part)).unwrap(), part);
            }
        }
        let key = new_name(b"", b"12345678", version);
        let parsed = parse_new_name(&key).unwrap();
        assert_eq!(parsed, Some((&b"12345678"[..], version)));
        let old = history(Family::Dentries, b"12345678", version);
        assert_eq!(parse_new_name(&old).unwrap(), None);
        assert_eq!(history_of(Family::Atimes, b""), None);
        assert_eq!(parse_snapshot(&snapshot(i, version)).unwrap(), (i, version));
    }
}
