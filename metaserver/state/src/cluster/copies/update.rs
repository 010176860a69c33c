//! Computes, in shard 0, what another shard's copy lacks.

use crate::cluster::map_state::{self, journal};
use crate::engine::level;
use crate::engine::sharding::shard_table;
use crate::format::data_records::{RowRecord, TopologyRecord};
use crate::format::keys::{self, MapKey, SystemKey};
use crate::format::records::Record;
use crate::namespace::fences;
use bytes::Bytes;
use quarry_common::ids::Epoch;
use quarry_common::map::diff::{Changes, TopologyDiff};
use quarry_common::version::FeatureLevel;
use quarry_common::{Result, codec};
use quarry_metaserver_store::{Family, KvRead, after_prefix, try_scan};
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;
use xxhash_rust::xxh3::Xxh3;

/// A page ends before it exceeds this many bytes. Only the topology, of at most 2 MiB, makes a longer one.
const PAGE_LEN: usize = 512 << 10;

/// The encoded length of an edit, apart from its key and value.
const EDIT_OVERHEAD: usize = 8;

/// Records that are copied together, and whole whenever one of them has changed.
struct Section {
    /// Prefixes in `system` under which something changes whenever the section does. They are copied too.
    indicators: Vec<Vec<u8>>,
    /// The key prefixes of the section's records, apart from the indicators.
    prefixes: &'static [(Family, &'static [u8])],
}

/// Accounts, keys, and the rest. The map is not among them, because it is copied row by row.
fn sections() -> [Section; 3] {
    [
        Section {
            indicators: vec![b"accounts/changes".to_vec()],
            prefixes: &[
                (Family::Users, b""),
                (Family::Revoked, b""),
                (Family::System, b"accounts/"),
                (Family::System, b"retirement/server/"),
            ],
        },
        Section {
            indicators: vec![
                keys::system(SystemKey::Rotation),
                keys::system(SystemKey::NextReceiptKey),
            ],
            prefixes: &[(Family::Secrets, b"")],
        },
        Section {
            indicators: vec![
                b"recovery/restore".to_vec(),
                shard_table::KEY.to_vec(),
                fences::KEY.to_vec(),
            ],
            prefixes: &[],
        },
    ]
}

/// The disks that have left the topology. Their signatures on receipts stay valid.
const REMOVED_DISKS: &[u8] = b"retirement/disk/";

/// Identifies the state of the records that are copied. Its epoch and the counters behind its digests only rise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// The epoch of the map.
    pub epoch: Epoch,
    /// The feature level.
    pub level: u32,
    /// Digests for the accounts, the keys, and the shard table with the last restore and the mirrors' fences.
    pub digests: [u64; 3],
}

impl Record for Stamp {
    const WHAT: &'static str = "the stamp of a shard's copies";
}

impl Stamp {
    /// The stamp of shard 0's state. It takes a few short reads.
    pub fn of(state: &dyn KvRead) -> Result<Stamp> {
        let mut digests = [0; 3];
        for (digest, section) in digests.iter_mut().zip(sections()) {
            let mut hasher = Xxh3::new();
            for prefix in &section.indicators {
                each(state, Family::System, prefix, |key, value| {
                    hasher.update(key);
                    hasher.update(value);
                    Ok(())
                })?;
            }
            *digest = hasher.digest();
        }
        Ok(Stamp {
            epoch: map_state::epoch(state)?,
            level: level::load(state)?.0,
            digests,
        })
    }
}

/// A write to the copy. A `u8` is the index of a family.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Edit {
    /// Deletes all keys with a prefix.
    Clear(u8, Vec<u8>),
    /// Writes a key and its value.
    Put(u8, Vec<u8>, Bytes),
    /// Changes the topology. From feature level 4 on.
    #[doc(hidden)]
    Topology(Box<TopologyDiff>),
}

/// A part of an [`Update`] that fits into a message and a log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The state of the copy that the update applies to.
    pub from: Stamp,
    /// The state that it leads to.
    pub to: Stamp,
    /// The number of pages before this one.
    pub index: u32,
    /// Whether the update ends with it.
    pub is_last: bool,
    /// The writes, in order.
    pub edits: Vec<Edit>,
}

impl Record for Page {
    const WHAT: &'static str = "a page of a shard's copies";
}

/// Everything that takes a copy to one state of shard 0.
#[derive(Debug)]
pub struct Update {
    /// Never empty.
    pages: Vec<Page>,
    /// The bytes in the last page.
    len: usize,
}

impl Update {
    /// The update from `from` to `state`, which must be one view of shard 0. `None` if the copy is current.
    pub fn since(state: &dyn KvRead, from: Stamp) -> Result<Option<Update>> {
        let to = Stamp::of(state)?;
        if to == from {
            return Ok(None);
        }
        let first = Page {
            from,
            to,
            index: 0,
            is_last: true,
            edits: Vec::new(),
        };
        let mut update = Update {
            pages: vec![first],
            len: 0,
        };
        // A restore can remove rows and take counters back.
        let is_whole =
            from.epoch == Epoch::ZERO || from.epoch.incarnation() != to.epoch.incarnation();
        if is_whole {
            update.replace(state, Family::Map, b"")?;
            update.replace(state, Family::System, REMOVED_DISKS)?;
        } else if from.epoch != to.epoch {
            let changes = journal::between(state, from.epoch, to.epoch)?;
            match changes.filter(|_| FeatureLevel(from.level) >= FeatureLevel::V4) {
                Some(changes) => update.add_changes(state, &changes, from.epoch, to.epoch)?,
                None => update.scan_map(state, from.epoch)?,
            }
        }
        for (at, section) in sections().into_iter().enumerate() {
            if is_whole || from.digests[at] != to.digests[at] {
                for prefix in &section.indicators {
                    update.replace(state, Family::System, prefix)?;
                }
                for (family, prefix) in section.prefixes {
                    update.replace(state, *family, prefix)?;
                }
            }
        }
        Ok(Some(update))
    }

    /// The pages in order. There is at least one.
    pub fn pages(&self) -> &[Page] {
        &self.pages
    }

    /// Adds the changes to the map, and their records in the journal.
    fn add_changes(
        &mut self,
        state: &dyn KvRead,
        changes: &Changes,
        since: Epoch,
        until: Epoch,
    ) -> Result<()> {
        if changes.topology {
            let diff = TopologyDiff::new(&map_state::load_topology(state)?, changes);
            let len = codec::encode(&diff).len();
            self.push(Edit::Topology(Box::new(diff)), len);
            self.replace(state, Family::System, REMOVED_DISKS)?;
        }
        let rows = changes.rows.iter();
        let rows = rows.map(|(pool, pg)| (Family::Map, keys::map(MapKey::Row(*pool, *pg))));
        let epochs = (since.next().0..=until.0).map(Epoch);
        for (family, key) in rows.chain(epochs.map(|epoch| (Family::System, journal::key(epoch)))) {
            if let Some(value) = state.get(family, &key)? {
                self.put(family, &key, &value);
            }
        }
        Ok(())
    }

    fn scan_map(&mut self, state: &dyn KvRead, since: Epoch) -> Result<()> {
        each(state, Family::Map, b"", |key, value| {
            let is_topology = keys::parse_map(key)? == MapKey::Topology;
            let changed_at = if is_topology {
                TopologyRecord::from_bytes(value)?.0.changed_at
            } else {
                RowRecord::from_bytes(value)?.0.changed_at
            };
            if changed_at > since {
                self.put(Family::Map, key, value);
                if is_topology {
                    self.replace(state, Family::System, REMOVED_DISKS)?;
                }
            }
            Ok(())
        })
    }

    fn replace(&mut self, state: &dyn KvRead, family: Family, prefix: &[u8]) -> Result<()> {
        self.push(Edit::Clear(family as u8, prefix.to_vec()), prefix.len());
        each(state, family, prefix, |key, value| {
            self.put(family, key, value);
            Ok(())
        })
    }

    fn put(&mut self, family: Family, key: &[u8], value: &[u8]) {
        let edit = Edit::Put(family as u8, key.to_vec(), Bytes::copy_from_slice(value));
        self.push(edit, key.len() + value.len());
    }

    fn push(&mut self, edit: Edit, len: usize) {
        let len = len + EDIT_OVERHEAD;
        let last = self.pages.last_mut().expect("an update has a page");
        if self.len == 0 || self.len + len <= PAGE_LEN {
            last.edits.push(edit);
            self.len += len;
            return;
        }
        last.is_last = false;
        let next = Page {
            from: last.from,
            to: last.to,
            index: last.index + 1,
            is_last: true,
            edits: vec![edit],
        };
        self.pages.push(next);
        self.len = len;
    }
}

fn each(
    state: &dyn KvRead,
    family: Family,
    prefix: &[u8],
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<()>,
) -> Result<()> {
    let end = after_prefix(prefix);
    try_scan(state, family, prefix, end.as_deref(), |key, value| {
        visit(key, value).map(ControlFlow::Continue)
    })
}
