//! The format of a checkpoint file: all records of the state, independent of how RocksDB stores them.
//!
//! The file begins with `QCkp` and the version byte. Frames follow: one header, any number of blocks, and an end. The
//! blocks of shard 0 come first, and a frame announces each further shard.
//!
//! | Bytes of a frame | Field |
//! | --- | --- |
//! | 0..4 | Length of the payload, little-endian |
//! | 4..12 | XXH3-64 of the payload, little-endian. The seed is the checksum of the previous frame, or 0. |
//! | 12.. | Payload: an encoded `Frame` |
//!
//! The chained checksums detect frames that are damaged, missing, repeated or out of order.

use super::failed;
use bytes::Bytes;
use quarry_common::ids::{ClusterId, Epoch, ServerId, ShardId, Version};
use quarry_common::limits::{MESSAGE_LEN_MAX, SHARDS_MAX};
use quarry_common::time::Nanos;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::recovery::Incarnation;
use quarry_common::{Code, Error, Result, codec};
use quarry_metaserver_store::Family;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::xxh3_64_with_seed;

const MAGIC: [u8; 4] = *b"QCkp";
const VERSION: u8 = 1;

/// Describes a copy of the state, with the settings and the CA that a restore needs.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The cluster.
    pub cluster: ClusterId,
    /// The feature level of the state.
    pub level: FeatureLevel,
    /// The time of the state.
    pub taken_at: Nanos,
    /// The version of its last command.
    pub version: Version,
    /// The epoch of its map.
    pub epoch: Epoch,
    /// Its incarnation, if it has been restored before.
    pub incarnation: Option<Incarnation>,
    /// The metaserver that it comes from.
    pub server: ServerId,
    /// Its metaservers.
    pub metaservers: BTreeMap<ServerId, String>,
    /// The keys of the configuration that all metaservers share.
    pub settings: Vec<(String, u64)>,
    /// The certificate and the private key of the cluster's CA, in PEM.
    pub authority: String,
    /// The number of shards.
    pub shards: u32,
}

impl std::fmt::Debug for Header {
    /// Omits the private key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Header")
            .field("cluster", &self.cluster)
            .field("taken_at", &self.taken_at)
            .finish_non_exhaustive()
    }
}

/// The payload of a frame.
#[derive(Serialize, Deserialize)]
pub(crate) enum Frame {
    Header(Box<Header>),
    /// Keys and values of the family with this name, in ascending order.
    Block(String, Vec<(Bytes, Bytes)>),
    /// The number of records in all blocks.
    End(u64),
    /// The following blocks belong to this shard.
    Shard(ShardId),
}

/// A checkpoint that has been read in full.
#[derive(Clone, Debug)]
pub struct Summary {
    /// The file.
    pub path: PathBuf,
    /// Its header.
    pub header: Header,
    /// The number of its records.
    pub records: u64,
    /// Its size.
    pub bytes: u64,
}

/// Writes frames.
pub(super) struct Writer {
    pub(super) file: File,
    checksum: u64,
}

impl Writer {
    pub(super) fn new(mut file: File) -> io::Result<Writer> {
        file.write_all(&[&MAGIC[..], &[VERSION]].concat())?;
        Ok(Writer { file, checksum: 0 })
    }

    pub(super) fn append(&mut self, payload: &[u8]) -> io::Result<()> {
        self.checksum = xxh3_64_with_seed(payload, self.checksum);
        let len = u32::try_from(payload.len()).map_err(io::Error::other)?;
        self.file
            .write_all(&[&len.to_le_bytes()[..], &self.checksum.to_le_bytes()].concat())?;
        self.file.write_all(payload)
    }
}

/// Reads and verifies a checkpoint.
pub(super) struct Reader {
    path: PathBuf,
    file: BufReader<File>,
    offset: u64,
    checksum: u64,
}

impl Reader {
    /// Opens a checkpoint and reads its header.
    pub(super) fn open(path: &Path) -> Result<(Reader, Header)> {
        let file = File::open(path).map_err(|error| failed("read", path, error))?;
        let mut reader = Reader {
            path: path.to_owned(),
            file: BufReader::new(file),
            offset: 0,
            checksum: 0,
        };
        let [magic @ .., version] = reader.array::<5>()?;
        if magic != MAGIC {
            let text = format!(
                "{} is not a checkpoint: name a file that 'quarry metaserver checkpoint' wrote",
                path.display()
            );
            return Err(Error::new(Code::Invalid, text));
        }
        if version != VERSION {
            let text = format!(
                "{} has format {version}, but this program supports {VERSION}: it is damaged, or needs a newer quarry",
                path.display()
            );
            return Err(Error::new(Code::TooNew, text));
        }
        match reader.frame()? {
            Frame::Header(header) if (1..=SHARDS_MAX).contains(&header.shards) => {
                Ok((reader, *header))
            }
            _ => Err(reader.damaged("it has no valid header")),
        }
    }

    /// Passes every block to `visit`. The checkpoint is known to be complete only when this returns.
    pub(super) fn read_all(
        path: &Path,
        mut visit: impl FnMut(ShardId, Family, Vec<(Bytes, Bytes)>) -> Result<()>,
    ) -> Result<Summary> {
        let (mut reader, header) = Reader::open(path)?;
        let (mut shard, mut records) = (ShardId::FIRST, 0);
        loop {
            match reader.frame()? {
                Frame::Block(name, block) => {
                    records += block.len() as u64;
                    visit(shard, family(&name)?, block)?;
                }
                Frame::Shard(next) if next.0 == shard.0 + 1 && next.0 < header.shards => {
                    shard = next
                }
                Frame::End(count) if count == records && shard.0 + 1 == header.shards => break,
                Frame::End(_) | Frame::Header(_) | Frame::Shard(_) => {
                    return Err(reader.damaged("records are missing"));
                }
            }
        }
        if reader
            .file
            .read(&mut [0])
            .map_err(|error| failed("read", path, error))?
            > 0
        {
            return Err(reader.damaged("other data follows its end"));
        }
        Ok(Summary {
            path: reader.path,
            header,
            records,
            bytes: reader.offset,
        })
    }

    fn frame(&mut self) -> Result<Frame> {
        let len = u32::from_le_bytes(self.array()?) as usize;
        let checksum = u64::from_le_bytes(self.array()?);
        if len > 4 * MESSAGE_LEN_MAX {
            return Err(self.damaged("invalid length"));
        }
        let mut payload = vec![0; len];
        self.fill(&mut payload)?;
        if xxh3_64_with_seed(&payload, self.checksum) != checksum {
            return Err(self.damaged("checksum mismatch"));
        }
        self.checksum = checksum;
        codec::decode("a frame of a checkpoint", &payload)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let mut bytes = [0; N];
        self.fill(&mut bytes).map(|()| bytes)
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<()> {
        self.file
            .read_exact(bytes)
            .map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => self.damaged("it is incomplete"),
                _ => failed("read", &self.path, error),
            })?;
        self.offset += bytes.len() as u64;
        Ok(())
    }

    fn damaged(&self, what: &str) -> Error {
        let text = format!(
            "the checkpoint {} is damaged ({what}, near byte {}): use another copy of it, or an older checkpoint",
            self.path.display(),
            self.offset
        );
        Error::new(Code::ChecksumMismatch, text)
    }
}

pub(super) fn family(name: &str) -> Result<Family> {
    let known = Family::ALL.iter().find(|family| family.name() == name);
    let unknown =
        || format!("the checkpoint has records of the unknown kind '{name}': use a newer quarry");
    known
        .copied()
        .ok_or_else(|| Error::new(Code::TooNew, unknown()))
}
