//! The fields with which the keys and values of each family usually begin.
//!
//! These tables are part of the stored format. If a record changes, they still work and only compress less.

use crate::Family;
use Field::{Near, Number, Text, TimeOf};
use quarry_common::ids::ChunkId;
use quarry_common::map::hash_of;

pub(super) const FIELDS_MAX: usize = INODE.len();

/// A variable-length integer in a value. An index names a later field of the same record.
#[derive(Clone, Copy)]
pub(super) enum Field {
    Number,
    /// A number that is close to another.
    Near(usize),
    /// The time that belongs to a version.
    TimeOf(usize),
    /// A length, followed by that many bytes.
    Text,
}

#[rustfmt::skip]
const INODE: &[Field] = &[
    // 0: format, kind, mode, uid, gid, size, stored, links
    Number, Number, Number, Near(4), Number, Near(6), Number, Number,
    // 8: mtime, ctime, btime, device, target, flags, parent, name
    TimeOf(18), TimeOf(17), TimeOf(16), Number, Text, Number, Number, Text,
    // 16: created, modified_at, data_version, extents, entries, subdirectories, past, policy
    Near(30), Near(18), Near(30), Number, Number, Number, Number, Number,
    // 24: project, retain_until, trims, holes_at, orphaned_at, xattr_names_len, linked_at
    Number, Number, Number, Near(30), Number, Number, Number,
];

/// The start of a key.
#[derive(Clone, Copy)]
enum Key {
    /// Up to two big-endian numbers of 64 bits.
    Words(usize),
    /// A pool, the hash of a chunk id, and that id.
    Chunk,
}

#[derive(Clone, Copy)]
pub(super) struct Layout {
    key: Key,
    pub value: &'static [Field],
}

/// The fields of one record.
pub(super) struct Row {
    pub key: [u64; 2],
    pub fields: [u64; FIELDS_MAX],
    pub texts: Vec<u8>,
}

impl Layout {
    pub(super) fn of(family: Family) -> Layout {
        let (key, value): (Key, &[Field]) = match family {
            Family::Inodes => (Key::Words(1), INODE),
            Family::Dentries | Family::Usage => (Key::Words(1), &[Number; 4]),
            Family::Names => (Key::Words(2), &[Number; 2]),
            Family::Extents => (Key::Words(2), &[Number; 7]),
            Family::Xattrs => (Key::Words(1), &[Number, Text, Number]),
            Family::Atimes => (Key::Words(1), &[Number, Near(2), Number]),
            Family::Chunks => (Key::Chunk, &[Number, Number, Near(4), Number, Number]),
            Family::Doomed => (Key::Chunk, &[]),
            _ => (Key::Words(0), &[]),
        };
        Layout { key, value }
    }

    /// Fills `row`, and returns the rest of the key and of the value. `None` unless joining gives the same bytes.
    pub(super) fn split<'a>(
        self,
        mut key: &'a [u8],
        mut value: &'a [u8],
        row: &mut Row,
    ) -> Option<(&'a [u8], &'a [u8])> {
        match self.key {
            Key::Words(count) => {
                for word in &mut row.key[..count] {
                    *word = u64::from_be_bytes(take(&mut key)?);
                }
            }
            Key::Chunk => {
                let pool = take(&mut key)?;
                let hash = take::<8>(&mut key)?;
                let id = take(&mut key)?;
                row.key = [u16::from_be_bytes(pool).into(), u64::from_be_bytes(id)];
                if hash != chunk_hash(row.key[1]) {
                    return None;
                }
            }
        }
        row.texts.clear();
        for (field, number) in self.value.iter().zip(&mut row.fields) {
            *number = take_integer(&mut value)?;
            if matches!(field, Text) {
                row.texts
                    .extend_from_slice(value.split_off(..*number as usize)?);
            }
        }
        Some((key, value))
    }

    pub(super) fn join_key(self, row: &Row, out: &mut Vec<u8>) {
        match self.key {
            Key::Words(count) => {
                for word in &row.key[..count] {
                    out.extend_from_slice(&word.to_be_bytes());
                }
            }
            Key::Chunk => {
                out.extend_from_slice(&(row.key[0] as u16).to_be_bytes());
                out.extend_from_slice(&chunk_hash(row.key[1]));
                out.extend_from_slice(&row.key[1].to_be_bytes());
            }
        }
    }

    pub(super) fn join_value(self, row: &Row, mut texts: &[u8], out: &mut Vec<u8>) -> Option<()> {
        for (field, number) in self.value.iter().zip(&row.fields) {
            put_integer(*number, out);
            if matches!(field, Text) {
                out.extend_from_slice(texts.split_off(..*number as usize)?);
            }
        }
        Some(())
    }
}

fn chunk_hash(id: u64) -> [u8; 8] {
    hash_of(ChunkId(id)).reverse_bits().to_be_bytes()
}

#[inline]
fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

/// Reads an integer in bincode's encoding, if it has its shortest form.
#[inline]
fn take_integer(bytes: &mut &[u8]) -> Option<u64> {
    let (number, least) = match take(bytes)? {
        [small @ 0..=250] => return Some(small.into()),
        [251] => (u16::from_le_bytes(take(bytes)?).into(), 251),
        [252] => (u32::from_le_bytes(take(bytes)?).into(), 1 << 16),
        [253] => (u64::from_le_bytes(take(bytes)?), 1 << 32),
        _ => return None,
    };
    (number >= least).then_some(number)
}

#[inline]
fn put_integer(number: u64, out: &mut Vec<u8>) {
    let [a, b, c, d, e, f, g, h] = number.to_le_bytes();
    match number {
        0..=250 => out.push(a),
        251..=0xffff => out.extend_from_slice(&[251, a, b]),
        0x1_0000..=0xffff_ffff => out.extend_from_slice(&[252, a, b, c, d]),
        _ => out.extend_from_slice(&[253, a, b, c, d, e, f, g, h]),
    }
}
