//! Compresses consecutive records of one family by columns, for checkpoints.
//!
//! A general compressor cannot tell that a file's three times and four versions are nearly the same number, or that a
//! chunk's key contains the hash of its id. So `layout` splits each record into fields, and `columns` stores each field
//! as its difference from a prediction. A layout is only a hint: any bytes come back unchanged.

mod columns;
mod layout;
#[cfg(test)]
mod tests;

use crate::Family;
use bytes::Bytes;
use columns::{Bits, Numbers, Texts};
use layout::{FIELDS_MAX, Field, Layout, Row};
use quarry_common::{Code, Error, Result, codec};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;
use zstd::bulk::{Compressor, Decompressor};

const VERSION: u8 = 1;
const WHAT: &str = "a block of compressed records";

/// The limit on the bytes of a block's records, and on those of its columns. It bounds a reader's memory.
const LEN_MAX: usize = 64 << 20;

/// The columns leave little for a slower level to find.
const ZSTD_LEVEL: i32 = 1;

/// Records of one family in ascending order, in one buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    /// The family of the records.
    pub family: Family,
    bytes: Vec<u8>,
    /// The end of each record's key and value in `bytes`.
    ends: Vec<(usize, usize)>,
}

/// The stored form of a block.
#[derive(Serialize, Deserialize)]
struct Packed {
    family: Family,
    records: u32,
    /// XXH3-64 of all keys and values, so that a reader also verifies the compression.
    checksum: u64,
    bits: Bytes,
    /// The length and the zstd frame of each of [`Columns::streams`].
    streams: Vec<(u32, Bytes)>,
}

impl Block {
    /// An empty block.
    pub fn new(family: Family) -> Block {
        Block {
            family,
            bytes: Vec::new(),
            ends: Vec::new(),
        }
    }

    /// Appends a record.
    pub fn push(&mut self, key: &[u8], value: &[u8]) {
        self.bytes.extend_from_slice(key);
        let key_end = self.bytes.len();
        self.bytes.extend_from_slice(value);
        self.ends.push((key_end, self.bytes.len()));
    }

    /// The number of records.
    pub fn count(&self) -> u64 {
        self.ends.len() as u64
    }

    /// The keys and values.
    pub fn records(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut next = 0;
        self.ends.iter().map(move |&(key_end, end)| {
            let start = std::mem::replace(&mut next, end);
            (&self.bytes[start..key_end], &self.bytes[key_end..end])
        })
    }

    /// Compresses the block. Fails only for lack of memory.
    pub fn pack(&self) -> Result<Vec<u8>> {
        let mut columns = Columns::new(self.family);
        for (key, value) in self.records() {
            columns.write(key, value);
        }
        let failed = |error| Error::new(Code::Io, format!("cannot compress records: {error}"));
        let mut zstd = Compressor::new(ZSTD_LEVEL).map_err(failed)?;
        let mut streams = Vec::new();
        for stream in columns.streams() {
            let frame = if stream.is_empty() {
                Vec::new()
            } else {
                zstd.compress(stream).map_err(failed)?
            };
            streams.push((stream.len() as u32, frame.into()));
        }
        let packed = Packed {
            family: self.family,
            records: self.ends.len() as u32,
            checksum: xxh3_64(&self.bytes),
            bits: columns.bits.finish().into(),
            streams,
        };
        Ok(codec::encode_record(VERSION, &packed))
    }

    /// Reads the result of [`Block::pack`]. Fails with `Malformed` or `TooNew`.
    pub fn unpack(bytes: &[u8]) -> Result<Block> {
        let (packed, len) = codec::decode_record::<Packed>(WHAT, VERSION, bytes)?;
        let block = packed.expand().filter(|_| len == bytes.len());
        block.ok_or_else(|| Error::malformed(format!("cannot decode {WHAT}")))
    }
}

impl Packed {
    /// `None` for any damage, because its details have no use.
    fn expand(&self) -> Option<Block> {
        let mut columns = Columns::new(self.family);
        columns.bits = Bits::of(&self.bits);
        let mut zstd = Decompressor::new().ok()?;
        let mut left = LEN_MAX;
        for (stream, (len, frame)) in columns.streams().into_iter().zip(&self.streams) {
            left = left.checked_sub(*len as usize)?;
            if *len > 0 {
                *stream = zstd.decompress(frame, *len as usize).ok()?;
            }
        }
        let mut block = Block::new(self.family);
        for _ in 0..self.records {
            columns.read(&mut block)?;
            if block.bytes.len() + size_of_val(&block.ends[..]) > LEN_MAX {
                return None;
            }
        }
        (xxh3_64(&block.bytes) == self.checksum).then_some(block)
    }
}

/// The columns of a block that is being written or read.
struct Columns {
    layout: Layout,
    bits: Bits,
    /// 1 for a record that fits the layout. Any other is stored whole in `rests`.
    fits: Numbers,
    key: [Numbers; 2],
    /// One for each field of the value. For a text, it holds the length.
    fields: Vec<Numbers>,
    /// The texts of each record, joined.
    texts: Texts,
    /// The bytes of the key and of the value that follow their fields.
    rests: [Texts; 2],
    row: Row,
}

impl Columns {
    fn new(family: Family) -> Columns {
        let layout = Layout::of(family);
        Columns {
            layout,
            bits: Bits::default(),
            fits: Numbers::default(),
            key: Default::default(),
            fields: vec![Numbers::default(); layout.value.len()],
            texts: Texts::default(),
            rests: Default::default(),
            row: Row {
                key: [0; 2],
                fields: [0; FIELDS_MAX],
                texts: Vec::new(),
            },
        }
    }

    /// The bytes that zstd compresses, in their stored order.
    fn streams(&mut self) -> Vec<&mut Vec<u8>> {
        let mut all = vec![self.fits.stream()];
        all.extend(self.key.iter_mut().map(Numbers::stream));
        all.extend(self.fields.iter_mut().map(Numbers::stream));
        all.extend(self.texts.streams());
        all.extend(self.rests.iter_mut().flat_map(Texts::streams));
        all
    }

    fn write(&mut self, key: &[u8], value: &[u8]) {
        let (bits, row) = (&mut self.bits, &mut self.row);
        let rests = self.layout.split(key, value, row);
        self.fits.write(bits, rests.is_some().into(), 0);
        if rests.is_some() {
            for (column, number) in self.key.iter_mut().zip(row.key) {
                column.write(bits, number, 0);
            }
            for (at, column) in self.fields.iter_mut().enumerate().rev() {
                column.write(bits, row.fields[at], predict(self.layout.value[at], row));
            }
            self.texts.write(bits, &row.texts);
        }
        let (key, value) = rests.unwrap_or((key, value));
        self.rests[0].write(bits, key);
        self.rests[1].write(bits, value);
    }

    fn read(&mut self, block: &mut Block) -> Option<()> {
        let bits = &mut self.bits;
        let row = &mut self.row;
        let out = &mut block.bytes;
        let mut texts = None;
        if self.fits.read(bits, 0)? == 1 {
            for (column, number) in self.key.iter_mut().zip(&mut row.key) {
                *number = column.read(bits, 0)?;
            }
            for (at, column) in self.fields.iter_mut().enumerate().rev() {
                row.fields[at] = column.read(bits, predict(self.layout.value[at], row))?;
            }
            texts = Some(self.texts.read(bits)?);
            self.layout.join_key(row, out);
        }
        out.extend_from_slice(self.rests[0].read(bits)?);
        let key_end = out.len();
        if let Some(texts) = texts {
            self.layout.join_value(row, texts, out)?;
        }
        out.extend_from_slice(self.rests[1].read(bits)?);
        block.ends.push((key_end, out.len()));
        Some(())
    }
}

/// The likely value of a field, given the later fields of its record.
#[inline]
fn predict(field: Field, row: &Row) -> u64 {
    match field {
        Field::Number | Field::Text => 0,
        Field::Near(other) => row.fields[other],
        // Microseconds become nanoseconds, which are signed and therefore stored doubled.
        Field::TimeOf(version) => row.fields[version].wrapping_mul(2_000),
    }
}
