//! Redundancy policies: which files are converted to erasure coding, and how far each shard has come.
//!
//! Shard 0 stores all policies in one record, by directory. The leader of each shard fetches that record, and scans its
//! own inodes for the chunks that are due. Shadows keep the walk from a file to its policy within the shard.

mod selection;
#[cfg(test)]
mod tests;
mod window;

pub use selection::{Candidate, Page, Position, Selector};
#[doc(hidden)]
pub use selection::{Pack, ScanOptions, Survey};

use crate::engine::txn::{Txn, load};
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{InodeRecord, Record};
use quarry_common::ids::{InodeId, Version};
use quarry_common::wire::meta::convert::{DirectoryPolicy, POLICIES_MAX, RedundancyPolicy};
use quarry_common::{Code, Result};
use quarry_metaserver_store::{Family, KvRead};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const POLICIES: &[u8] = b"conversion/policies";
const PASS: &[u8] = b"conversion/pass";

/// The default share of the time in which conversion runs beside clients, in percent. Even if it stopped them
/// completely while it runs, they would keep nine tenths of their throughput.
const DEFAULT_PACE: u8 = 10;

/// The setting of one directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    /// The policy.
    pub policy: RedundancyPolicy,
    /// The version of an admin's request to convert the tree back. Each shard carries it out once.
    pub convert_back_at: Option<Version>,
}

impl Rule {
    /// Whether the shard with this pass has yet to convert the tree back.
    pub fn converts_back(&self, pass: &PassRecord) -> bool {
        self.convert_back_at > Some(pass.converted_back_until)
    }
}

/// `system` of shard 0: all policies, and the pace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoliciesRecord {
    /// The rules by directory.
    pub rules: BTreeMap<InodeId, Rule>,
    /// The version at which a rule last changed.
    pub changed_at: Version,
    /// The percentage of the time in which conversion runs while clients are active.
    pub pace_percent: u8,
}

impl Default for PoliciesRecord {
    fn default() -> PoliciesRecord {
        PoliciesRecord {
            rules: BTreeMap::new(),
            changed_at: Version(0),
            pace_percent: DEFAULT_PACE,
        }
    }
}

impl Record for PoliciesRecord {
    const WHAT: &'static str = "the redundancy policies";
}

impl PoliciesRecord {
    /// The first of these [`ancestors`] that has a rule.
    pub fn nearest(&self, ancestors: &[InodeId]) -> Option<(InodeId, Rule)> {
        let with_rule = |dir: &InodeId| Some((*dir, *self.rules.get(dir)?));
        ancestors.iter().find_map(with_rule)
    }

    /// All policies, as clients see them.
    pub fn listed(&self) -> Vec<DirectoryPolicy> {
        let listed = |(dir, rule): (&InodeId, &Rule)| DirectoryPolicy {
            dir: *dir,
            policy: rule.policy,
        };
        self.rules.iter().map(listed).collect()
    }
}

/// `system` of each shard: its running or latest pass, which a new leader continues.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassRecord {
    /// The [`PoliciesRecord::changed_at`] that the pass follows.
    pub policies_at: Version,
    /// Where the pass continues, or `None` if it has ended.
    pub next: Option<Position>,
    /// The requests to convert back up to this version of shard 0 are done.
    pub converted_back_until: Version,
    /// The bytes that the pass has yet to convert.
    pub due_bytes: u64,
    /// The bytes that a later pass will convert.
    pub waiting_bytes: u64,
    /// The chunks that the pass could not convert.
    pub failed_chunks: u64,
    /// The latest failure, until nothing is left to convert.
    pub last_error: Option<String>,
}

impl Record for PassRecord {
    const WHAT: &'static str = "the progress of conversion";
}

/// A change of the policies or of the progress. The leader has checked the directories and the permissions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// Sets or removes the policy of a directory.
    Set {
        /// The directory.
        dir: InodeId,
        /// The directory's policy, or `None` to inherit.
        policy: Option<RedundancyPolicy>,
        /// Whether its tree is to be converted back.
        convert_back: bool,
        /// Other directories that lose their policies.
        remove: Vec<InodeId>,
    },
    /// Sets the pace, in percent.
    SetPace(u8),
    /// Stores the progress of this shard.
    Pass(PassRecord),
}

/// A question about conversion to the leader of a shard.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Query {
    /// To shard 0: the policies, and whether clients are active. Reply: `(PoliciesRecord, bool)`.
    Policies,
    /// The shard's progress, and its totals over all erasure pools. Reply: `(PassRecord, Totals)`.
    Progress,
    /// The owner and the [`ancestors`] of a directory in the tree. Reply: `Option<(Uid, Vec<InodeId>)>`.
    Directory(InodeId),
    /// Asks which of `dirs` no longer exist, or lie within `within`. Reply: `Vec<InodeId>`.
    Obsolete {
        /// Directories of the shard.
        dirs: Vec<InodeId>,
        /// A tree whose policies are being replaced.
        within: Option<InodeId>,
    },
}

/// The stored policies, or the defaults.
pub fn policies(state: &dyn KvRead) -> Result<PoliciesRecord> {
    Ok(load(state, Family::System, POLICIES)?.unwrap_or_default())
}

/// This shard's running or latest pass.
pub fn pass(state: &dyn KvRead) -> Result<PassRecord> {
    Ok(load(state, Family::System, PASS)?.unwrap_or_default())
}

/// The record of an inode or a shadow.
pub fn find_inode(state: &dyn KvRead, inode: InodeId) -> Result<Option<InodeRecord>> {
    load(state, Family::Inodes, &keys::inode(inode))
}

/// A directory and all above it, ending with the root. Empty if it is not in the tree.
pub fn ancestors(state: &dyn KvRead, dir: InodeId) -> Result<Vec<InodeId>> {
    let mut chain = vec![dir];
    let mut at = dir;
    while at != InodeId::ROOT {
        match find_inode(state, at)? {
            Some(record) if record.parent != at => at = record.parent,
            _ => return Ok(Vec::new()),
        }
        chain.push(at);
    }
    Ok(chain)
}

/// Answers [`Query::Obsolete`]. A removed directory keeps its policy for as long as it can be undeleted.
pub fn obsolete(
    state: &dyn KvRead,
    dirs: &[InodeId],
    within: Option<InodeId>,
) -> Result<Vec<InodeId>> {
    let mut found = Vec::new();
    for &dir in dirs {
        let is_within = match within {
            Some(top) => ancestors(state, dir)?.contains(&top),
            None => false,
        };
        if is_within || find_inode(state, dir)?.is_none() {
            found.push(dir);
        }
    }
    Ok(found)
}

/// Applies a change.
///
/// # Errors
/// `TooBig` if too many directories have a policy; `Invalid` for a pace above 100.
pub fn apply(txn: &mut Txn<'_>, change: Change) -> OpResult<()> {
    let stored = |txn: &Txn<'_>| policies(txn.state()).map_err(OpError::Broken);
    match change {
        Change::Set {
            dir,
            policy,
            convert_back,
            remove,
        } => {
            let mut record = stored(txn)?;
            for dir in remove.iter().chain([&dir]) {
                record.rules.remove(dir);
            }
            let convert_back_at = convert_back.then_some(txn.version());
            let rule = |policy| Rule {
                policy,
                convert_back_at,
            };
            record
                .rules
                .extend(policy.map(|policy| (dir, rule(policy))));
            if record.rules.len() > POLICIES_MAX {
                let text = format!(
                    "{POLICIES_MAX} directories have a redundancy policy, which is the limit: set one on a common \
                     parent, and remove others with redundancy=inherit"
                );
                return Err(OpError::refused(Code::TooBig, text));
            }
            record.changed_at = txn.version();
            txn.put(Family::System, POLICIES.to_vec(), &record);
        }
        Change::SetPace(percent) => {
            if percent > 100 {
                let text = format!("invalid pace {percent}: expected a percentage from 0 to 100");
                return Err(OpError::refused(Code::Invalid, text));
            }
            let mut record = stored(txn)?;
            record.pace_percent = percent;
            txn.put(Family::System, POLICIES.to_vec(), &record);
        }
        Change::Pass(record) => txn.put(Family::System, PASS.to_vec(), &record),
    }
    Ok(())
}
