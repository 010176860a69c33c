//! The keys of the index. The [parent module](super) lists their layout.

use crate::disk::format::entry::Entry;
use crate::disk::format::name::ChunkName;
use crate::disk::format::segment_format::SegmentId;
use quarry_common::ids::{ChunkId, PgId, PoolId};

pub const IDENTITY: &[u8] = b"i";
pub const COUNTS: &[u8] = b"n";
pub const FILE: u8 = b'f';
pub const SMALL: u8 = b's';
pub const GROUP: u8 = b'g';
pub const POSITION: u8 = b'p';
pub const TRACKING: &[u8] = b"t";
pub const UNCONFIRMED: u8 = b'u';
const COMPARED: u8 = b'c';

pub fn key(kind: u8, name: ChunkName) -> [u8; 12] {
    let mut key = [0; 12];
    key[0] = kind;
    key[1] = name.folder();
    key[2..4].copy_from_slice(&name.pool.0.to_be_bytes());
    key[4..].copy_from_slice(&name.chunk.0.to_be_bytes());
    key
}

pub fn parse_key(key: &[u8]) -> Option<ChunkName> {
    let [_, _, p0, p1, chunk @ ..] = key.first_chunk::<12>()?;
    Some(ChunkName {
        pool: PoolId(u16::from_be_bytes([*p0, *p1])),
        chunk: ChunkId(u64::from_be_bytes(*chunk)),
    })
}

pub fn group_key(pool: PoolId, order: u64, chunk: ChunkId) -> [u8; 19] {
    let mut key = [0; 19];
    key[0] = GROUP;
    key[1..3].copy_from_slice(&pool.0.to_be_bytes());
    key[3..11].copy_from_slice(&order.to_be_bytes());
    key[11..].copy_from_slice(&chunk.0.to_be_bytes());
    key
}

pub fn parse_group_key(key: &[u8]) -> Option<ChunkName> {
    let [GROUP, p0, p1, _, _, _, _, _, _, _, _, chunk @ ..] = key.first_chunk::<19>()? else {
        return None;
    };
    Some(ChunkName {
        pool: PoolId(u16::from_be_bytes([*p0, *p1])),
        chunk: ChunkId(u64::from_be_bytes(*chunk)),
    })
}

pub fn position_key(segment: SegmentId) -> [u8; 5] {
    let mut key = [POSITION; 5];
    key[1..].copy_from_slice(&segment.0.to_be_bytes());
    key
}

pub fn compared_key(pool: PoolId, (pg, pg_count): (PgId, u32)) -> [u8; 11] {
    let mut key = [COMPARED; 11];
    key[1..3].copy_from_slice(&pool.0.to_be_bytes());
    key[3..7].copy_from_slice(&pg_count.to_be_bytes());
    key[7..].copy_from_slice(&pg.0.to_be_bytes());
    key
}

pub fn brief_key(name: ChunkName) -> [u8; 19] {
    group_key(name.pool, name.order(), name.chunk)
}

pub fn kind_of(entry: &Entry) -> u8 {
    match entry {
        Entry::File { .. } => FILE,
        Entry::Small { .. } => SMALL,
    }
}
