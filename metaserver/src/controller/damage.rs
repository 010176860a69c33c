//! Finds the data that bad replicas and down disks make unreadable together.

use super::counts::copies;
use quarry_common::ids::{ChunkId, DiskId, PoolId};
use quarry_common::map::{ClusterMap, Row};
use quarry_common::wire::meta::scrub::{BAD_CHUNKS_MAX, Unreadable};
use std::collections::{HashMap, HashSet};

/// The bad replicas and fragments that the disks have reported.
#[derive(Debug, Default)]
pub(crate) struct Damage {
    named: HashMap<(PoolId, ChunkId), Vec<DiskId>>,
    /// The disks that may have further ones: they have too many to name, or run an older release.
    suspects: HashSet<DiskId>,
}

impl Damage {
    /// Adds a disk that has bad replicas, with the chunks that it has named.
    pub(crate) fn add(&mut self, disk: DiskId, chunks: &[(PoolId, ChunkId)]) {
        for chunk in chunks {
            self.named.entry(*chunk).or_default().push(disk);
        }
        if !(1..BAD_CHUNKS_MAX).contains(&chunks.len()) {
            self.suspects.insert(disk);
        }
    }

    /// Counts the unreadable data, apart from the groups that the `down` disks alone make unavailable.
    ///
    /// This visits only the groups of the named chunks, unless there are both suspects and down disks.
    pub(crate) fn unreadable(&self, map: &ClusterMap, down: &HashSet<DiskId>) -> Unreadable {
        self.find_unreadable(map, down, |_| {})
    }

    /// Whether a disk has bad replicas that it has not named.
    pub(crate) fn is_suspect(&self, disk: DiskId) -> bool {
        self.suspects.contains(&disk)
    }

    /// Like [`Damage::unreadable`], and passes each chunk that it counts to `note`.
    pub(crate) fn find_unreadable(
        &self,
        map: &ClusterMap,
        down: &HashSet<DiskId>,
        mut note: impl FnMut((PoolId, ChunkId)),
    ) -> Unreadable {
        let depends_on = |pool: PoolId, row: &Row, is_bad: &dyn Fn(DiskId) -> bool| {
            let is_up = |disk| !down.contains(&disk);
            map.pool(pool).is_ok_and(|pool| {
                pool.in_use
                    && copies(pool.redundancy, row, |disk| is_up(disk) && !is_bad(disk)) == 0
                    && copies(pool.redundancy, row, is_up) > 0
            })
        };
        let is_suspect = |disk| self.is_suspect(disk);
        // With all its disks up, repair soon either succeeds or reports a chunk as lost.
        let is_doubtful = |pool, row: &Row, bad: &[DiskId]| {
            row.chain().any(is_suspect)
                && row.sources().iter().any(|disk| down.contains(disk))
                && depends_on(pool, row, &|disk| is_suspect(disk) || bad.contains(&disk))
        };
        let mut found = Unreadable::default();
        for (&(pool, chunk), bad) in &self.named {
            // The pool may have been removed.
            if let Ok((_, row)) = map.locate(pool, chunk) {
                if depends_on(pool, row, &|disk| bad.contains(&disk)) {
                    note((pool, chunk));
                    found.chunks += 1
                } else {
                    found.may_be_more |= is_doubtful(pool, row, bad)
                }
            }
        }
        if !self.suspects.is_empty() && !down.is_empty() {
            let mut pools = map.rows.iter();
            found.may_be_more |=
                pools.any(|(pool, rows)| rows.iter().any(|row| is_doubtful(*pool, row, &[])));
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controller::count;
    use crate::controller::counts::tests::cluster;
    use quarry_common::ids::Epoch;
    use quarry_common::map::{Member, MemberState, Redundancy};

    const POOL: PoolId = PoolId(1);

    /// Whether data is reported as unreadable, and whether as doubtful. Each letter is a member: `.` is intact, `d` down
    /// and `f` backfilling; `b` has a bad replica of the chunk, `o` of another chunk, and `u` of an unnamed one.
    fn judge(redundancy: Option<Redundancy>, members: &str) -> (bool, bool) {
        let (mut map, mut damage, mut down) = (cluster(4), Damage::default(), HashSet::new());
        let mut chain = Vec::new();
        for (id, fault) in (1..).zip(members.chars()) {
            let (disk, mut state) = (DiskId(id), MemberState::Complete);
            match fault {
                'd' => down.extend([disk]),
                'f' => state = MemberState::Filling,
                'b' => damage.add(disk, &[(POOL, ChunkId(100))]),
                'o' => damage.add(disk, &[(POOL, ChunkId(id.into()))]),
                'u' => damage.add(disk, &[]),
                _ => {}
            }
            let since = Epoch(1);
            chain.push(Some(Member { disk, state, since }));
        }
        for row in map.rows.get_mut(&POOL).unwrap() {
            row.members.clone_from(&chain);
        }
        let pool = map.topology.pools.get_mut(&POOL).unwrap();
        (pool.in_use, pool.redundancy) = (true, redundancy.unwrap_or(pool.redundancy));
        let counts = count(&map, POOL, map.pool(POOL).unwrap(), |disk| {
            !down.contains(&disk)
        });
        let found = damage.unreadable(&map, &down);
        (counts.copies[0] > 0 || found.chunks > 0, found.may_be_more)
    }

    #[test]
    fn every_combination_of_faults_that_leaves_too_few_copies_is_reported() {
        let erasure = Redundancy::Erasure("2+2".parse().unwrap());
        for (redundancy, len, needed) in [(None, 3, 1), (Some(erasure), 4, 2)] {
            for number in 0..4_usize.pow(len) {
                let fault = |at| ['.', 'd', 'f', 'b'][number / 4_usize.pow(at) % 4];
                let members: String = (0..len).map(fault).collect();
                let is_unreadable = members.matches('.').count() < needed;
                assert_eq!(
                    judge(redundancy, &members),
                    (is_unreadable, false),
                    "{members}"
                );
            }
        }
    }

    #[test]
    fn damage_adds_up_only_if_it_may_concern_the_same_chunk() {
        for members in ["ood", "bod", "uuu", "u.d"] {
            assert_eq!(judge(None, members), (false, false), "{members}");
        }
        for members in ["uud", "ubd", "udd"] {
            assert_eq!(judge(None, members), (false, true), "{members}");
        }
    }
}
