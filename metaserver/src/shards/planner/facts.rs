//! Derives the facts of a plan from what its dry run has read.
//!
//! A directory that the run only passed on a walk to the root gives no fact. Its shadows stand in for it, so its owner
//! need not take part. Otherwise the first shard, which owns `/`, would be in every transaction.

use super::view::Reads;
use quarry_common::Result;
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::wire::meta::Expectation;
use quarry_metaserver_state::engine::sharding::recorder::Recorder;
use quarry_metaserver_state::format::keys;
use quarry_metaserver_state::format::records::{DentryRecord, Record, XattrRecord};
use quarry_metaserver_state::format::removed_record::RemovedRecord;
use quarry_metaserver_state::shards::prepared::Fact;
use quarry_metaserver_store::Family;
use std::collections::{BTreeMap, BTreeSet};

/// Facts by the shard that can check them.
#[derive(Debug, Default)]
pub(super) struct Facts(pub BTreeMap<ShardId, Vec<Fact>>);

impl Facts {
    /// The names that a run has resolved, and the permissions that it may have checked.
    pub(super) fn of_reads(reads: &Reads, recorder: &Recorder) -> Result<Facts> {
        let mut facts = Facts::default();
        let files = reads
            .inodes
            .iter()
            .filter(|(_, record)| !record.is_directory());
        let mut checked: BTreeSet<InodeId> = files.map(|(inode, _)| *inode).collect();
        checked.extend(recorder.expectations.iter().map(subject));
        let mut xattrs = Vec::new();
        for ((family, key), value) in &reads.records {
            let value = value.as_deref();
            match family {
                Family::Dentries => {
                    let (parent, name) = keys::parse_dentry(key)?;
                    let dentry = value.map(DentryRecord::from_bytes).transpose()?;
                    let inode = dentry.map(|dentry| dentry.inode);
                    checked.extend(inode.into_iter().chain([parent]));
                    let name = name.to_vec();
                    facts.expect(Expectation::Dentry {
                        parent,
                        name,
                        inode,
                    });
                }
                Family::Removed => {
                    let removed = value.map(RemovedRecord::from_bytes).transpose()?;
                    checked.extend(removed.map(|removed| removed.inode));
                    checked.insert(keys::parse_removed(key)?.0);
                }
                _ => xattrs.push((keys::parse_xattr(key)?, value)),
            }
        }
        checked.retain(|inode| reads.inodes.contains_key(inode));
        for inode in &checked {
            facts.add(inode.shard(), Fact::inode(*inode, &reads.inodes[inode]));
        }
        for ((inode, name), value) in xattrs {
            if checked.contains(&inode) {
                let xattr = value.map(XattrRecord::from_bytes).transpose()?;
                let fact = Fact::Xattr {
                    inode,
                    name: name.to_vec(),
                    modified_at: xattr.map(|xattr| xattr.modified_at),
                };
                facts.add(inode.shard(), fact);
            }
        }
        Ok(facts)
    }

    /// Adds the directories on the walks to the root. A transaction's steps check those, but a failure has no steps.
    pub(super) fn add_ancestors(&mut self, reads: &Reads) {
        for (inode, record) in &reads.inodes {
            if record.is_directory() {
                self.add(inode.shard(), Fact::inode(*inode, record));
            }
        }
    }

    /// Adds the expectations of a run that has succeeded.
    pub(super) fn add_expectations(&mut self, recorder: &Recorder) {
        for expectation in &recorder.expectations {
            // Names are among the reads.
            if !matches!(expectation, Expectation::Dentry { .. }) {
                self.expect(expectation.clone());
            }
        }
    }

    /// Adds the expected versions that a failed run has found. One that is outdated stays so, and needs no fact.
    pub(super) fn add_met_expectations(&mut self, reads: &Reads, recorder: &Recorder) {
        for expectation in &recorder.expectations {
            let Some(record) = reads.inodes.get(&subject(expectation)) else {
                continue;
            };
            let is_met = match expectation {
                Expectation::Inode { modified_at, .. } => record.modified_at == *modified_at,
                Expectation::Data { data_version, .. } => record.data_version == *data_version,
                Expectation::Dentry { .. } | Expectation::Range { .. } => false,
            };
            if is_met {
                self.expect(expectation.clone());
            }
        }
    }

    /// Adds the data versions and entry counts on which the outcome of a run depends, whether it succeeds or fails.
    pub(super) fn add_conditions(&mut self, reads: &Reads, recorder: &Recorder) {
        for inode in &recorder.contents {
            if let Some(record) = reads.inodes.get(inode) {
                self.expect(Expectation::Data {
                    inode: *inode,
                    data_version: record.data_version,
                });
            }
        }
        for (dir, remaining) in &recorder.occupied {
            if let Some(record) = reads.inodes.get(dir) {
                let at_least = record.entries.saturating_sub(*remaining) + 1;
                let at_least = at_least.min(record.entries);
                self.add(
                    dir.shard(),
                    Fact::Entries {
                        dir: *dir,
                        at_least,
                    },
                );
            }
        }
    }

    pub(super) fn add(&mut self, shard: ShardId, fact: Fact) {
        self.0.entry(shard).or_default().push(fact);
    }

    fn expect(&mut self, expectation: Expectation) {
        self.add(subject(&expectation).shard(), Fact::Expected(expectation));
    }
}

fn subject(expectation: &Expectation) -> InodeId {
    match expectation {
        Expectation::Dentry { parent: inode, .. }
        | Expectation::Inode { inode, .. }
        | Expectation::Data { inode, .. }
        | Expectation::Range { inode, .. } => *inode,
    }
}
