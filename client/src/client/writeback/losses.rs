//! The changes that were lost, and the users whom that has stopped. This module performs no IO and reads no clock.
//!
//! A program cannot tell which of its later changes build on a lost one. So every change and every sync of the author
//! fails until a person acknowledges the loss.

use super::delegation::Phase;
use super::journal::Fact;
use super::queue::{Author, Entry, Position, Step};
use super::state::{Barrier, State};
use crate::client::namespace::escape::escaped;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The loss of an author's latest changes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Loss {
    /// The user who made the changes.
    pub author: Author,
    /// Why they were lost.
    pub cause: String,
    /// The files and directories that lack them.
    pub inodes: BTreeSet<InodeId>,
}

impl Loss {
    /// Says whose changes were lost, and why.
    pub fn describe(&self) -> String {
        let whose = self.author.0.map(|uid| format!(" of uid {uid}"));
        let whose = whose.unwrap_or_default();
        format!("the latest changes{whose} were lost: {}", self.cause)
    }

    /// The error for callers.
    pub fn error(&self) -> Error {
        let text = format!(
            "{}; further changes fail until 'quarry mount --acknowledge-loss MOUNTPOINT' is run",
            self.describe()
        );
        Error::new(Code::Io, text)
    }
}

/// The paths with lost changes below one directory.
#[derive(Debug)]
pub struct LostPaths {
    /// The directory.
    pub top: InodeId,
    /// The directory's name in the log if the cluster cannot give its path.
    pub label: String,
    /// The paths, each of which is empty or begins with a slash.
    pub below: Vec<Vec<u8>>,
}

/// The authors, files and paths that the loss of some entries affects.
#[derive(Debug)]
pub struct Damage {
    /// One loss for each author.
    pub losses: Vec<Loss>,
    /// The files that lack data or do not exist, so that their open descriptors must fail.
    pub files: BTreeSet<InodeId>,
    /// The paths for the log.
    pub paths: Vec<LostPaths>,
    /// The keys of the steps in the journal, in the order of the queue.
    pub keys: Vec<u64>,
}

fn unnamed(top: InodeId, below: Vec<Vec<u8>>) -> LostPaths {
    let label = format!("(inode {top})");
    LostPaths { top, label, below }
}

impl State {
    /// The damage if these entries are lost.
    pub fn damage<'a>(&self, lost: impl Iterator<Item = &'a Entry>, cause: &str) -> Damage {
        let mut changed = BTreeMap::<Author, BTreeSet<InodeId>>::new();
        let mut firsts = BTreeMap::<InodeId, Position>::new();
        let mut files = BTreeSet::new();
        let mut keys = Vec::new();
        for entry in lost {
            firsts.entry(entry.origin.root).or_insert(entry.position);
            let inodes = changed.entry(entry.origin.author).or_default();
            for (key, step) in &entry.steps {
                let (file, other) = match step {
                    Step::Write { inode, .. } => (Some(*inode), None),
                    Step::Op(step) => (step.new_inode, step.op.main_inode()),
                };
                files.extend(file);
                inodes.extend(file.into_iter().chain(other));
                keys.push(*key);
            }
        }
        let mut paths = Vec::new();
        for held in &self.delegations {
            let Some(first) = firsts.get(&held.scope.root) else {
                continue;
            };
            for (top, below) in held.tree.paths_changed_from(*first) {
                let mut lost = unnamed(top, below);
                if !held.scope.adopts() {
                    lost.label = format!(".../{}", escaped(&held.scope.name));
                }
                paths.push(lost);
            }
        }
        if paths.is_empty() {
            // The changes are those of an earlier process, whose trees are unknown.
            let old = changed.values().flatten().filter(|it| !files.contains(it));
            paths.extend(old.map(|inode| unnamed(*inode, vec![Vec::new()])));
        }
        let loss = |(author, inodes)| Loss {
            author,
            cause: cause.to_owned(),
            inodes,
        };
        Damage {
            losses: changed.into_iter().map(loss).collect(),
            files,
            paths,
            keys,
        }
    }

    /// Stops the authors and the trees of the taken entries, which are lost.
    pub(super) fn lose_taken(&mut self, cause: &Error) -> Damage {
        let cause = match cause.code {
            Code::SessionLost => "the session has expired or was evicted",
            _ => &cause.text,
        };
        let damage = self.damage(self.queue.taken(), cause);
        for (_, step) in self.queue.taken().flat_map(|entry| &entry.steps) {
            if let Step::Op(step) = step {
                self.lost_inodes.extend(step.new_inode);
            }
        }
        for held in &mut self.delegations {
            let mut lost = self.queue.taken();
            if lost.any(|entry| entry.origin.root == held.scope.root) {
                held.phase = Phase::Damaged;
            }
        }
        for loss in &damage.losses {
            self.add_loss(loss.clone());
        }
        damage
    }

    /// Stops the author of a loss.
    pub fn add_loss(&mut self, loss: Loss) {
        let key = self.journal.add(|| Fact::Loss(loss.clone()));
        self.last_losses.insert(loss.author, (key, loss.clone()));
        self.losses.insert(key, loss);
        self.loss_count += 1;
    }

    /// Checks that no loss satisfies `is_concerned`. An acknowledgement counts only for a loss before `barrier`, because
    /// the call may have waited for the changes of a later one.
    ///
    /// # Errors
    /// `Io`, with the cause of the first one.
    pub fn check_losses(
        &self,
        barrier: Barrier,
        is_concerned: impl Fn(&Loss) -> bool,
    ) -> Result<()> {
        let last = self.last_losses.values();
        let later = last.filter_map(|(key, loss)| (*key > barrier.key).then_some(loss));
        let mut all = self.losses.values().chain(later);
        let found = all.find(|loss| is_concerned(loss));
        found.map_or(Ok(()), |loss| Err(loss.error()))
    }

    /// Checks that the creation of an inode was not lost.
    ///
    /// # Errors
    /// `Io`, even after the loss is acknowledged.
    pub fn check_created(&self, inode: InodeId) -> Result<()> {
        if self.lost_inodes.contains(&inode) {
            let text = format!("inode {inode} was lost before it was committed");
            return Err(Error::new(Code::Io, text));
        }
        Ok(())
    }

    /// Lets an author make changes again, or all for `None`. Returns their losses.
    pub fn acknowledge(&mut self, author: Option<Author>) -> Vec<Loss> {
        let is_concerned = |_: &u64, loss: &mut Loss| author.is_none_or(|it| it == loss.author);
        let acknowledged = self.losses.extract_if(.., is_concerned);
        let acknowledged = acknowledged.inspect(|(key, _)| self.journal.remove(*key));
        acknowledged.map(|(_, loss)| loss).collect()
    }
}
