//! The read path: any member or holder serves its copy, with the stored checksums.
//!
//! In an erasure pool, a request that names a fragment is served like a replica. Any other gets the original chunk.

pub(crate) mod batch;
mod coded;
pub mod files;
mod sendfile;
mod sink;
pub mod stream;
pub mod tcp;
mod tickets;

use self::coded::CodedRead;
use crate::disk::{ChunkData, ChunkInfo, ChunkState, Disk};
use crate::fragment::{self, GroupSource};
use crate::node::caller::Caller;
use crate::node::{Node, unix_seconds};
use quarry_common::erasure::FragmentIndex;
use quarry_common::ids::{ChunkId, DiskId, PoolId, ServerId};
use quarry_common::map::{ClusterMap, MemberState};
use quarry_common::token::{Access, Capability, CertificateHash};
use quarry_common::wire::data::fragment::{FragmentRequest, FragmentTarget};
use quarry_common::wire::data::{
    DataReply, ReadChunk, ReplicaInfo, ReplicaState, SMALL_READ_LEN_MAX,
};
use quarry_common::{Code, Error, Result};

/// A disk's role in a chunk's placement group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Relation {
    /// A complete member, which must have every chunk.
    Complete,
    /// A backfilling member or a holder. It has some of the chunks, and a chunk's id does not show whether it is one.
    Partial,
    /// Neither a member nor a holder. It may still have chunks that await cleanup.
    None,
    /// The local map does not contain the group.
    Unknown,
}

/// A disk's role for a chunk, or for one fragment of it. Only the member at a fragment's position must have it.
fn relation(
    map: &ClusterMap,
    (pool, chunk): (PoolId, ChunkId),
    fragment: Option<FragmentIndex>,
    disk: DiskId,
) -> Relation {
    let Ok((_, row)) = map.locate(pool, chunk) else {
        return Relation::Unknown;
    };
    let member = row
        .members
        .iter()
        .enumerate()
        .find_map(|(position, member)| {
            let member = member.filter(|member| member.disk == disk)?;
            let is_in_place = fragment.is_none_or(|index| index.position() == position);
            Some((member.state, is_in_place))
        });
    match member {
        Some((MemberState::Complete, true)) => Relation::Complete,
        Some(_) => Relation::Partial,
        None if row.holders.iter().any(|holder| holder.disk == disk) => Relation::Partial,
        None => Relation::None,
    }
}

/// Whether a dataserver that reads for repair has a member or a holder of the chunk's group.
///
/// # Errors
/// `NotMember`; those of [`ClusterMap::locate`].
fn check_place(map: &ClusterMap, pool: PoolId, chunk: ChunkId, server: ServerId) -> Result<()> {
    let (_, row) = map.locate(pool, chunk)?;
    let has = |disk: DiskId| map.disk(disk).is_ok_and(|(disk, _)| disk.server == server);
    if row.sources().into_iter().any(has) {
        return Ok(());
    }
    Err(Error::new(
        Code::NotMember,
        format!(
            "dataserver {server} has no member or holder of the placement group of chunk {chunk} in the map of epoch {}",
            map.epoch
        ),
    ))
}

/// A chunk or a fragment that may be read.
struct Readable<'a> {
    node: &'a Node,
    disk: Disk,
    /// The pool number under which the disk stores it.
    pool: PoolId,
    chunk: ChunkId,
    /// Set if the original bytes of an erasure-coded chunk are wanted, which no single disk has.
    coded: Option<Box<CodedRead<'a>>>,
    relation: Relation,
    /// Whether another dataserver copies it.
    is_repair: bool,
}

impl Readable<'_> {
    /// Authorizes a read, and checks that the disk serves the chunk's group. A dataserver with a member or holder of
    /// the group needs no capability. It may read from any disk, because a former member may have the last replica.
    ///
    /// # Errors
    /// `BadCapability`; `NotMember` if the disk belongs to another dataserver, if a client asks a disk that is neither
    /// member nor holder, or if the calling dataserver is not authorized; `Malformed` for a fragment that the pool does
    /// not have.
    fn admit<'a>(
        node: &'a Node,
        caller: Caller,
        disk: DiskId,
        (pool, chunk): (PoolId, ChunkId),
        fragment: Option<FragmentIndex>,
        capability: &Capability,
    ) -> Result<Readable<'a>> {
        let map = node.membership.map();
        let key = |number| node.membership.capability_key(number);
        let check = |client: &CertificateHash| {
            capability.check(key, client, Access::Read, pool, chunk, unix_seconds())
        };
        match caller {
            // A dataserver outside the group gets a capability from the leader for merging or conversion.
            Caller::Dataserver(hash, server) => {
                check_place(&map, pool, chunk, server)
                    .or_else(|refused| check(&hash).map_err(|_| refused))?;
            }
            Caller::Client(client) | Caller::Metaserver(client) => check(&client)?,
        }
        let found = node.disks.find(disk)?;
        let relation = relation(&map, (pool, chunk), fragment, disk);
        let is_repair = matches!(caller, Caller::Dataserver(..));
        if relation == Relation::None && !is_repair {
            return Err(Error::new(
                Code::NotMember,
                format!(
                    "disk {disk} is neither a member nor a holder of the placement group of chunk {chunk} in the map of epoch {}",
                    map.epoch
                ),
            ));
        }
        let pools = &map.topology.pools;
        let is_coded = pools
            .get(&pool)
            .is_some_and(|pool| pool.redundancy.scheme().is_some());
        let (pool, coded) = match fragment {
            Some(index) => (fragment::name_of(&map, (pool, chunk), index)?.pool, None),
            None if is_coded => {
                let source = GroupSource::new(node, map, pool, chunk)?;
                (pool, Some(Box::new(CodedRead::new(source))))
            }
            None => (pool, None),
        };
        Ok(Readable {
            node,
            disk: found,
            pool,
            chunk,
            coded,
            relation,
            is_repair,
        })
    }

    /// Reads the whole blocks that cover a range.
    ///
    /// # Errors
    /// Those of [`Readable::read_stored`] or [`CodedRead::read`].
    async fn read(&self, offset: u32, len: u32) -> Result<ChunkData> {
        if !self.is_repair {
            self.node.pace.note_client();
        }
        let Some(coded) = &self.coded else {
            return self.read_stored(offset, len).await;
        };
        let pool = self.pool;
        let chunk = self.chunk;
        let context = |error: Error| error.context(format_args!("chunk {chunk} of pool {pool}"));
        let data = coded.read(offset, len).await.map_err(context)?;
        self.count(data.data.len());
        Ok(data)
    }

    /// Reads whole blocks from this disk. A quarantined replica is served too, since it may be the last one. That is
    /// safe because the reader verifies each block's CRC.
    ///
    /// # Errors
    /// `NotYet` if a backfilling member or a holder lacks the chunk; `Overloaded` if the disk hangs; otherwise those of
    /// the disk.
    async fn read_stored(&self, offset: u32, len: u32) -> Result<ChunkData> {
        let pool = self.pool;
        let chunk = self.chunk;
        let read = move |disk: &Disk| disk.read(pool, chunk, offset, len);
        let error = match self.node.turns.take(&self.disk, read).await {
            Ok(data) => {
                self.count(data.data.len());
                return Ok(data);
            }
            Err(error) => error,
        };
        Err(match error.code {
            Code::ChunkMissing => self.lacking(offset + len, error.text),
            // Queue the replica for verification and repair, and try to serve it from quarantine.
            Code::ChecksumMismatch => {
                self.suspect(offset + len);
                let read = move |disk: &Disk| disk.read_quarantined(pool, chunk, offset, len);
                let left = self.node.turns.take(&self.disk, read).await;
                return left.map_err(|_| error);
            }
            _ => error,
        })
    }

    /// Counts data that was read for a client.
    fn count(&self, len: usize) {
        if !self.is_repair {
            self.node.metrics.read_bytes.add(len as u64);
        }
    }

    /// The error for a replica that lacks its bytes up to `end`. If it should have them, it is queued for repair.
    fn lacking(&self, end: u32, text: String) -> Error {
        match self.relation {
            Relation::Complete => {
                self.suspect(end);
                Error::new(Code::ChunkMissing, text)
            }
            Relation::Partial | Relation::None | Relation::Unknown => {
                Error::new(Code::NotYet, text).context("not replicated here yet")
            }
        }
    }

    /// Queues the replica for verification, because its bytes up to `end` should be readable here but are not.
    fn suspect(&self, end: u32) {
        // A coded read reports the fragments that fail it, and the whole chunk is on no disk.
        if self.coded.is_some() {
            return;
        }
        let disk = self.disk.identity().disk;
        let suspects = &self.node.suspects;
        suspects.put_wanted(disk, self.pool, self.chunk, end);
    }

    /// The length, CRC and state of the chunk or fragment.
    async fn stat(&self) -> Result<DataReply> {
        if let Some(coded) = &self.coded {
            return coded.stat().await.map(DataReply::Chunk);
        }
        let pool = self.pool;
        let chunk = self.chunk;
        let stat = move |disk: &Disk| disk.stat(pool, chunk);
        let found = self.node.turns.take(&self.disk, stat).await?;
        Ok(DataReply::Chunk(found.map(replica_info)))
    }
}

/// Reads whole blocks of a fragment for this dataserver itself, with the errors that a peer would get.
pub(crate) async fn own_fragment(
    node: &Node,
    map: &ClusterMap,
    disk: &Disk,
    target: &FragmentTarget,
    offset: u32,
    len: u32,
) -> Result<ChunkData> {
    let name = (target.pool, target.chunk);
    let readable = Readable {
        node,
        disk: disk.clone(),
        pool: fragment::name_of(map, name, target.index)?.pool,
        chunk: target.chunk,
        coded: None,
        relation: relation(map, name, Some(target.index), target.disk),
        is_repair: true,
    };
    let _busy = node.budgets.transfer(target.disk, len);
    readable.read_stored(offset, len).await
}

/// Answers a [`quarry_common::wire::data::DataRequest::Fragment`].
pub(crate) async fn answer_fragment(
    node: &Node,
    caller: Caller,
    request: FragmentRequest,
) -> Result<DataReply> {
    let admit = |target: FragmentTarget| {
        let name = (target.pool, target.chunk);
        let index = Some(target.index);
        Readable::admit(node, caller, target.disk, name, index, &target.capability)
    };
    match request {
        FragmentRequest::Read(wanted, index) => read_small(node, caller, wanted, Some(index)).await,
        FragmentRequest::Stat(target) => admit(target)?.stat().await,
        FragmentRequest::Verify(target) => {
            admit(target)?.suspect(0);
            Ok(DataReply::Pong)
        }
    }
}

/// Answers a [`quarry_common::wire::data::DataRequest::Read`].
///
/// # Errors
/// `Malformed` for a length of 0 or more than [`SMALL_READ_LEN_MAX`]; `BadCapability`, `NotMember`, `NotYet`,
/// `ChunkMissing`, `ChecksumMismatch`.
pub async fn small(node: &Node, caller: Caller, wanted: ReadChunk) -> Result<DataReply> {
    read_small(node, caller, wanted, None).await
}

async fn read_small(
    node: &Node,
    caller: Caller,
    wanted: ReadChunk,
    fragment: Option<FragmentIndex>,
) -> Result<DataReply> {
    if wanted.len == 0 || wanted.len > SMALL_READ_LEN_MAX {
        return Err(Error::malformed(format!(
            "invalid read length {}: expected 1 to {SMALL_READ_LEN_MAX} bytes",
            wanted.len
        )));
    }
    let name = (wanted.pool, wanted.chunk);
    let readable = Readable::admit(
        node,
        caller,
        wanted.disk,
        name,
        fragment,
        &wanted.capability,
    )?;
    let _busy = node.budgets.read(caller, wanted.disk, wanted.len);
    let found = readable.read(wanted.offset, wanted.len).await?;
    Ok(DataReply::Data {
        start: found.offset,
        chunk_len: found.chunk_len,
        crcs: found.crcs,
        data: found.data,
    })
}

/// Answers a [`quarry_common::wire::data::DataRequest::Stat`].
///
/// # Errors
/// `BadCapability`, `NotMember`.
pub async fn stat(
    node: &Node,
    caller: Caller,
    disk: DiskId,
    name: (PoolId, ChunkId),
    capability: &Capability,
) -> Result<DataReply> {
    let readable = Readable::admit(node, caller, disk, name, None, capability)?;
    readable.stat().await
}

/// Answers a [`quarry_common::wire::data::DataRequest::Verify`] by queuing the replica for verification.
///
/// # Errors
/// `BadCapability`, `NotMember`.
pub fn verify(
    node: &Node,
    caller: Caller,
    disk: DiskId,
    name: (PoolId, ChunkId),
    capability: &Capability,
) -> Result<DataReply> {
    Readable::admit(node, caller, disk, name, None, capability)?.suspect(0);
    Ok(DataReply::Pong)
}

/// Converts a disk's record of a chunk to the wire type.
pub fn replica_info(info: ChunkInfo) -> ReplicaInfo {
    ReplicaInfo {
        len: info.len,
        crc: info.crc,
        state: match info.state {
            ChunkState::Open => ReplicaState::Open,
            ChunkState::Sealed => ReplicaState::Sealed,
            ChunkState::SetAside => ReplicaState::SetAside,
        },
    }
}
