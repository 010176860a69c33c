//! Locates the data of a file: its extents, and the state of each replica.

use crate::client::Client;
use crate::client::namespace::shown;
use crate::data::peer_of;
use crate::file::extents::Window;
use quarry_common::erasure::FragmentIndex;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{ChunkId, DiskId, Epoch, PgId, PoolId, ServerId};
use quarry_common::map::backfill::fragment_disks;
use quarry_common::map::{ClusterMap, MemberState};
use quarry_common::task::BoxFuture;
use quarry_common::token::Capability;
use quarry_common::wire::data::fragment::{FragmentRequest, FragmentTarget};
use quarry_common::wire::data::{DataReply, DataRequest, ReplicaInfo};
use quarry_common::wire::meta::{Extent, ExtentSource, FileKind};
use std::time::Duration;
use tokio::task::JoinSet;

/// A dataserver that does not reply within this time is reported as unresponsive.
const STAT_TIMEOUT: Duration = Duration::from_secs(3);

/// A range of a file and its location, as returned by [`Client::locate`].
#[derive(Clone, Debug)]
pub struct Located {
    /// Offset of the range in the file.
    pub offset: u64,
    /// Length of the range in bytes.
    pub len: u64,
    /// Where the range is stored.
    pub at: Place,
}

/// Where a range of a file is stored.
#[derive(Clone, Debug)]
pub enum Place {
    /// The data is stored inline in the metadata.
    Inline,
    /// The range is a hole: it reads as zeros and takes no space.
    Hole,
    /// The data is stored in a chunk.
    Chunk {
        /// The pool that contains the chunk.
        pool: PoolId,
        /// The chunk's ID.
        chunk: ChunkId,
        /// Offset of the range in the chunk.
        chunk_offset: u32,
        /// The committed length of the chunk.
        chunk_len: u32,
        /// The chunk's placement group.
        pg: PgId,
        /// The epoch of the placement group's membership.
        pg_epoch: Epoch,
        /// The disks that hold a replica or are supposed to. In an erasure pool they hold fragments, and are ordered by
        /// fragment index: each member, followed by the holder from which it is copying, if any.
        replicas: Vec<ReplicaAt>,
    },
}

/// The location of one replica, and its state as reported by the disk.
#[derive(Clone, Debug)]
pub struct ReplicaAt {
    /// The disk that holds the replica.
    pub disk: DiskId,
    /// The dataserver that owns the disk.
    pub server: ServerId,
    /// The dataserver's address, as `host:port`.
    pub address: String,
    /// The dataserver's failure domain.
    pub host: String,
    /// The disk's role in the placement group: `complete`, `filling` (being backfilled) or `holder` (not a member, but
    /// may still hold chunks).
    pub role: &'static str,
    /// The disk's record of the chunk, `None` if it has none, or the error of the query.
    pub info: Result<Option<ReplicaInfo>>,
}

impl Client {
    /// Returns the ranges of the file at `path` in order, including holes, and queries the disks for the state of each
    /// replica.
    ///
    /// # Errors
    /// `NotFound`, `IsDirectory`, `AccessDenied`. An unresponsive disk is reported in [`ReplicaAt::info`] and does not
    /// fail the call.
    pub async fn locate(&self, path: &[u8]) -> Result<Vec<Located>> {
        self.locate_boxed(path).await
    }

    #[inline(never)]
    fn locate_boxed<'a>(&'a self, path: &'a [u8]) -> BoxFuture<'a, Result<Vec<Located>>> {
        Box::pin(async move {
            let attr = self.stat(path).await?;
            if attr.kind != FileKind::File {
                let text = format!("{}: not a regular file", shown(path));
                return Err(Error::new(Code::Invalid, text));
            }
            let mut map = self.refresh_map().await?;
            let mut found = Vec::new();
            let mut at = 0;
            while at < attr.size {
                let window = Window::fetch_to(&self.context, attr.inode, at, attr.size).await?;
                for extent in window.extents() {
                    let from = extent.offset.0.max(at);
                    let to = extent.offset.0.saturating_add(extent.len).min(window.size);
                    if to <= from {
                        continue;
                    }
                    push_hole(&mut found, at, from);
                    // Conversion may have moved the chunk to a pool that is newer than the map.
                    if let ExtentSource::Chunk { pool, chunk, .. } = extent.source
                        && map.locate(pool, chunk).is_err()
                    {
                        map = self.refresh_map().await?;
                    }
                    let place = self.place(&map, extent, from).await?;
                    found.push(Located {
                        offset: from,
                        len: to - from,
                        at: place,
                    });
                    at = to;
                }
                let end = window.end();
                push_hole(&mut found, at, end);
                if end <= at && end >= window.size.min(attr.size) {
                    break;
                }
                at = end.max(at);
            }
            Ok(found)
        })
    }

    async fn place(&self, map: &ClusterMap, extent: &Extent, from: u64) -> Result<Place> {
        let ExtentSource::Chunk {
            pool,
            chunk,
            offset,
            chunk_len,
            capability,
            ..
        } = &extent.source
        else {
            return Ok(Place::Inline);
        };
        let (pg, row) = map.locate(*pool, *chunk)?;
        let mut requests = JoinSet::new();
        let disks: Vec<(Option<FragmentIndex>, DiskId)> = match map.pool(*pool)?.redundancy.scheme()
        {
            Some(_) => {
                let disks = fragment_disks(row).into_iter();
                disks.map(|(index, disk)| (Some(index), disk)).collect()
            }
            None => row.sources().into_iter().map(|disk| (None, disk)).collect(),
        };
        for (order, (index, disk)) in disks.into_iter().enumerate() {
            let member = row.members.iter().flatten().find(|m| m.disk == disk);
            let role = match member.map(|member| member.state) {
                Some(MemberState::Complete) => "complete",
                Some(MemberState::Filling) => "filling",
                None => "holder",
            };
            let Ok((_, server)) = map.disk(disk) else {
                continue;
            };
            let peer = peer_of(map, disk)?;
            let mut replica = ReplicaAt {
                disk,
                server: peer.server,
                address: peer.address.clone(),
                host: server.host.clone(),
                role,
                info: Ok(None),
            };
            let client = self.clone();
            let request = stat_of(disk, (*pool, *chunk), index, capability.clone());
            requests.spawn(async move {
                let transport = &client.context.shared.data.transport;
                let reply = transport.data(&peer, &request, STAT_TIMEOUT).await;
                replica.info = reply.and_then(|reply| match reply {
                    DataReply::Chunk(info) => Ok(info),
                    _ => Err(Error::malformed("unexpected reply from a dataserver")),
                });
                (order, replica)
            });
        }
        let mut replicas = requests.join_all().await;
        replicas.sort_by_key(|(order, _)| *order);
        let inside = from - extent.offset.0;
        Ok(Place::Chunk {
            pool: *pool,
            chunk: *chunk,
            chunk_offset: u64::from(offset.0)
                .saturating_add(inside)
                .min(u64::from(u32::MAX)) as u32,
            chunk_len: *chunk_len,
            pg,
            pg_epoch: row.epoch,
            replicas: replicas.into_iter().map(|(_, replica)| replica).collect(),
        })
    }
}

fn stat_of(
    disk: DiskId,
    (pool, chunk): (PoolId, ChunkId),
    index: Option<FragmentIndex>,
    capability: Capability,
) -> DataRequest {
    match index {
        None => DataRequest::Stat {
            disk,
            pool,
            chunk,
            capability,
        },
        Some(index) => DataRequest::Fragment(FragmentRequest::Stat(FragmentTarget {
            disk,
            pool,
            chunk,
            index,
            capability,
        })),
    }
}

fn push_hole(found: &mut Vec<Located>, from: u64, to: u64) {
    if from >= to {
        return;
    }
    // Merge a hole that continues across a window boundary.
    if let Some(Located {
        offset,
        len,
        at: Place::Hole,
    }) = found.last_mut()
        && *offset + *len == from
    {
        *len += to - from;
        return;
    }
    found.push(Located {
        offset: from,
        len: to - from,
        at: Place::Hole,
    });
}
