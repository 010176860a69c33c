//! Having back what was removed, and for how long that is possible.

use crate::client::Client;
use crate::client::namespace::shown;
use crate::context::attr_of;
use crate::meta::unexpected;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, Version};
use quarry_common::limits::LIST_OPS_MAX;
use quarry_common::wire::meta::{Attr, FileKind, Op, Policy, Read, ReadReply, Removed};

/// What came of it.
#[derive(Debug)]
pub struct Undeleted {
    /// What has its name again.
    pub attr: Attr,
    /// What was in it and came back too, if it was a directory that was emptied name by name.
    pub names: u64,
    /// What did not, and why.
    pub failed: Vec<Error>,
}

impl Client {
    /// What was removed from the directory at a path and can be had back: by name, the oldest first.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `AccessDenied`.
    pub async fn removed(&self, path: &[u8]) -> Result<Vec<Removed>> {
        let dir = self.stat(path).await?.inode;
        let removed = self.removed_from(dir).await;
        removed.map_err(|error| error.context(shown(path)))
    }

    /// What had a name in a directory, the oldest first: without a look at all the others.
    async fn removed_as(&self, dir: InodeId, name: &[u8]) -> Result<Vec<Removed>> {
        let mut all: Vec<Removed> = Vec::new();
        loop {
            let after = all.last().map_or(Version(0), |last| last.at);
            let after = Some((name.to_vec(), after));
            let ReadReply::Removed(page) = self.read(Read::Removed { dir, after }).await? else {
                return Err(unexpected("removed names"));
            };
            let is_last = page.last().is_none_or(|last| last.name != name);
            all.extend(page.into_iter().take_while(|removed| removed.name == name));
            if is_last {
                return Ok(all);
            }
        }
    }

    async fn removed_from(&self, dir: InodeId) -> Result<Vec<Removed>> {
        let mut all: Vec<Removed> = Vec::new();
        loop {
            let after = all.last().map(|last| (last.name.clone(), last.at));
            match self.read(Read::Removed { dir, after }).await? {
                ReadReply::Removed(page) if page.is_empty() => return Ok(all),
                ReadReply::Removed(page) => all.extend(page),
                _ => return Err(unexpected("removed names")),
            }
        }
    }

    /// Gives what was removed from a path a name again, at `to`, which must be free: what went last, or at a version. A directory that was
    /// emptied name by name gets back what was removed from it since something was last put into it.
    ///
    /// # Errors
    /// `NotFound`: nothing of that name can be had back; `Exists`; `AccessDenied` for who could not have removed it.
    pub async fn undelete(&self, path: &[u8], at: Option<Version>, to: &[u8]) -> Result<Undeleted> {
        let place = self.resolve_parent(path).await.map_err(|mut error| {
            if error.code == Code::NotFound {
                error.text +=
                    ": if a directory on the way was removed as well, have that back first";
            }
            error
        })?;
        let dir = place.parent.inode;
        let all = self.removed_as(dir, &place.name).await?;
        let is_it = |removed: &&Removed| at.is_none_or(|at| removed.at == at);
        let removed = all.iter().rfind(is_it).ok_or_else(|| {
            let why = match all.is_empty() {
                true => "nothing of that name can be had back: it was not removed, or too long ago",
                false => {
                    "no version with that number can be had back: 'quarry undelete list' shows them"
                }
            };
            Error::new(Code::NotFound, format!("{}: {why}", shown(path)))
        })?;
        let target = match to == path {
            true => place.clone(),
            false => self.resolve_parent(to).await?,
        };
        let back = Op::Undelete {
            dir,
            name: removed.name.clone(),
            at: removed.at,
            to: target.parent.inode,
            to_name: target.name,
        };
        let attr = self.mutate(back).await.and_then(attr_of);
        let mut undeleted = Undeleted {
            attr: attr.map_err(|error| error.context(shown(to)))?,
            names: 0,
            failed: Vec::new(),
        };
        let was_emptied = |attr: &Attr| attr.kind == FileKind::Directory && attr.links == 0;
        let mut emptied = Vec::new();
        if was_emptied(&removed.attr) {
            emptied.push(removed.attr.inode);
        }
        while let Some(dir) = emptied.pop() {
            let all = self.removed_from(dir).await?;
            let last_named = all.iter().map(|removed| removed.named_at).max();
            // What went before was not in it when it was removed.
            let last: Vec<&Removed> = all
                .iter()
                .filter(|removed| Some(removed.at) > last_named)
                .collect();
            for some in last.chunks(LIST_OPS_MAX) {
                for (removed, back) in some.iter().zip(self.return_all(dir, some).await?) {
                    match back {
                        Ok(()) => {
                            undeleted.names += 1;
                            if was_emptied(&removed.attr) {
                                emptied.push(removed.attr.inode);
                            }
                        }
                        Err(error) => undeleted.failed.push(error.context(shown(&removed.name))),
                    }
                }
            }
        }
        Ok(undeleted)
    }

    /// Returns several names to their directory, in one step if nothing is refused.
    async fn return_all(&self, dir: InodeId, some: &[&Removed]) -> Result<Vec<Result<()>>> {
        let back = |removed: &&Removed| Op::Undelete {
            dir,
            name: removed.name.clone(),
            at: removed.at,
            to: dir,
            to_name: removed.name.clone(),
        };
        let all = Op::List {
            expectations: Vec::new(),
            ops: some.iter().map(back).collect(),
        };
        if self.mutate(all).await.is_ok() {
            return Ok(some.iter().map(|_| Ok(())).collect());
        }
        let mut done = Vec::with_capacity(some.len());
        for removed in some {
            done.push(match self.mutate(back(removed)).await {
                Err(error) if error.code == Code::Unreachable => return Err(error),
                back => back.map(drop),
            });
        }
        Ok(done)
    }

    /// What counts for the directory at a path.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `AccessDenied`.
    pub async fn policy(&self, path: &[u8]) -> Result<Policy> {
        let dir = self.stat(path).await?.inode;
        match self.read(Read::Policy { dir }).await {
            Ok(ReadReply::Policy(policy)) => Ok(policy),
            Ok(_) => Err(unexpected("a policy")),
            Err(error) => Err(error.context(shown(path))),
        }
    }

    /// How long what is removed from the directory at a path and those below can be had back, in seconds: 0 for not at all, `None` for
    /// what the directory above it says.
    ///
    /// # Errors
    /// As [`Client::policy`]; `NotPermitted` for who does not own it.
    pub async fn set_undelete(&self, path: &[u8], seconds: Option<u32>) -> Result<()> {
        let dir = self.stat(path).await?.inode;
        let set = self.mutate(Op::SetUndelete { dir, seconds }).await;
        set.map(drop).map_err(|error| error.context(shown(path)))
    }
}
