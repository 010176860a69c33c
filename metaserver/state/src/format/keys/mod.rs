//! The keys of the state, each with its builder next to its parser.
//!
//! Numbers are big-endian, so keys sort in numeric order. A parser returns `Malformed` for a key that its builder could
//! not have produced, which means damage or a newer format.

mod history;
mod system;

pub use history::{
    CoverKey, bytes_of_covers, bytes_of_oldest, cover, covers_of_newest, covers_since, dead,
    dead_of, dead_since, history, history_of, new_name, parse_cover, parse_dead, parse_history,
    parse_new_name, parse_snapshot, snapshot,
};
pub use system::{
    SystemKey, downs, expiries, expiry, fragmented, lost_sessions, orphans, parse_down,
    parse_expiry, parse_fragmented, parse_lost_session, parse_orphan, parse_period, parse_prepared,
    parse_released, parse_spare, parse_trimmed, parse_unreferenced, periods, prepared, released,
    spare, spares, system, trimmed, unreferenced,
};

use quarry_common::ids::{
    ChunkId, FileOffset, InodeId, KeyNumber, LockOwner, PgId, PoolId, ServerId, SessionId, Version,
};
use quarry_common::locks::LockKind;
use quarry_common::map::hash_of;
use quarry_common::{Error, Result};

/// Joins the parts of a key.
fn join(parts: &[&[u8]]) -> Vec<u8> {
    let mut key = Vec::with_capacity(parts.iter().map(|part| part.len()).sum());
    parts.iter().for_each(|part| key.extend_from_slice(part));
    key
}

/// Reads the parts of a key one after the other.
struct Parser<'a> {
    what: &'static str,
    rest: &'a [u8],
}

impl<'a> Parser<'a> {
    fn new(what: &'static str, key: &'a [u8]) -> Parser<'a> {
        Parser { what, rest: key }
    }

    /// A parser for the part of `key` after `prefix`.
    fn after(prefix: &[u8], what: &'static str, key: &'a [u8]) -> Result<Parser<'a>> {
        let parser = Parser::new(what, key);
        let rest = key.strip_prefix(prefix).ok_or_else(|| parser.wrong())?;
        Ok(Parser { what, rest })
    }

    fn wrong(&self) -> Error {
        Error::malformed(format!(
            "the key of {} is damaged or has a newer format",
            self.what
        ))
    }

    fn take<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (part, rest) = self.rest.split_first_chunk().ok_or_else(|| self.wrong())?;
        self.rest = rest;
        Ok(*part)
    }

    fn byte(&mut self) -> Result<u8> {
        Ok(self.take::<1>()?[0])
    }

    fn u16(&mut self) -> Result<u16> {
        Ok(u16::from_be_bytes(self.take()?))
    }

    fn u32(&mut self) -> Result<u32> {
        Ok(u32::from_be_bytes(self.take()?))
    }

    fn u64(&mut self) -> Result<u64> {
        Ok(u64::from_be_bytes(self.take()?))
    }

    fn kind(&mut self) -> Result<LockKind> {
        match self.byte()? {
            LOCK_WHOLE => Ok(LockKind::Whole),
            LOCK_RANGES => Ok(LockKind::Ranges),
            _ => Err(self.wrong()),
        }
    }

    fn end<T>(self, value: T) -> Result<T> {
        if self.rest.is_empty() { Ok(value) } else { Err(self.wrong()) }
    }
}

/// `inodes`, `atimes`, `usage`: the inode. Also the prefix of all keys of an inode in `dentries`,
/// `names`, `extents` and `xattrs`.
pub fn inode(inode: InodeId) -> Vec<u8> {
    inode.0.to_be_bytes().to_vec()
}

/// Reads [`inode`].
pub fn parse_inode(key: &[u8]) -> Result<InodeId> {
    let mut parser = Parser::new("an inode", key);
    let inode = InodeId(parser.u64()?);
    parser.end(inode)
}

/// `dentries`: a name in a directory.
pub fn dentry(parent: InodeId, name: &[u8]) -> Vec<u8> {
    join(&[&parent.0.to_be_bytes(), name])
}

/// Reads [`dentry`].
pub fn parse_dentry(key: &[u8]) -> Result<(InodeId, &[u8])> {
    let mut parser = Parser::new("a directory entry", key);
    Ok((InodeId(parser.u64()?), parser.rest))
}

/// `names`: one name of a hard-linked inode.
pub fn name(inode: InodeId, parent: InodeId, name: &[u8]) -> Vec<u8> {
    join(&[&inode.0.to_be_bytes(), &parent.0.to_be_bytes(), name])
}

/// Reads [`name`].
pub fn parse_name(key: &[u8]) -> Result<(InodeId, InodeId, &[u8])> {
    let mut parser = Parser::new("a name of an inode", key);
    Ok((InodeId(parser.u64()?), InodeId(parser.u64()?), parser.rest))
}

/// `extents`: the extent that begins at an offset.
pub fn extent(inode: InodeId, offset: FileOffset) -> Vec<u8> {
    join(&[&inode.0.to_be_bytes(), &offset.0.to_be_bytes()])
}

/// Reads [`extent`].
pub fn parse_extent(key: &[u8]) -> Result<(InodeId, FileOffset)> {
    let mut parser = Parser::new("an extent", key);
    let parts = (InodeId(parser.u64()?), FileOffset(parser.u64()?));
    parser.end(parts)
}

/// `xattrs`: an extended attribute.
pub fn xattr(inode: InodeId, name: &[u8]) -> Vec<u8> {
    join(&[&inode.0.to_be_bytes(), name])
}

/// Reads [`xattr`].
pub fn parse_xattr(key: &[u8]) -> Result<(InodeId, &[u8])> {
    let mut parser = Parser::new("an extended attribute", key);
    Ok((InodeId(parser.u64()?), parser.rest))
}

/// `chunks`: the pool, the chunk's bit-reversed hash, and its id. The low bits of the hash select the placement group,
/// so each group is one key range for any number of groups.
pub fn chunk(pool: PoolId, chunk: ChunkId) -> Vec<u8> {
    let hash = hash_of(chunk).reverse_bits();
    join(&[
        &pool.0.to_be_bytes(),
        &hash.to_be_bytes(),
        &chunk.0.to_be_bytes(),
    ])
}

/// Reads [`chunk`].
pub fn parse_chunk(key: &[u8]) -> Result<(PoolId, ChunkId)> {
    let mut parser = Parser::new("a chunk", key);
    let pool = PoolId(parser.u16()?);
    let hash = parser.u64()?;
    let chunk = ChunkId(parser.u64()?);
    if hash != hash_of(chunk).reverse_bits() {
        return Err(parser.wrong());
    }
    parser.end((pool, chunk))
}

/// The first key of a placement group in `chunks`, and the first after it (`None`: the end of
/// the family). `pg_count` is a power of two, and `pg` below it.
pub fn chunks_of_pg(pool: PoolId, pg: PgId, pg_count: u32) -> (Vec<u8>, Option<Vec<u8>>) {
    let width = pg_count.trailing_zeros();
    let from = u64::from(pg.0).reverse_bits();
    let start = |pool: u16, hash: u64| join(&[&pool.to_be_bytes(), &hash.to_be_bytes()]);
    let to = match (1u128 << (64 - width)) + u128::from(from) {
        next if next >> 64 == 0 => Some(start(pool.0, next as u64)),
        _ => pool.0.checked_add(1).map(|next| start(next, 0)),
    };
    (start(pool.0, from), to)
}

/// `removed`: a name that can be restored. A NUL terminates the name, which cannot contain one.
pub fn removed(parent: InodeId, name: &[u8], version: Version) -> Vec<u8> {
    join(&[
        &parent.0.to_be_bytes(),
        name,
        &[0],
        &version.0.to_be_bytes(),
    ])
}

/// Reads [`removed`].
pub fn parse_removed(key: &[u8]) -> Result<(InodeId, &[u8], Version)> {
    let mut parser = Parser::new("a removed name", key);
    let parent = InodeId(parser.u64()?);
    let wrong = || Parser::new("a removed name", key).wrong();
    let (rest, version) = parser.rest.split_last_chunk::<8>().ok_or_else(wrong)?;
    let name = rest.strip_suffix(&[0]).ok_or_else(wrong)?;
    Ok((parent, name, Version(u64::from_be_bytes(*version))))
}

/// A parsed key of `sessions`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionKey {
    /// The session itself.
    Record,
    /// A range of chunk ids, by pool and first id.
    Range(PoolId, ChunkId),
    /// The session's reply cache.
    Answers,
    /// An inode without a name that it holds.
    Unnamed(InodeId),
    /// A chunk below the mark that is still to be committed.
    OpenChunk(PoolId, ChunkId),
    /// A file in which it has locks of a kind.
    Locked(InodeId, LockKind),
    /// How many locks it has.
    LockCount,
    /// An upper bound on the number of its unnamed inodes. Written from feature level 2 on.
    UnnamedBound,
}

const SESSION_RECORD: u8 = 0;
const SESSION_RANGE: u8 = 1;
const SESSION_UNNAMED: u8 = 3;
const SESSION_OPEN_CHUNK: u8 = 4;
// Tag 2 is retired. It held the reply to a single request.
const SESSION_ANSWERS: u8 = 5;
const SESSION_LOCKED: u8 = 6;
const SESSION_LOCK_COUNT: u8 = 7;
const SESSION_UNNAMED_BOUND: u8 = 8;

/// `sessions`: one part of a session. The session record sorts first, followed by the other parts by kind.
pub fn session(session: SessionId, part: SessionKey) -> Vec<u8> {
    let id = session.0.to_be_bytes();
    match part {
        SessionKey::Record => join(&[&id, &[SESSION_RECORD]]),
        SessionKey::Range(pool, first) => join(&[
            &id,
            &[SESSION_RANGE],
            &pool.0.to_be_bytes(),
            &first.0.to_be_bytes(),
        ]),
        SessionKey::Answers => join(&[&id, &[SESSION_ANSWERS]]),
        SessionKey::Unnamed(inode) => join(&[&id, &[SESSION_UNNAMED], &inode.0.to_be_bytes()]),
        SessionKey::OpenChunk(pool, chunk) => join(&[
            &id,
            &[SESSION_OPEN_CHUNK],
            &pool.0.to_be_bytes(),
            &chunk.0.to_be_bytes(),
        ]),
        SessionKey::Locked(inode, kind) => join(&[
            &id,
            &[SESSION_LOCKED],
            &inode.0.to_be_bytes(),
            &[kind_byte(kind)],
        ]),
        SessionKey::LockCount => join(&[&id, &[SESSION_LOCK_COUNT]]),
        SessionKey::UnnamedBound => join(&[&id, &[SESSION_UNNAMED_BOUND]]),
    }
}

/// The prefix of all keys of a session.
pub fn session_prefix(session: SessionId) -> Vec<u8> {
    session.0.to_be_bytes().to_vec()
}

/// The prefix of a session's keys of the same kind as `example`, such as all its ranges.
pub fn session_part_prefix(session: SessionId, example: SessionKey) -> Vec<u8> {
    let tag = match example {
        SessionKey::Record => SESSION_RECORD,
        SessionKey::Range(..) => SESSION_RANGE,
        SessionKey::Answers => SESSION_ANSWERS,
        SessionKey::Unnamed(_) => SESSION_UNNAMED,
        SessionKey::OpenChunk(..) => SESSION_OPEN_CHUNK,
        SessionKey::Locked(..) => SESSION_LOCKED,
        SessionKey::LockCount => SESSION_LOCK_COUNT,
        SessionKey::UnnamedBound => SESSION_UNNAMED_BOUND,
    };
    join(&[&session.0.to_be_bytes(), &[tag]])
}

/// Reads [`session`].
pub fn parse_session(key: &[u8]) -> Result<(SessionId, SessionKey)> {
    let mut parser = Parser::new("a session", key);
    let session = SessionId(parser.u64()?);
    let part = match parser.byte()? {
        SESSION_RECORD => SessionKey::Record,
        SESSION_RANGE => SessionKey::Range(PoolId(parser.u16()?), ChunkId(parser.u64()?)),
        SESSION_ANSWERS => SessionKey::Answers,
        SESSION_UNNAMED => SessionKey::Unnamed(InodeId(parser.u64()?)),
        SESSION_OPEN_CHUNK => SessionKey::OpenChunk(PoolId(parser.u16()?), ChunkId(parser.u64()?)),
        SESSION_LOCKED => SessionKey::Locked(InodeId(parser.u64()?), parser.kind()?),
        SESSION_LOCK_COUNT => SessionKey::LockCount,
        SESSION_UNNAMED_BOUND => SessionKey::UnnamedBound,
        _ => return Err(parser.wrong()),
    };
    parser.end((session, part))
}

const LOCK_WHOLE: u8 = 0;
const LOCK_RANGES: u8 = 1;

fn kind_byte(kind: LockKind) -> u8 {
    match kind {
        LockKind::Whole => LOCK_WHOLE,
        LockKind::Ranges => LOCK_RANGES,
    }
}

/// `locks`: a lock, by its start offset and holder.
pub fn lock(
    inode: InodeId,
    kind: LockKind,
    start: u64,
    (session, owner): (SessionId, LockOwner),
) -> Vec<u8> {
    join(&[
        &locks(inode, kind),
        &start.to_be_bytes(),
        &session.0.to_be_bytes(),
        &owner.0.to_be_bytes(),
    ])
}

/// The prefix of all locks of a kind in a file.
pub fn locks(inode: InodeId, kind: LockKind) -> Vec<u8> {
    join(&[&inode.0.to_be_bytes(), &[kind_byte(kind)]])
}

/// A parsed lock key: the file, the kind, the first byte and the holder.
pub type LockKey = (InodeId, LockKind, u64, (SessionId, LockOwner));

/// Reads [`lock`].
pub fn parse_lock(key: &[u8]) -> Result<LockKey> {
    let mut parser = Parser::new("a lock", key);
    let inode = InodeId(parser.u64()?);
    let kind = parser.kind()?;
    let start = parser.u64()?;
    let holder = (SessionId(parser.u64()?), LockOwner(parser.u64()?));
    parser.end((inode, kind, start, holder))
}

/// `users`: by name.
pub fn user(name: &str) -> Vec<u8> {
    name.as_bytes().to_vec()
}

/// Reads [`user`].
pub fn parse_user(key: &[u8]) -> Result<&str> {
    std::str::from_utf8(key).map_err(|_| Parser::new("a user", key).wrong())
}

/// `servers`: a dataserver.
pub fn server(server: ServerId) -> Vec<u8> {
    server.0.to_be_bytes().to_vec()
}

/// Reads [`server`].
pub fn parse_server(key: &[u8]) -> Result<ServerId> {
    let mut parser = Parser::new("a server", key);
    let server = ServerId(parser.u32()?);
    parser.end(server)
}

/// The purpose and number of a secret key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecretKey {
    /// A key that signs capabilities.
    Capability(KeyNumber),
    /// A dataserver signs receipts with it.
    Receipt(KeyNumber),
}

/// `secrets`: the keys of each purpose by number.
pub fn secret(secret: SecretKey) -> Vec<u8> {
    let (tag, number) = match secret {
        SecretKey::Capability(number) => (0, number),
        SecretKey::Receipt(number) => (1, number),
    };
    join(&[&[tag], &number.0.to_be_bytes()])
}

/// Reads [`secret`].
pub fn parse_secret(key: &[u8]) -> Result<SecretKey> {
    let mut parser = Parser::new("a secret", key);
    let tag = parser.byte()?;
    let number = KeyNumber(parser.u32()?);
    match tag {
        0 => parser.end(SecretKey::Capability(number)),
        1 => parser.end(SecretKey::Receipt(number)),
        _ => Err(parser.wrong()),
    }
}

/// A parsed key of `map`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MapKey {
    /// The whole topology.
    Topology,
    /// One placement group's row.
    Row(PoolId, PgId),
}

/// `map`: the topology, then the rows.
pub fn map(part: MapKey) -> Vec<u8> {
    match part {
        MapKey::Topology => vec![0],
        MapKey::Row(pool, pg) => join(&[&[1], &pool.0.to_be_bytes(), &pg.0.to_be_bytes()]),
    }
}

/// Reads [`map`].
pub fn parse_map(key: &[u8]) -> Result<MapKey> {
    let mut parser = Parser::new("the cluster map", key);
    match parser.byte()? {
        0 => parser.end(MapKey::Topology),
        1 => {
            let row = MapKey::Row(PoolId(parser.u16()?), PgId(parser.u32()?));
            parser.end(row)
        }
        _ => Err(parser.wrong()),
    }
}

/// `doomed`: a chunk that is pending deletion on dataservers. It sorts like `chunks`, so a disk's pending deletes are
/// the key ranges of its placement groups.
pub fn doomed(pool: PoolId, chunk: ChunkId) -> Vec<u8> {
    self::chunk(pool, chunk)
}

/// Reads [`doomed`].
pub fn parse_doomed(key: &[u8]) -> Result<(PoolId, ChunkId)> {
    parse_chunk(key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::map::pg_of;

    #[test]
    fn keys_round_trip() {
        let (i, j) = (InodeId(0x0102), InodeId(7));
        assert_eq!(parse_inode(&inode(i)).unwrap(), i);
        assert_eq!(parse_dentry(&dentry(i, b"a")).unwrap(), (i, &b"a"[..]));
        assert_eq!(parse_name(&name(i, j, b"a")).unwrap(), (i, j, &b"a"[..]));
        let gone = removed(i, b"a\0b", Version(256));
        let parsed = (i, &b"a\0b"[..], Version(256));
        assert_eq!(parse_removed(&gone).unwrap(), parsed);
        let at = FileOffset(1 << 40);
        assert_eq!(parse_extent(&extent(i, at)).unwrap(), (i, at));
        assert_eq!(
            parse_xattr(&xattr(i, b"user.a")).unwrap(),
            (i, &b"user.a"[..])
        );
        let place = (PoolId(3), ChunkId(99));
        assert_eq!(parse_chunk(&chunk(place.0, place.1)).unwrap(), place);
        assert_eq!(parse_doomed(&doomed(place.0, place.1)).unwrap(), place);
        let version = Version(0x00ff_0000);
        assert_eq!(
            parse_removed(&removed(i, b"a", version)).unwrap(),
            (i, &b"a"[..], version)
        );
        let s = SessionId(5);
        for part in [
            SessionKey::Record,
            SessionKey::Range(place.0, place.1),
            SessionKey::Answers,
            SessionKey::Unnamed(i),
            SessionKey::OpenChunk(place.0, place.1),
            SessionKey::Locked(i, LockKind::Whole),
            SessionKey::Locked(i, LockKind::Ranges),
            SessionKey::LockCount,
            SessionKey::UnnamedBound,
        ] {
            let key = session(s, part);
            assert_eq!(parse_session(&key).unwrap(), (s, part));
            assert!(key.starts_with(&session_part_prefix(s, part)));
            assert!(key.starts_with(&session_prefix(s)));
        }
        for kind in [LockKind::Whole, LockKind::Ranges] {
            let holder = (s, LockOwner(9));
            let key = lock(i, kind, 77, holder);
            assert!(key.starts_with(&locks(i, kind)));
            assert_eq!(parse_lock(&key).unwrap(), (i, kind, 77, holder));
        }
        for part in [
            SecretKey::Capability(KeyNumber(1)),
            SecretKey::Receipt(KeyNumber(2)),
        ] {
            assert_eq!(parse_secret(&secret(part)).unwrap(), part);
        }
        for part in [MapKey::Topology, MapKey::Row(PoolId(1), PgId(70_000))] {
            assert_eq!(parse_map(&map(part)).unwrap(), part);
        }
        assert_eq!(parse_user(&user("ann")).unwrap(), "ann");
        assert_eq!(parse_server(&server(ServerId(4))).unwrap(), ServerId(4));
    }

    #[test]
    fn a_placement_group_is_one_range_of_keys_at_any_pg_count() {
        for pg_count in [1, 2, 64, 1 << 20] {
            for sequence in 0..500 {
                let id = ChunkId(sequence * 77_777);
                let key = chunk(PoolId(2), id);
                let pg = pg_of(id, pg_count);
                let (from, to) = chunks_of_pg(PoolId(2), pg, pg_count);
                assert!(key >= from && to.is_none_or(|to| key < to));
                let other = PgId((pg.0 + 1) % pg_count);
                let (from, to) = chunks_of_pg(PoolId(2), other, pg_count);
                assert!(pg == other || key < from || to.is_some_and(|to| key >= to));
            }
        }
        let (_, end) = chunks_of_pg(PoolId(u16::MAX), PgId(0), 1);
        assert_eq!(end, None);
    }

    #[test]
    fn keys_of_another_shape_are_refused_and_never_panic() {
        for len in 0..40 {
            let key = vec![0xee; len];
            let refused = [
                parse_chunk(&key).is_err(),
                parse_session(&key).is_err(),
                parse_secret(&key).is_err(),
                parse_map(&key).is_err(),
                parse_removed(&key).is_err(),
                parse_lock(&key).is_err(),
            ];
            assert_eq!(refused, [true; 6], "{len} bytes");
            assert_eq!(parse_inode(&key).is_ok(), len == 8);
            assert_eq!(parse_extent(&key).is_ok(), len == 16);
        }
    }
}
