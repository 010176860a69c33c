//! The format of a checkpoint file: all records of the state, independent of how RocksDB stores them.
//!
//! It is a file of [`frames`]: one header, any number of blocks, and an end. From feature level 4 on, each frame has
//! compressed blocks of several shards. Before, the blocks of shard 0 come first, and a frame announces each further shard.

use super::archive::Anchor;
use super::encryption::Keyring;
use super::frames::{self, FrameReader, Kind};
use bytes::Bytes;
use quarry_common::ids::{ClusterId, Epoch, ServerId, ShardId, Version};
use quarry_common::limits::SHARDS_MAX;
use quarry_common::time::Nanos;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::recovery::Incarnation;
use quarry_common::{Code, Error, Result, codec};
use quarry_metaserver_store::{Block, Family, in_parallel};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

pub(super) const CHECKPOINT: Kind = Kind {
    magic: *b"QCkp",
    noun: "checkpoint",
    remedy: "use another copy of it, or an older checkpoint",
};

/// The family of a [`Frame::Block`] whose keys are shards and whose values are compressed [`Block`]s. Unlike a new kind
/// of frame, an unknown family makes an older release ask for a newer one.
pub(super) const COMPRESSED: &str = "compressed";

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
    /// The cluster's incarnation, if it has been restored before.
    pub incarnation: Option<Incarnation>,
    /// The metaserver that it comes from.
    pub server: ServerId,
    /// The cluster's metaservers and their addresses.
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
    /// The checkpoint's header.
    pub header: Header,
    /// The number of its records.
    pub records: u64,
    /// The checkpoint's size in bytes.
    pub bytes: u64,
}

/// The part of the header that is never encrypted, so that the leader can delete old checkpoints.
#[derive(Serialize, Deserialize)]
pub(crate) struct Label {
    pub cluster: ClusterId,
    pub epoch: Epoch,
    pub taken_at: Nanos,
    /// Where the archive continues the checkpoint.
    pub(super) log: Option<Anchor>,
}

impl Label {
    pub(super) fn of(header: &Header) -> Label {
        Label {
            cluster: header.cluster,
            epoch: header.epoch,
            taken_at: header.taken_at,
            log: Anchor::of(header),
        }
    }
}

/// Reads the label of a checkpoint, which needs no password.
pub(crate) fn label(path: &Path) -> Result<Label> {
    match frames::label(path, &CHECKPOINT)? {
        Some(bytes) => codec::decode("the label of a checkpoint", &bytes),
        None => Ok(Label::of(&Reader::open(path, &Keyring::default())?.1)),
    }
}

/// Reads and verifies a checkpoint.
pub(super) struct Reader(FrameReader);

impl Reader {
    /// Opens a checkpoint and reads its header.
    pub(super) fn open(path: &Path, keys: &Keyring) -> Result<(Reader, Header)> {
        let mut reader = Reader(FrameReader::open(path, &CHECKPOINT, keys)?);
        match reader.frame()? {
            Frame::Header(header) if (1..=SHARDS_MAX).contains(&header.shards) => {
                Ok((reader, *header))
            }
            _ => Err(reader.0.damaged("it has no valid header")),
        }
    }

    /// Passes every block to `visit`, those of different shards concurrently. The checkpoint is known to be complete
    /// only when this returns.
    pub(super) fn read_all(
        path: &Path,
        keys: &Keyring,
        visit: impl Fn(ShardId, &Block) -> Result<()> + Sync,
    ) -> Result<Summary> {
        let (mut reader, header) = Reader::open(path, keys)?;
        let mut shard = ShardId::FIRST;
        let mut records = 0;
        loop {
            match reader.frame()? {
                Frame::Block(name, parts) if name == COMPRESSED => {
                    records += reader.visit_compressed(&parts, header.shards, &visit)?;
                    // No further shard will be announced.
                    shard = ShardId(header.shards - 1);
                }
                Frame::Block(name, pairs) => {
                    let mut block = Block::new(family(&name)?);
                    pairs.iter().for_each(|(key, value)| block.push(key, value));
                    records += block.count();
                    visit(shard, &block)?;
                }
                Frame::Shard(next) if next.0 == shard.0 + 1 && next.0 < header.shards => {
                    shard = next
                }
                Frame::End(count) if count == records && shard.0 + 1 == header.shards => break,
                Frame::End(_) | Frame::Header(_) | Frame::Shard(_) => {
                    return Err(reader.0.damaged("records are missing"));
                }
            }
        }
        if !reader.0.is_at_end()? {
            return Err(reader.0.damaged("other data follows its end"));
        }
        Ok(Summary {
            path: path.to_owned(),
            header,
            records,
            bytes: reader.0.offset(),
        })
    }

    /// Decompresses and visits the blocks of one frame, and returns the number of their records.
    fn visit_compressed(
        &self,
        parts: &[(Bytes, Bytes)],
        count: u32,
        visit: &(dyn Fn(ShardId, &Block) -> Result<()> + Sync),
    ) -> Result<u64> {
        let mut blocks = BTreeMap::new();
        for (shard, compressed) in parts {
            let shard: ShardId = codec::decode("a shard of a checkpoint", shard)?;
            if shard.0 >= count || blocks.insert(shard, compressed).is_some() {
                return Err(self.0.damaged("a block has the wrong shard"));
            }
        }
        let counts = in_parallel(blocks, |(shard, compressed)| {
            let block = Block::unpack(compressed).map_err(|error| match error.code {
                Code::TooNew => error,
                _ => self.0.damaged(&error.text),
            })?;
            visit(shard, &block).map(|()| block.count())
        })?;
        Ok(counts.iter().sum())
    }

    fn frame(&mut self) -> Result<Frame> {
        let payload = self
            .0
            .next_frame()?
            .ok_or_else(|| self.0.damaged("it is incomplete"))?;
        codec::decode("a frame of a checkpoint", &payload)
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
