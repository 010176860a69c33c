//! Finds out which disks have which fragments of a chunk.
//!
//! A disk names the indexes that it has, so nothing is inferred from its present or former position. Only fragments
//! with the length and CRC in the chunk's record count.

use super::ExpectedFragment;
use crate::disk::{ChunkName, Disk};
use crate::node::Node;
use crate::read::replica_info;
use quarry_common::erasure::FragmentIndex;
use quarry_common::ids::{ChunkId, DiskId, PoolId};
use quarry_common::wire::data::inspect::{Inspect, Inspected};
use quarry_common::wire::data::{DataReply, DataRequest, ReplicaInfo, ReplicaState};
use quarry_common::{Code, Error, Result};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

/// How long a disk may take to answer.
const ANSWER_WAIT: Duration = Duration::from_secs(3);

/// The limit on disks that are asked at once.
const ASKED_MAX: usize = 64;

/// Once a rebuild is possible, a quick survey waits as long again, and at least this long, for a fragment to copy.
const GRACE_MIN: Duration = Duration::from_millis(20);

/// The fragments of one chunk on one disk.
pub type Held = Vec<(FragmentIndex, ReplicaInfo)>;

/// How long a survey goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Depth {
    /// Until there are enough sources, so that a dead disk does not delay every chunk.
    Quick,
    /// Until every disk has answered or timed out.
    Full,
}

/// The answers of some disks about one chunk.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// The disks that have each fragment, and whether it is quarantined there. Those come last.
    found: BTreeMap<FragmentIndex, Vec<(bool, DiskId)>>,
    /// The disks that failed to answer.
    pub silent: BTreeMap<DiskId, Error>,
}

impl Survey {
    /// Asks disks, and adds their answers.
    pub async fn ask(
        &mut self,
        node: &Arc<Node>,
        wanted: &ExpectedFragment,
        disks: Vec<DiskId>,
        depth: Depth,
    ) {
        let pool = wanted.pool;
        let chunk = wanted.record.chunk;
        let begun = Instant::now();
        let mut waiting = disks.into_iter();
        let mut asked = JoinSet::new();
        let mut deadline = None;
        loop {
            for disk in waiting.by_ref().take(ASKED_MAX - asked.len()) {
                let node = Arc::clone(node);
                asked.spawn(async move { (disk, held_by(&node, disk, pool, chunk).await) });
            }
            let answer = match deadline {
                Some(deadline) => timeout_at(deadline, asked.join_next()).await.ok().flatten(),
                None => asked.join_next().await,
            };
            match answer {
                Some(Ok((disk, Ok(held)))) => self.add(wanted, disk, &held),
                Some(Ok((disk, Err(error)))) => drop(self.silent.insert(disk, error)),
                Some(Err(error)) => tracing::error!("a repair task failed: {error}"),
                None => return,
            }
            if depth == Depth::Quick && self.is_intact(wanted.index) {
                return;
            }
            let intact = self.found.keys().filter(|index| self.is_intact(**index));
            if depth == Depth::Quick && intact.count() >= wanted.scheme.data() {
                deadline.get_or_insert(Instant::now() + begun.elapsed().max(GRACE_MIN));
            }
        }
    }

    fn add(&mut self, wanted: &ExpectedFragment, disk: DiskId, held: &Held) {
        for &(index, ReplicaInfo { len, crc, state }) in held {
            if wanted.is_recorded(index, len, crc) {
                let disks = self.found.entry(index).or_default();
                disks.push((state == ReplicaState::SetAside, disk));
                disks.sort_unstable();
            }
        }
    }

    /// The disks that have a fragment, the best first, each with whether it is quarantined there.
    pub fn disks(&self, index: FragmentIndex) -> &[(bool, DiskId)] {
        self.found.get(&index).map_or(&[], Vec::as_slice)
    }

    /// Whether some disk has the fragment outside of quarantine.
    pub fn is_intact(&self, index: FragmentIndex) -> bool {
        let best = self.disks(index).first();
        best.is_some_and(|(is_quarantined, _)| !is_quarantined)
    }
}

/// Asks a local or remote disk for its fragments of a chunk.
pub(super) async fn held_by(
    node: &Node,
    disk: DiskId,
    pool: PoolId,
    chunk: ChunkId,
) -> Result<Held> {
    let asking = async {
        if let Ok(own) = &node.disks.find(disk) {
            return held_on(node, own, pool, chunk).await;
        }
        let map = node.membership.map();
        let (found, server) = map.disk(disk)?;
        let request = DataRequest::Inspect(Inspect::Fragments { disk, pool, chunk });
        match node.call(found.server, &server.address, &request).await? {
            DataReply::Inspected(Inspected::Fragments(held)) => Ok(held),
            _ => Err(Error::malformed("unexpected reply type")),
        }
    };
    let answer = timeout(ANSWER_WAIT, Box::pin(asking)).await;
    answer.unwrap_or_else(|_| {
        let text = format!("disk {disk} did not answer within {ANSWER_WAIT:?}");
        Err(Error::new(Code::Disconnected, text))
    })
}

/// The fragments of a chunk on a local disk.
///
/// # Errors
/// `OldMap` for an unknown pool; those of the disk.
pub async fn held_on(node: &Node, disk: &Disk, pool: PoolId, chunk: ChunkId) -> Result<Held> {
    let scheme = node.membership.map().pool(pool)?.redundancy.scheme();
    let look = move |disk: &Disk| {
        let mut held = Held::new();
        for index in scheme.into_iter().flat_map(|scheme| scheme.indexes()) {
            let name = ChunkName::of_fragment(pool, chunk, index.0);
            let found = disk.stat(name.pool, chunk)?;
            held.extend(found.map(|found| (index, replica_info(found))));
        }
        Ok(held)
    };
    node.turns.take(disk, look).await
}
