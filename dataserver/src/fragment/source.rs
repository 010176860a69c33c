//! Finds the fragments of a chunk on the disks of its placement group.

use super::fetching::{fetch, report};
use super::scheme_of;
use crate::node::Node;
use quarry_common::erasure::{Fetched, FragmentIndex, FragmentSource, Scheme};
use quarry_common::ids::{ChunkId, DiskId, PoolId};
use quarry_common::limits::FRAGMENTS_MAX;
use quarry_common::map::backfill::predecessor;
use quarry_common::map::{ClusterMap, DiskState, MemberState, Row};
use quarry_common::sync::lock;
use quarry_common::token::Capability;
use quarry_common::wire::data::fragment::FragmentTarget;
use quarry_common::{Code, Error, Kind, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// A reader decodes around a fetch that takes longer. This is a quarter of a client's shortest timeout.
const HEDGE_AFTER: Duration = Duration::from_secs(1);

/// How long a disk that was slow or unreachable is asked last.
const SUSPECT_FOR: Duration = Duration::from_secs(10);

/// The disks that were recently slow or unreachable, so that each read does not wait for them again.
#[derive(Default)]
pub struct SuspectDisks(Mutex<BTreeMap<DiskId, Instant>>);

impl SuspectDisks {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<DiskId, Instant>> {
        lock(&self.0)
    }

    fn insert(&self, disk: DiskId) {
        let mut disks = self.lock();
        disks.retain(|_, since| since.elapsed() < SUSPECT_FOR);
        disks.insert(disk, Instant::now());
    }

    fn contains(&self, disk: DiskId) -> bool {
        let since = self.lock().get(&disk).copied();
        since.is_some_and(|since| since.elapsed() < SUSPECT_FOR)
    }
}

/// The fragments of one chunk, as placed by one cluster map.
pub struct GroupSource<'a> {
    node: &'a Node,
    map: Arc<ClusterMap>,
    row: Row,
    scheme: Scheme,
    pool: PoolId,
    chunk: ChunkId,
    capability: Capability,
    members_only: bool,
    /// For each fragment, the disk that last returned it.
    found_on: Mutex<[Option<DiskId>; FRAGMENTS_MAX]>,
}

impl<'a> GroupSource<'a> {
    /// Creates a source that looks for each fragment on the member at its position, and on other disks that may still
    /// have it. This dataserver must have a member or a holder of the group.
    ///
    /// # Errors
    /// `Malformed` for a replicated pool; those of [`ClusterMap::locate`].
    pub fn new(
        node: &'a Node,
        map: Arc<ClusterMap>,
        pool: PoolId,
        chunk: ChunkId,
    ) -> Result<GroupSource<'a>> {
        Ok(GroupSource {
            node,
            row: map.locate(pool, chunk)?.1.clone(),
            scheme: scheme_of(&map, pool)?,
            map,
            pool,
            chunk,
            capability: Capability::none(pool, chunk),
            members_only: false,
            found_on: Mutex::default(),
        })
    }

    /// Reads each fragment from the member at its position and nowhere else. The capability lets any dataserver do so.
    pub fn members_only(self, capability: Capability) -> GroupSource<'a> {
        GroupSource {
            capability,
            members_only: true,
            ..self
        }
    }

    /// The scheme of the chunk's pool.
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// The fragment that is cheapest to read: one on this dataserver, if it has a member.
    pub fn nearest(&self) -> FragmentIndex {
        let is_own = |disk| self.node.disks.find(disk).is_ok();
        let mut indexes = self.scheme.indexes();
        let own = indexes.find(|index| member_at(&self.row, *index).is_some_and(is_own));
        own.unwrap_or(FragmentIndex(0))
    }

    fn target(&self, disk: DiskId, index: FragmentIndex) -> FragmentTarget {
        FragmentTarget {
            disk,
            pool: self.pool,
            chunk: self.chunk,
            index,
            capability: self.capability.clone(),
        }
    }

    fn found_on(&self) -> MutexGuard<'_, [Option<DiskId>; FRAGMENTS_MAX]> {
        lock(&self.found_on)
    }

    fn last_source(&self, index: FragmentIndex) -> Option<DiskId> {
        self.found_on().get(index.position()).copied().flatten()
    }

    fn is_out(&self, disk: DiskId) -> bool {
        let found = self.map.topology.disks.get(&disk);
        found.is_none_or(|found| found.state == DiskState::Out)
    }

    fn is_unavailable(&self, disk: DiskId) -> bool {
        self.is_out(disk) || self.node.suspect_disks.contains(disk)
    }

    /// The disks to ask for a fragment, in order.
    fn disks(&self, index: FragmentIndex) -> Vec<DiskId> {
        if self.members_only {
            return Vec::from_iter(member_at(&self.row, index));
        }
        let mut disks = candidates(&self.row, index);
        let last = self.last_source(index);
        disks.sort_by_key(|disk| (Some(*disk) != last, self.is_unavailable(*disk)));
        disks
    }
}

fn member_at(row: &Row, index: FragmentIndex) -> Option<DiskId> {
    let member = row.members.get(index.position())?.as_ref()?;
    Some(member.disk)
}

/// The disk that should have every fragment with this index: the complete member, or its predecessor during backfill.
fn keeper(row: &Row, index: FragmentIndex) -> Option<DiskId> {
    let member = row.members.get(index.position())?.as_ref()?;
    match member.state {
        MemberState::Complete => Some(member.disk),
        MemberState::Filling => predecessor(row, index.position()),
    }
}

/// Every disk that may have a fragment with this index, the most likely first.
fn candidates(row: &Row, index: FragmentIndex) -> Vec<DiskId> {
    let (keeper, member) = (keeper(row, index), member_at(row, index));
    let mut disks: Vec<DiskId> = keeper.into_iter().chain(member).collect();
    disks.extend(row.holders.iter().map(|holder| holder.disk));
    if keeper.is_none() {
        // The disk that had this position may have come back at another one.
        disks.extend(row.chain());
    }
    let mut seen = BTreeSet::new();
    disks.retain(|disk| seen.insert(*disk));
    disks
}

impl FragmentSource for GroupSource<'_> {
    /// Prefers the first transient error. A disk that is out and does not respond counts as lacking the fragment.
    async fn fetch(&self, index: FragmentIndex, offset: u32, len: u32) -> Result<Fetched> {
        let mut failures = Vec::new();
        for disk in self.disks(index) {
            let target = self.target(disk, index);
            let mut error = match Box::pin(fetch(self.node, &self.map, &target, offset, len)).await
            {
                Ok(fetched) => {
                    if let Some(slot) = self.found_on().get_mut(index.position()) {
                        *slot = Some(disk);
                    }
                    return Ok(fetched);
                }
                Err(error) => error,
            };
            let is_silent = error.kind() == Kind::Unavailable || error.code == Code::Disconnected;
            if is_silent {
                self.node.suspect_disks.insert(disk);
            }
            let is_gone = self.is_out(disk) && (is_silent || error.code == Code::NotMember);
            if is_gone || error.code == Code::NotYet {
                error.code = Code::ChunkMissing;
            }
            failures.push(error.context(format_args!("disk {disk}")));
        }
        failures.sort_by_key(|error| error.kind() == Kind::Corrupt);
        let nowhere = || Error::new(Code::ChunkMissing, "its position has no disk");
        Err(failures.into_iter().next().unwrap_or_else(nowhere))
    }

    fn is_suspect(&self, index: FragmentIndex) -> bool {
        let expected = self.last_source(index).or_else(|| keeper(&self.row, index));
        expected.is_none_or(|disk| self.is_unavailable(disk))
    }

    fn hedge_after(&self) -> Option<Duration> {
        Some(HEDGE_AFTER)
    }

    fn handle_slow(&self, index: FragmentIndex) {
        if let Some(disk) = self.disks(index).first() {
            self.node.suspect_disks.insert(*disk);
        }
    }

    fn handle_corrupt(&self, index: FragmentIndex) {
        if let Some(disk) = self.last_source(index) {
            report(self.node, &self.map, self.target(disk, index));
        }
    }
}
