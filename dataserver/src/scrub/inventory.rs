//! Compares a disk's replicas with those that the metadata requires it to have.
//!
//! Every complete member of a placement group compares itself with the same list of committed lengths and CRCs. That
//! finds each difference between members, shows which of them is wrong, and also finds a chunk that all have lost.

use super::ask;
use crate::disk::{Batch, ChunkName, Disk};
use crate::metaservers::Metaservers;
use crate::node::Node;
use crate::repair::fragments::{ExpectedFragment, index_of};
use quarry_common::ids::{DiskId, PoolId};
use quarry_common::map::{ClusterMap, MemberState, Row};
use quarry_common::wire::data::inspect::Verdict;
use quarry_common::wire::meta::CommittedChunk;
use quarry_common::wire::meta::scrub::{ScrubOp, ScrubReply};
use quarry_common::{Code, Error, Result};
use std::ops::RangeInclusive;
use std::time::Duration;

/// A scrub waits while this many replicas of its disk are pending repair, so that the backlog stays bounded.
pub const PENDING_MAX: u64 = 4_096;

/// The pause per listed chunk and disk in the cluster. All scrubs together thus list at most a million chunks a second.
const PAUSE_PER_CHUNK: Duration = Duration::from_micros(1);

/// A smaller cluster is paced like one with this many disks.
const DISKS_MIN: usize = 10;

/// A replica or fragment that a disk must have, with the pool number under which it is stored.
type Expected = (PoolId, CommittedChunk);

/// The comparison of one batch with the metadata.
pub struct Inventory<'a> {
    /// The dataserver.
    pub node: &'a Node,
    /// The disk.
    pub disk: &'a Disk,
    /// The client for requests to the leader.
    pub metaservers: &'a Metaservers,
    /// The disk's replicas, listed before the request to the leader.
    pub batch: &'a Batch,
}

impl Inventory<'_> {
    /// Hands each replica that is missing, short or different to repair, from the order `first` to the end of the
    /// batch, and counts it in `found`.
    ///
    /// # Errors
    /// Those of the leader and the index; `Busy` while too many replicas are pending repair.
    pub async fn compare(&self, first: u64, found: &mut u64) -> Result<()> {
        let map = self.node.membership.map();
        let id = self.disk.identity().disk;
        for (pool, rows) in &map.rows {
            for orders in complete_ranges(rows, id, first..=self.batch.last) {
                let mut next = Some(*orders.start());
                let last = *orders.end();
                while let Some(first) = next {
                    check_backlog(self.node, id)?;
                    let pool = *pool;
                    let page = ask(self.metaservers, ScrubOp::Referenced { pool, first, last });
                    let (chunks, rest) = expected_on(&map, id, pool, page.await?)?;
                    let disks = map.topology.disks.len().max(DISKS_MIN);
                    let pause = PAUSE_PER_CHUNK * disks as u32 * chunks.len() as u32;
                    *found += self.compare_page(chunks).await?;
                    if pause >= Duration::from_millis(1) {
                        tokio::time::sleep(pause).await;
                    }
                    next = rest.filter(|rest| *rest > first);
                }
            }
        }
        Ok(())
    }

    async fn compare_page(&self, chunks: Vec<Expected>) -> Result<u64> {
        let id = self.disk.identity().disk;
        let mut found = 0;
        for (pool, committed) in chunks {
            let chunk = committed.chunk;
            let name = ChunkName { pool, chunk };
            if self.batch.lists(pool, &committed) || self.node.backlog.state(id, name).is_some() {
                continue;
            }
            // The replica may be open, longer than its committed length, or newer than the batch.
            let check = move |disk: &Disk| disk.check(pool, committed, None);
            let verdict = self.node.turns.take(self.disk, check).await?;
            if verdict != Verdict::Good && self.node.backlog.add(id, name) {
                tracing::warn!("{name} on disk {id} does not match the metadata: {verdict:?}");
                found += 1;
            }
        }
        Ok(found)
    }
}

/// The replicas or fragments that a member must have for a page, and the order at which the next page begins.
fn expected_on(
    map: &ClusterMap,
    disk: DiskId,
    pool: PoolId,
    page: ScrubReply,
) -> Result<(Vec<Expected>, Option<u64>)> {
    match (page, map.pool(pool)?.redundancy.scheme()) {
        (ScrubReply::Referenced { chunks, next }, None) => {
            let expected = chunks.into_iter().map(|committed| (pool, committed));
            Ok((expected.collect(), next))
        }
        (ScrubReply::Coded { chunks, next }, Some(scheme)) => {
            let mut expected = Vec::with_capacity(chunks.len());
            for record in chunks {
                if let Some(index) = index_of(map.locate(pool, record.chunk)?.1, disk) {
                    let fragment = ExpectedFragment::new(pool, scheme, record, index)?;
                    expected.push((fragment.name().pool, fragment.committed()));
                }
            }
            Ok((expected, next))
        }
        _ => Err(Error::malformed("unexpected reply type")),
    }
}

/// Refuses to look for more damage while repair is far behind.
///
/// # Errors
/// `Busy`.
pub fn check_backlog(node: &Node, disk: DiskId) -> Result<()> {
    match node.backlog.counts(disk) {
        (pending, _) if pending >= PENDING_MAX => Err(Error::new(
            Code::Busy,
            format!("waiting until fewer than {PENDING_MAX} replicas are pending repair"),
        )),
        _ => Ok(()),
    }
}

/// The parts of a range of orders in whose placement groups a disk is a complete member. A backfilling member makes the
/// same comparison at the end of its backfill.
fn complete_ranges(
    rows: &[Row],
    disk: DiskId,
    orders: RangeInclusive<u64>,
) -> Vec<RangeInclusive<u64>> {
    let mut ranges: Vec<RangeInclusive<u64>> = Vec::new();
    let mut next = rows.len().is_power_of_two().then_some(*orders.start());
    while let Some(first) = next.filter(|first| first <= orders.end()) {
        let last = (first | (u64::MAX >> rows.len().trailing_zeros())).min(*orders.end());
        let row = &rows[first.reverse_bits() as usize & (rows.len() - 1)];
        let mut members = row.members.iter().flatten();
        if members.any(|member| member.disk == disk && member.state == MemberState::Complete) {
            match ranges.last_mut() {
                Some(before) if *before.end() + 1 == first => *before = *before.start()..=last,
                _ => ranges.push(first..=last),
            }
        }
        next = last.checked_add(1);
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::fragment_pool;
    use crate::repair::fragments::testing;
    use quarry_common::checksum::Crc;
    use quarry_common::ids::{ChunkId, Epoch};
    use quarry_common::map::{Member, hash_of, pg_of};
    use quarry_common::wire::meta::CodedChunk;

    #[test]
    fn a_member_of_an_erasure_pool_must_have_the_fragment_of_its_position() {
        let map = testing::map(&["C1 C2 C3 C4", "C3 C4 C2 C1"]);
        let record = |pg| CodedChunk {
            chunk: (0..).map(ChunkId).find(|id| pg_of(*id, 2).0 == pg).unwrap(),
            len: 5 << 20,
            crc: Crc(9),
            fragment_crcs: (0..4).map(Crc).collect(),
        };
        let (chunks, next) = (vec![record(0), record(1)], None);
        let page = ScrubReply::Coded { chunks, next };
        let (expected, _) = expected_on(&map, DiskId(2), testing::POOL, page).unwrap();
        let found = expected
            .iter()
            .map(|(pool, fragment)| (*pool, fragment.crc));
        let wanted = [1, 2].map(|index| (fragment_pool(testing::POOL, index), Crc(index.into())));
        assert_eq!(found.collect::<Vec<_>>(), wanted);
    }

    #[test]
    fn the_ranges_hold_exactly_the_chunks_of_complete_groups_before_and_after_a_split() {
        let row = |pg: u32| Row {
            members: vec![Some(Member {
                disk: DiskId(u32::from(pg != 5)),
                state: match pg {
                    2 => MemberState::Filling,
                    _ => MemberState::Complete,
                },
                since: Epoch(1),
            })],
            ..Row::default()
        };
        let rows: Vec<Row> = (0..8).map(row).collect();
        let ranges = complete_ranges(&rows, DiskId(1), 0..=u64::MAX);
        assert_eq!(ranges.len(), 3, "neighbours are asked for together");
        for chunk in (0..1_000).map(ChunkId) {
            let order = hash_of(chunk).reverse_bits();
            let is_listed = ranges.iter().any(|range| range.contains(&order));
            assert_eq!(is_listed, ![2, 5].contains(&pg_of(chunk, 8).0));
        }
        let split = [rows.clone(), rows.clone()].concat();
        assert_eq!(complete_ranges(&split, DiskId(1), 0..=u64::MAX), ranges);
        assert_eq!(
            complete_ranges(&rows, DiskId(1), 5..=9),
            [RangeInclusive::new(5, 9)]
        );
        assert!(complete_ranges(&[], DiskId(1), 5..=9).is_empty());
    }
}
