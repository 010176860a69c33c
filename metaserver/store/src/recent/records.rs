//! The cached records, in two generations: when the young one is full, the old one is evicted as a whole.

use crate::key_map::KeyMap;
use crate::{Batch, Family};
use bytes::Bytes;

/// The limits on the keys and bytes of one generation, not counting its last batch. A larger batch is not cached.
pub(super) const KEYS_MAX: usize = 8 << 10;
pub(super) const LEN_MAX: usize = 4 << 20;

/// The history of snapshots is written in great numbers and seldom read again.
pub(super) fn is_cached(family: Family) -> bool {
    !matches!(family, Family::History | Family::Dead)
}

/// The newest values of some keys. A key in `young` hides the same key in `old`.
#[derive(Default)]
pub(super) struct Records {
    young: Generation,
    old: Generation,
}

/// The records that were written or read during one period.
#[derive(Default)]
pub(super) struct Generation {
    records: KeyMap<Record>,
    keys: usize,
    /// The bytes in keys and values.
    len: usize,
}

struct Record {
    /// `None` if the key does not exist.
    value: Option<Bytes>,
    /// The value has not changed since this revision.
    since: u64,
}

fn len(value: Option<&Bytes>) -> usize {
    value.map_or(0, Bytes::len)
}

impl Records {
    /// The value of a key in `revision`, if the cache knows it.
    pub(super) fn get(&self, family: Family, key: &[u8], revision: u64) -> Option<Option<Bytes>> {
        let young = self.young.records.of(family).get(key);
        let record = young.or_else(|| self.old.records.of(family).get(key))?;
        (record.since <= revision).then(|| record.value.clone())
    }

    /// Stores the value that a key has in the newest revision, `since`.
    pub(super) fn set(&mut self, family: Family, key: Bytes, value: Option<Bytes>, since: u64) {
        let young = &mut self.young;
        let key_len = key.len();
        young.len += len(value.as_ref());
        match young
            .records
            .of_mut(family)
            .insert(key, Record { value, since })
        {
            Some(replaced) => young.len -= len(replaced.value.as_ref()),
            None => {
                young.keys += 1;
                young.len += key_len;
            }
        }
    }

    /// Stores the batch that led to the newest revision, `since`. Returns the evicted generations.
    pub(super) fn set_all(&mut self, batch: &Batch, since: u64) -> Vec<Generation> {
        let cached = || {
            batch
                .changes
                .iter()
                .filter(|change| is_cached(change.family))
        };
        let lens = cached().map(|change| change.key.len() + len(change.value.as_ref()));
        if cached().count() > KEYS_MAX || lens.sum::<usize>() > LEN_MAX {
            return self.clear();
        }
        let evicted = self.evict_if_full();
        for change in cached() {
            self.set(
                change.family,
                change.key.clone(),
                change.value.clone(),
                since,
            );
        }
        evicted
    }

    /// Starts a new generation if the young one is full. Returns the evicted generation, if any.
    pub(super) fn evict_if_full(&mut self) -> Vec<Generation> {
        if self.young.keys < KEYS_MAX && self.young.len < LEN_MAX {
            return Vec::new();
        }
        let next = Generation {
            records: KeyMap::sized_like(&self.young.records),
            keys: 0,
            len: 0,
        };
        let full = std::mem::replace(&mut self.young, next);
        vec![std::mem::replace(&mut self.old, full)]
    }

    /// Evicts everything, and returns it.
    pub(super) fn clear(&mut self) -> Vec<Generation> {
        let Records { young, old } = std::mem::take(self);
        vec![young, old]
    }

    /// The keys and bytes of both generations.
    #[cfg(test)]
    pub(super) fn size(&self) -> (usize, usize) {
        (
            self.young.keys + self.old.keys,
            self.young.len + self.old.len,
        )
    }
}
