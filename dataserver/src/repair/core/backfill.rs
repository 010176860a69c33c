//! The backfill state of one placement group: missing chunks, possible sources and the next step.

use crate::repair::fetch::is_out;
use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, DiskId, Epoch, PgId};
use quarry_common::map::{ClusterMap, EpochRange, MemberState, Row, backfill, pg_of};
use quarry_common::wire::data::{ListedChunk, ReplicaInfo, ReplicaState};
use std::collections::BTreeMap;
use std::time::Duration;

/// Another disk that may have chunks of a group.
#[derive(Clone, Debug, PartialEq)]
pub struct Source {
    pub disk: DiskId,
    pub covers: Vec<EpochRange>,
    pub out: bool,
}

/// The current step of a placement group's backfill.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// No listing or report is in progress.
    Idle,
    /// The group is part of the listing with this id.
    Listing(u64),
    /// The metaservers' list is being read.
    Asking {
        from: Option<ChunkId>,
        on_its_way: bool,
    },
    /// The backfill is complete, and has been reported.
    Reported { again_at: Duration },
}

impl Step {
    /// Whether a request to the metaservers is in flight.
    pub fn is_asked(&self) -> bool {
        matches!(
            self,
            Step::Asking {
                on_its_way: true,
                ..
            }
        )
    }
}

/// A chunk that is to be copied.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct MissingChunk {
    pub len: u32,
    pub crc: Crc,
    /// Whether the metaservers have listed it as referenced.
    pub committed: bool,
    pub again_at: Duration,
    pub on_its_way: bool,
}

/// A placement group that is being backfilled.
#[derive(Debug)]
pub struct Backfill {
    pg: PgId,
    /// The number of groups in the pool, which decides the chunks that `pg` stands for.
    pub pg_count: u32,
    pub epoch: Epoch,
    pub since: Epoch,
    /// The number of complete members.
    pub live: usize,
    pub own: Vec<EpochRange>,
    /// The sources, in order of preference.
    pub sources: Vec<Source>,
    /// The fully listed sources, each with the epochs that it covered when its listing began. Epochs that it has gained
    /// since do not count, because the listing may lack their chunks.
    pub listed: BTreeMap<DiskId, Vec<EpochRange>>,
    /// The epochs that the source of the current listing covered when that listing began.
    pub being_listed: Vec<EpochRange>,
    pub step: Step,
    pub lacking: BTreeMap<ChunkId, MissingChunk>,
    /// The metaservers' whole list was read.
    pub asked: bool,
    pub ask_at: Duration,
    /// A listed chunk was skipped or differs from the local replica, so only the metaservers know what is needed.
    pub is_in_doubt: bool,
}

/// The next step for an idle group.
pub enum Choice {
    Report,
    List(DiskId),
    Ask,
    Wait,
}

impl MissingChunk {
    pub fn new(len: u32, crc: Crc, committed: bool) -> MissingChunk {
        MissingChunk {
            len,
            crc,
            committed,
            again_at: Duration::ZERO,
            on_its_way: false,
        }
    }
}

impl Source {
    pub fn has_all(&self) -> bool {
        self.covers == [ALL]
    }
}

impl Backfill {
    pub fn new((pg, pg_count): (PgId, u32), epoch: Epoch, since: Epoch) -> Backfill {
        Backfill {
            pg,
            pg_count,
            epoch,
            since,
            live: 0,
            own: Vec::new(),
            sources: Vec::new(),
            listed: BTreeMap::new(),
            being_listed: Vec::new(),
            step: Step::Idle,
            lacking: BTreeMap::new(),
            asked: false,
            ask_at: Duration::ZERO,
            is_in_doubt: false,
        }
    }

    /// Whether a chunk belongs to the group. A page that was read before a split also has chunks of its sibling.
    pub fn contains(&self, chunk: ChunkId) -> bool {
        pg_of(chunk, self.pg_count) == self.pg
    }

    /// Continues as the child that keeps the group's number. Everything that was listed and copied for the parent
    /// counts for it; the other children start their own backfill.
    pub fn narrow(&mut self, pg_count: u32) {
        self.pg_count = pg_count;
        let pg = self.pg;
        self.lacking
            .retain(|chunk, _| pg_of(*chunk, pg_count) == pg);
    }

    /// Queues a copy of a listed chunk if it is longer than the local replica `own` and than any queued copy.
    pub fn take_listed(&mut self, listed: &ListedChunk, own: Option<ReplicaInfo>) {
        if !self.contains(listed.chunk) {
            return;
        }
        let ReplicaInfo { len, crc, state } = listed.info;
        let differs = |own: ReplicaInfo| (own.len, own.crc) != (len, crc);
        self.is_in_doubt |= state == ReplicaState::SetAside || own.is_some_and(differs);
        if state == ReplicaState::SetAside {
            // Safe to skip: if the chunk is referenced, the final check against the metaservers' list finds it.
            return;
        }
        // Open chunks are copied too, because their durable bytes may have been acknowledged.
        let own = own.filter(|own| own.state != ReplicaState::SetAside);
        let known = self.lacking.get(&listed.chunk).map(|known| known.len);
        if len > own.map_or(0, |own| own.len).max(known.unwrap_or(0)) {
            let lacking = MissingChunk::new(len, crc, false);
            self.lacking.insert(listed.chunk, lacking);
        }
    }

    /// Whether the local disk's epochs and `others` together cover every epoch before the disk joined.
    fn is_all_with<'a>(&'a self, others: impl Iterator<Item = &'a EpochRange>) -> bool {
        let all = backfill::merged(self.own.iter().chain(others).copied().collect());
        backfill::all_before(&all, self.since)
    }

    /// Whether the disk was complete before an absence, and another member still is. After a restore of the metadata,
    /// a member backfills without having been absent.
    fn is_returning(&self) -> bool {
        let until_absence =
            |range: &EpochRange| range.first == Epoch::ZERO && range.last < self.since;
        self.live > 0 && self.own.first().is_some_and(until_absence)
    }

    pub fn choose(&self, quiet_until: &BTreeMap<DiskId, Duration>) -> Choice {
        let is_quiet = |source: &&Source| quiet_until.contains_key(&source.disk);
        if self.asked {
            return Choice::Report;
        }
        let useful = |source: &&Source| {
            let before = |range: &EpochRange| range.first < self.since;
            self.listed.get(&source.disk) != Some(&source.covers)
                && source.covers.iter().any(before)
        };
        if self.is_all_with(self.listed.values().flatten()) {
            // Once the disk has every chunk of every source, the metaservers' list could name only lost chunks, which
            // the scrub finds too. That spares the leader a list of all chunks of each server that restarts.
            let mut unlisted = self.sources.iter().filter(useful);
            let is_silent = unlisted
                .clone()
                .any(|source| source.out || is_quiet(&source));
            if !self.is_returning() || self.is_in_doubt || is_silent {
                return Choice::Ask;
            }
            return unlisted
                .next()
                .map_or(Choice::Report, |source| Choice::List(source.disk));
        }
        let next = self
            .sources
            .iter()
            .find(|source| useful(source) && !is_quiet(source));
        // A disk that is out and unresponsive is unlikely to return, so do not wait for it. The metaservers' list names
        // the referenced chunks of the epochs that only such disks cover.
        let there = |source: &&Source| !(source.out && is_quiet(source));
        let others = self.sources.iter().filter(there);
        let others = others.flat_map(|source| &source.covers);
        match next {
            Some(next) => Choice::List(next.disk),
            None if self.is_all_with(others) => Choice::Wait,
            None => Choice::Ask,
        }
    }
}

const ALL: EpochRange = EpochRange {
    first: Epoch::ZERO,
    last: backfill::NOW,
};

/// Every other disk that may have chunks of a row: complete members first, those that are out last.
pub fn sources(map: &ClusterMap, row: &Row, own: DiskId, pg: PgId) -> Vec<Source> {
    let mut sources: Vec<Source> = row
        .sources()
        .into_iter()
        .filter(|disk| *disk != own && map.topology.disks.contains_key(disk))
        .map(|disk| Source {
            disk,
            covers: backfill::covers(row, disk),
            out: is_out(map, disk),
        })
        .collect();
    // Vary the order by group, to spread the load over the sources.
    let share = |disk: DiskId| (pg.0 ^ disk.0).wrapping_mul(0x9E37_79B9);
    sources.sort_by_key(|source| (source.out, !source.has_all(), share(source.disk)));
    sources
}

pub fn complete(row: &Row) -> usize {
    let members = row.members.iter().flatten();
    members
        .filter(|member| member.state == MemberState::Complete)
        .count()
}
