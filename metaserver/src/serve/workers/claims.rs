//! Waits until the disks of a job have admitted it to their budgets for background work.

use crate::serve::ShardService;
use crate::shards::link::join_all;
use quarry_common::ids::{ChunkId, DiskId, PoolId, ServerAddress};
use quarry_common::map::ClusterMap;
use quarry_common::net::Peer;
use quarry_common::wire::Revision;
use quarry_common::wire::data::{BudgetClaim, DataReply, DataRequest, MergePart};
use quarry_common::{Code, Error, Result};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The timeout of a claim, which a dataserver holds for up to three seconds.
const CLAIM_WITHIN: Duration = Duration::from_secs(15);

/// A source that supplies fewer bytes is not asked. A combined chunk can have thousands.
const SOURCE_LEN_MIN: u32 = 1 << 20;

/// The assumed duration of a job on a dataserver of release 0.3.0 or older, which has no budgets.
const UNMEASURED_JOB: Duration = Duration::from_secs(1);

/// A chunk with its pool.
pub(super) type Chunk = (PoolId, ChunkId);

/// The dataserver of a disk.
pub(super) fn address_of(map: &ClusterMap, disk: DiskId) -> Result<ServerAddress> {
    let (disk, server) = map.disk(disk)?;
    Ok((disk.server, &server.address).into())
}

/// The chunks that a merge reads, and how many bytes of each.
pub(super) fn reads_of(parts: &[MergePart]) -> Vec<(Chunk, u32)> {
    let read = |part: &MergePart| match *part {
        MergePart::Chunk {
            pool, chunk, len, ..
        } => Some(((pool, chunk), len)),
        MergePart::Inline(_) => None,
    };
    parts.iter().filter_map(read).collect()
}

/// The current settings for the jobs that wait for their disks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Orders {
    /// In percent. At 0 the jobs give up.
    pub pace: u8,
    pub has_clients: bool,
}

/// The bytes that a job transfers on each disk.
pub(super) struct Claims {
    members: Vec<DiskId>,
    lens: BTreeMap<DiskId, u32>,
}

impl Claims {
    /// The claims of a job that reads these bytes of chunks, and stores them as `new`.
    pub fn of(map: &ClusterMap, reads: &[(Chunk, u32)], new: Chunk) -> Result<Claims> {
        Claims::storing(map, reads, reads.iter().map(|(_, len)| len).sum(), new)
    }

    /// The claims of a merge, which also stores inline parts.
    pub fn of_merge(map: &ClusterMap, parts: &[MergePart], new: Chunk) -> Result<Claims> {
        let total = parts.iter().map(|part| part.len() as u32).sum();
        Claims::storing(map, &reads_of(parts), total, new)
    }

    fn storing(map: &ClusterMap, reads: &[(Chunk, u32)], total: u32, new: Chunk) -> Result<Claims> {
        let members = Vec::from_iter(map.locate(new.0, new.1)?.1.chain());
        let server_of = |disk: &DiskId| map.topology.disks.get(disk).map(|disk| disk.server);
        let worker = members.first().and_then(server_of);
        let mut lens = BTreeMap::<DiskId, u32>::new();
        for &((pool, chunk), len) in reads {
            let mut sources = map.locate(pool, chunk)?.1.sources();
            let count = match map.pool(pool)?.redundancy.scheme() {
                Some(scheme) => scheme.data(),
                None => {
                    // The worker prefers a replica of its own.
                    sources.sort_by_key(|disk| server_of(disk) != worker);
                    1
                }
            };
            for disk in sources.into_iter().take(count) {
                *lens.entry(disk).or_default() += len / count as u32;
            }
        }
        lens.retain(|_, len| *len >= SOURCE_LEN_MIN);
        let scheme = map.pool(new.0)?.redundancy.scheme();
        for (position, disk) in members.iter().enumerate() {
            *lens.entry(*disk).or_default() += match scheme {
                // The worker reads each fragment back.
                Some(scheme) => 2 * scheme.fragment_len(total),
                // The other members copy from the first.
                None if position == 0 => total * members.len() as u32,
                None => total,
            };
        }
        Ok(Claims { members, lens })
    }

    /// Waits until each disk has admitted the job, or the pace is 0.
    ///
    /// # Errors
    /// A member that cannot take part, and why. A source that fails is ignored, since the worker tries the others.
    pub async fn wait(
        &self,
        service: &ShardService,
        orders: &watch::Receiver<Orders>,
    ) -> Result<(), (DiskId, Error)> {
        let mut claims = Vec::new();
        for (disk, len) in &self.lens {
            claims.push(Box::pin(claim(
                service,
                *disk,
                *len,
                orders,
                Instant::now(),
            )));
        }
        let outcomes = join_all(claims).await;
        for (disk, outcome) in self.lens.keys().zip(outcomes) {
            if self.members.contains(disk) {
                outcome.map_err(|error| (*disk, error))?;
            }
        }
        Ok(())
    }

    /// Like [`Claims::wait`], but asks one disk after another. Jobs that compete for the same disks would otherwise each
    /// win one of them, and then start together.
    pub async fn wait_in_order(&self, service: &ShardService, orders: Orders) -> Result<()> {
        let began = Instant::now();
        let (_sender, orders) = watch::channel(orders);
        for (disk, len) in &self.lens {
            let outcome = Box::pin(claim(service, *disk, *len, &orders, began)).await;
            if self.members.contains(disk) {
                outcome.map_err(|error| error.context(format!("disk {disk}")))?;
            }
        }
        Ok(())
    }
}

async fn claim(
    service: &ShardService,
    disk: DiskId,
    len: u32,
    orders: &watch::Receiver<Orders>,
    began: Instant,
) -> Result<()> {
    loop {
        let Orders { pace, has_clients } = *orders.borrow();
        if pace == 0 {
            return Ok(());
        }
        let request = |peer: &Peer| {
            if peer.connection.revision() >= Revision::V4 {
                Ok(DataRequest::Budget(BudgetClaim {
                    disk,
                    len,
                    pace,
                    may_wait: true,
                }))
            } else {
                Err(Error::new(
                    Code::NotSupported,
                    "the dataserver has no budgets",
                ))
            }
        };
        let server = address_of(&service.map(), disk)?;
        match service.ask_dataserver(server, request, CLAIM_WITHIN).await {
            Ok(DataReply::Budget(None)) => return Ok(()),
            Ok(DataReply::Budget(Some(_))) => {}
            Ok(_) => return Err(Error::malformed("a dataserver sent an unexpected reply")),
            Err(error) if error.code == Code::NotSupported => {
                let rest = UNMEASURED_JOB * u32::from(100 - pace) / u32::from(pace);
                if !has_clients || began.elapsed() >= rest {
                    return Ok(());
                }
                tokio::time::sleep(UNMEASURED_JOB).await;
            }
            Err(error) => return Err(error),
        }
    }
}
