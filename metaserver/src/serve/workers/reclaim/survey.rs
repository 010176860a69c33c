//! Collects from all shards what would relieve a shortage, and decides the order in which it is given up.

use super::watermarks::Shortage;
use quarry_common::ids::ShardId;
use quarry_common::time::Nanos;
use quarry_metaserver_state::read::census::reclaimable::{Cursor, Page};
use std::collections::BTreeMap;

/// The limit on the candidates that one survey gives up.
const ENTRIES_MAX: usize = 50_000;

/// Times of rewrites are rounded up to this, plus as much again for the delay of messages between shards.
const ROUNDING_NANOS: i64 = 250_000_000;

/// Something that may be given up. **The order of this type is the order of giving up space:** what only saves time, and
/// then what protects least, each oldest first. Garbage and the disks' trash go before all of it, and snapshots never.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Candidate {
    /// The part of an interrupted upload, whose source still exists.
    UploadPart(Vec<u8>, ShardId),
    /// The chunks that the checkpoints before this time need. A new checkpoint makes up for them.
    Retained(Nanos),
    /// A deleted file or tree, which may be the last copy.
    Deleted(Vec<u8>, ShardId),
}

/// A pass over the shards, one after the other. All sizes are in the units of [`Shortage`].
#[derive(Debug)]
pub(super) struct Survey {
    /// The next page.
    pub shard: ShardId,
    pub cursor: Cursor,
    /// The bytes that were found, in all and in the current shard.
    pub found: u64,
    found_in_shard: u64,
    first: Cursor,
    candidates: BTreeMap<Candidate, u64>,
}

/// The safety nets to give up.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Choice {
    /// The time before which checkpoints lose their protection, and the bytes that this frees.
    pub release: Option<(Nanos, u64)>,
    /// The deleted entries of each shard, with their bytes.
    pub purge: BTreeMap<ShardId, Vec<(Vec<u8>, u64)>>,
}

impl Survey {
    /// Starts a survey that reads each shard from `first` on.
    pub fn new(first: Cursor) -> Survey {
        Survey {
            shard: ShardId::FIRST,
            cursor: first.clone(),
            found: 0,
            found_in_shard: 0,
            first,
            candidates: BTreeMap::new(),
        }
    }

    /// Adds the page at the cursor, and advances.
    pub fn handle_page(&mut self, page: Page, shortage: &Shortage, now: Nanos) {
        let mut count = |stored| {
            let bytes = shortage.file_bytes(stored);
            self.found = self.found.saturating_add(bytes);
            self.found_in_shard = self.found_in_shard.saturating_add(bytes);
            bytes
        };
        for (age, stored) in page.retained {
            let time = now.0 - i64::try_from(age.as_nanos()).unwrap_or(now.0);
            let time = Nanos((time / ROUNDING_NANOS + 2) * ROUNDING_NANOS);
            *self
                .candidates
                .entry(Candidate::Retained(time))
                .or_default() += count(stored);
        }
        for (key, stored) in page.deleted {
            let candidate = match self.cursor {
                Cursor::Parts(_) => Candidate::UploadPart(key, self.shard),
                _ => Candidate::Deleted(key, self.shard),
            };
            self.candidates.insert(candidate, count(stored));
        }
        while self.candidates.len() > ENTRIES_MAX {
            self.candidates.pop_last();
        }
        // Deleted entries come oldest first, but retained chunks in no order.
        let has_enough = self.found_in_shard >= shortage.wanted.max(shortage.to_next_mark);
        match page
            .next
            .filter(|next| !has_enough || matches!(next, Cursor::Retained(_)))
        {
            Some(next) => self.cursor = next,
            None => {
                self.shard.0 += 1;
                (self.cursor, self.found_in_shard) = (self.first.clone(), 0);
            }
        }
    }

    /// Picks `wanted` bytes.
    pub fn choose(self, mut wanted: u64) -> Choice {
        let mut choice = Choice::default();
        for (candidate, bytes) in self.candidates {
            match candidate {
                _ if wanted == 0 => break,
                Candidate::Retained(time) => {
                    choice.release = Some((
                        time,
                        bytes + choice.release.map_or(0, |(_, earlier)| earlier),
                    ))
                }
                Candidate::UploadPart(key, shard) | Candidate::Deleted(key, shard) => {
                    choice.purge.entry(shard).or_default().push((key, bytes))
                }
            }
            wanted = wanted.saturating_sub(bytes);
        }
        choice
    }
}

#[cfg(test)]
mod tests {
    use super::super::watermarks::{Disks, PoolSpace};
    use super::*;
    use quarry_common::ids::DiskId;
    use std::time::Duration;

    fn choose(wanted: u64) -> (u64, Vec<u8>) {
        let disks: Disks = [(DiskId(1), (1 << 40, 0))].into();
        let shortage = PoolSpace::new(&disks, vec![vec![DiskId(1)]])
            .shortage()
            .unwrap();
        let mut survey = Survey::new(Cursor::Retained(None));
        survey.cursor = Cursor::Parts(Vec::new());
        let part = Page {
            deleted: vec![(vec![9], 5)],
            next: Some(Cursor::Retained(None)),
            ..Page::default()
        };
        survey.handle_page(part, &shortage, Nanos(0));
        for (age, keys) in [(10, [1, 4]), (50, [2, 3])] {
            let page = Page {
                retained: vec![(Duration::from_secs(age), 10)],
                deleted: keys.map(|key| (vec![key], 10)).into(),
                next: None,
            };
            survey.handle_page(page, &shortage, Nanos::from_parts(100, 0));
        }
        let choice = survey.choose(wanted);
        let purged = choice.purge.values().flatten().map(|(key, _)| key[0]);
        (
            choice.release.map_or(0, |(time, _)| time.seconds()),
            purged.collect(),
        )
    }

    #[test]
    fn the_oldest_of_all_shards_go_first_and_no_more_than_needed() {
        assert_eq!(choose(5), (0, vec![9]));
        assert_eq!(choose(15), (50, vec![9]));
        assert_eq!(choose(25), (90, vec![9]));
        assert_eq!(choose(46), (90, vec![9, 1, 2, 3]));
    }
}
