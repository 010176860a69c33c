//! Finds wrong counts in bounded memory, with one pass over a consistent state and a second if any is wrong.
//!
//! The first pass hashes each subject to a bucket. It adds the counted contributions to the bucket and subtracts the
//! recorded ones, each multiplied by an odd pseudo-random weight of its count. A bucket therefore ends at zero if all
//! of its counts are right. One wrong count never cancels out, and several do so only by a collision of 128-bit hashes.
//! The second pass adds up the exact values, but only in the buckets that are not zero.

use super::correct::{Correction, Corrections, correct_one};
use super::paths::Paths;
use super::tally::{Pass, Side};
use crate::engine::sharding::crossing::shadowing_shards;
use crate::engine::txn::Txn;
use crate::format::keys::SystemKey;
use quarry_common::Result;
use quarry_common::wire::meta::fsck::{Count, Subject, WrongCount, WrongCounts};
use quarry_metaserver_store::KvRead;
use std::collections::BTreeMap;

/// The limit on the bytes of the paths in a result. Further inodes are listed by number.
const PATHS_LEN_MAX: usize = 2 << 20;

/// The sizes that bound the memory of a recount.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The buckets of the first pass, of 16 bytes each.
    pub buckets: usize,
    /// The counts that the second pass adds up. It drops buckets to stay below this, but keeps at least one.
    pub exact: usize,
    /// The wrong counts that are listed, and corrected by one command.
    pub listed: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            buckets: 65_536,
            exact: 262_144,
            listed: 10_000,
        }
    }
}

/// The result of a recount.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// The wrong counts.
    pub wrong: WrongCounts,
    /// The command that corrects the repairable ones.
    pub corrections: Corrections,
}

/// The recorded and the counted value of each count, ordered by bucket.
type Exact = BTreeMap<(usize, Subject, Count), (i128, i128)>;

/// The recorded and the counted value of each count that is wrong.
type Wrong = BTreeMap<(Subject, Count), (i128, i128)>;

/// A recount in progress.
pub struct Recount {
    limits: Limits,
    pass: Pass,
    buckets: Vec<u128>,
    /// The sums of the first pass by kind of count, which tell whether any count of a kind is wrong.
    kinds: BTreeMap<Count, u128>,
    /// Present during the second pass.
    exact: Option<Exact>,
    /// Whether the second pass has dropped a bucket.
    is_partial: bool,
}

impl Recount {
    /// Prepares a recount.
    pub fn new(limits: Limits) -> Recount {
        Recount {
            limits,
            pass: Pass::default(),
            buckets: vec![0; limits.buckets],
            kinds: BTreeMap::new(),
            exact: None,
            is_partial: false,
        }
    }

    /// Continues until `more` returns false, and returns the result at the end. Every call must pass the same view.
    ///
    /// # Errors
    /// A record cannot be read. The recount cannot continue.
    pub fn advance(
        &mut self,
        state: &dyn KvRead,
        more: &mut dyn FnMut() -> bool,
    ) -> Result<Option<Findings>> {
        if self.exact.is_none() {
            if !self.hash(state, more)? {
                return Ok(None);
            }
            if self.buckets.iter().all(|sum| *sum == 0) {
                return Ok(Some(Findings::default()));
            }
            self.pass = Pass::default();
        }
        if self.add_up(state, more)? {
            self.findings(state).map(Some)
        } else {
            Ok(None)
        }
    }

    fn hash(&mut self, state: &dyn KvRead, more: &mut dyn FnMut() -> bool) -> Result<bool> {
        let mut sink = |subject: Subject, count: Count, side: Side, value: i128| {
            if value == 0 {
                return;
            }
            let term = weight(subject, count).wrapping_mul(value.cast_unsigned());
            let term = match side {
                Side::Counted => term,
                Side::Recorded => term.wrapping_neg(),
            };
            let bucket = &mut self.buckets[bucket_of(subject, self.limits.buckets)];
            *bucket = bucket.wrapping_add(term);
            let kind = self.kinds.entry(count).or_default();
            *kind = kind.wrapping_add(term);
        };
        self.pass.advance(state, more, &mut sink)
    }

    fn add_up(&mut self, state: &dyn KvRead, more: &mut dyn FnMut() -> bool) -> Result<bool> {
        let exact = self.exact.get_or_insert_default();
        let mut sink = |subject: Subject, count: Count, side: Side, value: i128| {
            let bucket = bucket_of(subject, self.limits.buckets);
            if value == 0 || self.buckets[bucket] == 0 {
                return;
            }
            let (recorded, counted) = exact.entry((bucket, subject, count)).or_default();
            let sum = match side {
                Side::Recorded => recorded,
                Side::Counted => counted,
            };
            *sum = sum.wrapping_add(value);
            if exact.len() > self.limits.exact
                && let Some(last) = drop_last_bucket(exact)
            {
                self.buckets[last] = 0;
                self.is_partial = true;
            }
        };
        self.pass.advance(state, more, &mut sink)
    }

    fn findings(&mut self, state: &dyn KvRead) -> Result<Findings> {
        let exact = self.exact.take().unwrap_or_default().into_iter();
        let wrong: Wrong = exact
            .filter(|(_, (recorded, counted))| recorded != counted)
            .map(|((_, subject, count), values)| ((subject, count), values))
            .collect();
        let mut findings = Findings::default();
        findings.wrong.more = self.is_partial || wrong.len() > self.limits.listed;
        let mut paths = Paths::new(state);
        let mut paths_len = 0;
        // A rehearsal of the command, which is never written.
        let mut txn = Txn::new(state);
        txn.load_level()?;
        findings.corrections.generation = txn.number(SystemKey::CountCorrections)?;
        for (&(subject, count), &(recorded, counted)) in wrong.iter().take(self.limits.listed) {
            let change = counted.wrapping_sub(recorded);
            let correction = Correction {
                subject,
                count,
                change,
            };
            let is_safe = change > 0
                || self.may_lower(subject, count, &wrong)
                    && !counts_remote_entries(state, subject, count)?;
            let repairable = is_safe && correct_one(&mut txn, &correction)?;
            if repairable {
                findings.corrections.list.push(correction);
            }
            let path = match subject {
                Subject::Inode(inode) if paths_len < PATHS_LEN_MAX => paths.of(inode)?.1,
                _ => Vec::new(),
            };
            paths_len += path.len();
            findings.wrong.found.push(WrongCount {
                subject,
                count,
                recorded,
                counted,
                path,
                repairable,
            });
        }
        Ok(findings)
    }

    /// Whether a count that is too high may be lowered. It could be the last trace of a lost record, so an independent
    /// count of the same records must agree that none is missing.
    fn may_lower(&self, subject: Subject, count: Count, wrong: &Wrong) -> bool {
        let is_high = |kind: Count| {
            let values = wrong.get(&(subject, kind));
            values.is_some_and(|(recorded, counted)| recorded > counted)
        };
        let all_right = |kind: Count| self.kinds.get(&kind).is_none_or(|sum| *sum == 0);
        match count {
            Count::References | Count::ReferencedBytes => all_right(Count::Extents),
            Count::Entries | Count::Subdirectories => all_right(Count::Links),
            Count::Extents => !is_high(Count::StoredBytes),
            Count::StoredBytes => !is_high(Count::Extents),
            _ => true,
        }
    }
}

/// Whether a count may include remote entries. The links of their inodes are in other shards, so nothing here shows
/// that none is missing.
fn counts_remote_entries(state: &dyn KvRead, subject: Subject, count: Count) -> Result<bool> {
    match (subject, count) {
        (Subject::Inode(dir), Count::Entries | Count::Subdirectories) => {
            Ok(!shadowing_shards(state, dir)?.is_empty())
        }
        _ => Ok(false),
    }
}

/// Removes the counts of the highest bucket, unless it is the only one, and returns its number.
fn drop_last_bucket(exact: &mut Exact) -> Option<usize> {
    let (first, last) = (exact.first_key_value()?.0.0, exact.last_key_value()?.0.0);
    if first == last {
        return None;
    }
    while exact.last_key_value().is_some_and(|(key, _)| key.0 == last) {
        exact.pop_last();
    }
    Some(last)
}

fn bytes_of(subject: Subject) -> [u8; 16] {
    let (kind, pool, id): (u128, u16, u64) = match subject {
        Subject::Cluster => (0, 0, 0),
        Subject::Inode(inode) => (1, 0, inode.0),
        Subject::Chunk(pool, chunk) => (2, pool.0, chunk.0),
    };
    ((kind << 80) | (u128::from(pool) << 64) | u128::from(id)).to_le_bytes()
}

fn bucket_of(subject: Subject, buckets: usize) -> usize {
    (xxhash_rust::xxh3::xxh3_64(&bytes_of(subject)) % buckets as u64) as usize
}

fn weight(subject: Subject, count: Count) -> u128 {
    let mut bytes = bytes_of(subject);
    bytes[15] = count as u8;
    xxhash_rust::xxh3::xxh3_128(&bytes) | 1
}
