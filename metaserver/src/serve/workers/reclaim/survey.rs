//! Collects from all shards the retained chunks and deleted files that would relieve a shortage, and picks the oldest.

use super::watermarks::Shortage;
use quarry_common::ids::ShardId;
use quarry_common::time::Nanos;
use quarry_metaserver_state::read::census::reclaimable::{Cursor, Page};
use std::collections::BTreeMap;

/// The limit on the deleted entries that one survey purges.
const ENTRIES_MAX: usize = 50_000;

/// Times of rewrites are rounded up to this, plus as much again for the delay of messages between shards.
const ROUNDING_NANOS: i64 = 250_000_000;

/// A pass over the shards, one after the other. All sizes are in the units of [`Shortage`].
#[derive(Debug)]
pub(super) struct Survey {
    /// The next page.
    pub shard: ShardId,
    pub cursor: Cursor,
    /// The bytes that were found, in all and in the current shard.
    pub found: u64,
    found_in_shard: u64,
    retained: BTreeMap<Nanos, u64>,
    deleted: BTreeMap<(Vec<u8>, ShardId), u64>,
}

/// The safety nets to give up.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Choice {
    /// The time before which checkpoints lose their protection, and the bytes that this frees.
    pub release: Option<(Nanos, u64)>,
    /// The deleted entries of each shard, with their bytes.
    pub purge: BTreeMap<ShardId, Vec<(Vec<u8>, u64)>>,
}

impl Default for Survey {
    fn default() -> Survey {
        Survey {
            shard: ShardId::FIRST,
            cursor: Cursor::Retained(None),
            found: 0,
            found_in_shard: 0,
            retained: BTreeMap::new(),
            deleted: BTreeMap::new(),
        }
    }
}

impl Survey {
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
            *self.retained.entry(time).or_default() += count(stored);
        }
        for (key, stored) in page.deleted {
            self.deleted.insert((key, self.shard), count(stored));
            if self.deleted.len() > ENTRIES_MAX {
                self.deleted.pop_last();
            }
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
                (self.cursor, self.found_in_shard) = (Cursor::Retained(None), 0);
            }
        }
    }

    /// Picks `wanted` bytes. Retained chunks go first, because a new checkpoint makes up for them.
    pub fn choose(self, wanted: u64) -> Choice {
        let (mut choice, mut freed) = (Choice::default(), 0u64);
        for (time, bytes) in self.retained {
            if freed < wanted {
                freed += bytes;
                choice.release = Some((time, freed));
            }
        }
        for ((key, shard), bytes) in self.deleted {
            if freed < wanted {
                freed = freed.saturating_add(bytes);
                choice.purge.entry(shard).or_default().push((key, bytes));
            }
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
        let mut survey = Survey::default();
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
        (choice.release.unwrap().0.seconds(), purged.collect())
    }

    #[test]
    fn the_oldest_of_all_shards_go_first_and_no_more_than_needed() {
        assert_eq!(choose(10), (50, vec![]));
        assert_eq!(choose(20), (90, vec![]));
        assert_eq!(choose(41), (90, vec![1, 2, 3]));
    }
}
