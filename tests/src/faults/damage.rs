//! Finds the stored replicas of files and damages them. It reads the formats by itself, so that it can also check a
//! repair without the code under test.

use anyhow::{Context, Result, bail, ensure};
use quarry_client::{Client, Place};
use quarry_common::checksum::Crc;
use quarry_common::ids::ChunkId;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The offset of the data in a chunk file.
const DATA_AT: u64 = 64 << 10;

/// The length of a record's head in a segment.
const HEAD_LEN: usize = 40;

/// Where a disk stores a chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    /// The replica's chunk file or segment.
    pub path: PathBuf,
    /// The part of that file which belongs to it.
    pub bytes: Range<u64>,
    /// The offset of its data in that file.
    pub data_at: u64,
}

/// The chunk of a file that consists of one.
pub async fn chunk_of(client: &Client, path: &str) -> Result<Option<ChunkId>> {
    Ok(match &client.locate(path.as_bytes()).await?[..] {
        [only] => match only.at {
            Place::Chunk { chunk, .. } => Some(chunk),
            Place::Inline | Place::Hole => None,
        },
        _ => None,
    })
}

/// The replicas in a data directory. Of several records of a chunk, the latest counts.
pub fn replicas(disk: &Path) -> Result<BTreeMap<ChunkId, Replica>> {
    let mut found = BTreeMap::new();
    for path in sorted(&disk.join("segments"))? {
        let Some(bytes) = unless_gone(fs::read(&path))? else {
            continue;
        };
        let mut at = 0;
        while let Some(head) = bytes[at.min(bytes.len())..].first_chunk::<HEAD_LEN>() {
            if head[..4] != *b"QSRc" || head[36..] != Crc::of(&head[..36]).0.to_le_bytes() {
                at = (at + 1).next_multiple_of(4096);
                continue;
            }
            let chunk = ChunkId(u64::from_le_bytes(head[16..24].try_into()?));
            let end = at + HEAD_LEN + u32::from_le_bytes(head[28..32].try_into()?) as usize;
            let replica = Replica {
                path: path.clone(),
                bytes: at as u64..end as u64,
                data_at: (at + HEAD_LEN) as u64,
            };
            found.insert(chunk, replica);
            at = end.next_multiple_of(8);
        }
    }
    for folder in sorted(&disk.join("chunks"))? {
        for path in sorted(&folder)? {
            let name = path
                .file_name()
                .and_then(|name| name.to_str()?.split_once('-'));
            let chunk = name.and_then(|(_, id)| u64::from_str_radix(id, 16).ok());
            if let (Some(chunk), Some(metadata)) = (chunk, unless_gone(path.metadata())?) {
                let replica = Replica {
                    path,
                    bytes: 0..metadata.len(),
                    data_at: DATA_AT,
                };
                found.insert(ChunkId(chunk), replica);
            }
        }
    }
    Ok(found)
}

impl Replica {
    /// Whether it is a record of a segment.
    pub fn is_record(&self) -> bool {
        self.bytes.start > 0
    }

    /// All of its bytes, with header and footer. `None` if its file is gone or too short.
    pub fn stored(&self) -> Result<Option<Vec<u8>>> {
        let Some(file) = unless_gone(File::open(&self.path))? else {
            return Ok(None);
        };
        let mut bytes = vec![0; (self.bytes.end - self.bytes.start) as usize];
        match file.read_exact_at(&mut bytes, self.bytes.start) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            read => Ok(read.map(|()| Some(bytes))?),
        }
    }

    /// Fails unless it has this data, was written without a flush, and is intact everywhere else.
    pub fn expect(&self, chunk: ChunkId, data: &[u8]) -> Result<()> {
        let stored = self
            .stored()?
            .with_context(|| format!("{self:?} is gone or short"))?;
        let (front, rest) =
            stored.split_at(stored.len().min((self.data_at - self.bytes.start) as usize));
        ensure!(rest.starts_with(data), "{self:?} has wrong data");
        if !self.is_record() {
            let id = quarry_common::codec::encode(&chunk);
            let (padding, footer) =
                rest[data.len()..].split_at(data.len().next_multiple_of(4096) - data.len());
            let (footer, trailer) = footer.split_last_chunk::<16>().context("no trailer")?;
            ensure!(is_frame(front, b"QCHd", &id), "{self:?} has a bad header");
            ensure!(is_zero(padding), "{self:?} has bad padding");
            ensure!(is_frame(footer, b"QCFt", &id), "{self:?} has a bad footer");
            let crc = Crc::of(&trailer[..12]).0.to_le_bytes();
            ensure!(trailer[12..] == crc, "{self:?} has a bad trailer");
        }
        Ok(())
    }
}

/// Whether `bytes` are a record with this magic number that names the chunk, followed by zeros.
fn is_frame(bytes: &[u8], magic: &[u8; 4], id: &[u8]) -> bool {
    let Some(head) = bytes.first_chunk::<12>() else {
        return false;
    };
    let len = 12 + u32::from_le_bytes([head[8], head[9], head[10], head[11]]) as usize;
    bytes.split_at_checked(len).is_some_and(|(record, rest)| {
        record.starts_with(magic)
            && record.windows(id.len()).any(|window| window == id)
            && rest.starts_with(&Crc::of(record).0.to_le_bytes())
            && is_zero(&rest[4..])
    })
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// A change to a stored file.
#[derive(Clone, Debug)]
pub enum Damage {
    /// Flips a bit of the byte at this offset.
    Flip(u64, u8),
    /// Overwrites a range with zeros.
    Zero(Range<u64>),
    /// Cuts the file to this length.
    Truncate(u64),
    /// Deletes the file.
    Delete,
    /// Exchanges its name with that of another file.
    Swap(PathBuf),
}

impl Damage {
    /// The name of its kind.
    pub fn kind(&self) -> &'static str {
        match self {
            Damage::Flip(..) => "flipped bit",
            Damage::Zero(_) => "zeroed range",
            Damage::Truncate(_) => "truncation",
            Damage::Delete => "deletion",
            Damage::Swap(_) => "swap",
        }
    }

    /// Damages the file of a replica. Returns whether the replica's bytes have changed.
    pub fn apply(&self, replica: &Replica) -> Result<bool> {
        let path = &replica.path;
        let Some(before) = replica.stored()? else {
            bail!("{replica:?} is gone or short before its damage");
        };
        let file = File::options().read(true).write(true).open(path)?;
        match self {
            Damage::Flip(at, bit) => {
                let mut byte = [0];
                file.read_exact_at(&mut byte, *at)?;
                file.write_all_at(&[byte[0] ^ (1 << bit)], *at)?;
            }
            Damage::Zero(range) => {
                file.write_all_at(&vec![0; (range.end - range.start) as usize], range.start)?;
            }
            Damage::Truncate(len) => file.set_len(*len)?,
            Damage::Delete => fs::remove_file(path)?,
            Damage::Swap(other) => {
                // The two may be on different file systems.
                let swapped = [(path, fs::read(other)?), (other, fs::read(path)?)];
                for (path, bytes) in swapped {
                    let new = path.with_extension("swapped");
                    fs::write(&new, bytes)?;
                    fs::rename(new, path)?;
                }
            }
        }
        Ok(replica.stored()? != Some(before))
    }
}

fn sorted(dir: &Path) -> Result<Vec<PathBuf>> {
    let paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
    let mut paths = paths.collect::<Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

/// The servers are running, and may remove a file at any time.
fn unless_gone<T>(found: io::Result<T>) -> io::Result<Option<T>> {
    match found {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}
