//! Requests the adoption of the directories in which a change is about to be made, and lists them.

use super::candidates::ENTRIES_PER_CHANGE;
use super::delegation::{Delegation, FIRST_INODES};
use super::state::State;
use super::{Requesting, UNSUPPORTED_BACKOFF, WritebackCache};
use crate::client::Client;
use crate::meta::unexpected;
use futures::future::join_all;
use quarry_common::error::{Code, Error, Kind, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::delegation::{ADOPTED_ENTRIES_MAX, DelegationOp, DelegationReply};
use quarry_common::wire::meta::{Attr, DirEntry, FileKind, Op};
use std::time::{Duration, Instant};

/// The most directories that are adopted before their first change.
const AHEAD_MAX: usize = 16;

/// The wait for a listing of the siblings. It lasts longer if one of them is delegated to a client that is stuck.
const SIBLINGS_TIMEOUT: Duration = Duration::from_secs(1);

impl WritebackCache {
    /// Adopts the directories whose names an operation changes, if that pays.
    ///
    /// # Errors
    /// `Unreachable`. The operation would wait as long again.
    pub(super) async fn adopt_for(&self, client: &Client, op: &Op) -> Result<()> {
        match op {
            Op::Create { parent, .. }
            | Op::Mkdir { parent, .. }
            | Op::MakeNode { parent, .. }
            | Op::Symlink { parent, .. }
            | Op::Unlink { parent, .. } => self.consider(client, *parent).await,
            Op::Rename { from, to, .. } => {
                self.consider(client, *from).await?;
                if from != to {
                    self.consider(client, *to).await?;
                }
                Ok(())
            }
            Op::Rmdir { parent, name } => {
                self.consider(client, *parent).await?;
                // It must be known to be empty.
                match self.shared.update(|state, _| state.entry(*parent, name)) {
                    Some(victim) => self.consider(client, victim).await,
                    None => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    async fn consider(&self, client: &Client, dir: InodeId) -> Result<()> {
        let most = self.shared.update(|state, now| match state.find(dir) {
            Some(_) => None,
            None => state.candidates.handle_change(dir, now.instant),
        });
        let Some(most) = most else {
            return Ok(());
        };
        let Err(error) = Box::pin(self.adopt_with_siblings(client, dir, most)).await else {
            return Ok(());
        };
        tracing::debug!(%error, "changes wait for the cluster");
        self.shared.update(|state, now| {
            state.candidates.handle_failed(dir, now.instant);
            if error.code == Code::NotSupported {
                state.candidates.unsupported_until = Some(now.instant + UNSUPPORTED_BACKOFF);
            }
        });
        if error.code == Code::UnknownOutcome || error.kind() == Kind::Unavailable {
            return Err(Error::new(Code::Unreachable, error.text));
        }
        Ok(())
    }

    /// Adopts a directory of at most `entries_max` entries. During a tree walk, the next siblings share its commit.
    async fn adopt_with_siblings(
        &self,
        client: &Client,
        dir: InodeId,
        entries_max: u64,
    ) -> Result<()> {
        // A second request for a directory would be declined, and its change would then recall the first.
        let turn = self.shared.adopting.lock();
        let _turn = (tokio::time::timeout_at(client.context.meta_deadline().into(), turn).await)
            .map_err(|_| Error::new(Code::Unreachable, "timed out waiting for the cluster"))?;
        if self.contains(dir) {
            return Ok(());
        }
        let attr = self.shared.client.stat_inode(dir).await?;
        if attr.size > entries_max {
            return Ok(());
        }
        let siblings = tokio::time::timeout(SIBLINGS_TIMEOUT, self.next_siblings(&attr)).await;
        let siblings = siblings.ok().and_then(Result::ok).unwrap_or_default();
        let ahead = siblings.into_iter().map(|sibling| async move {
            if let Err(error) = self.adopt(client, sibling).await {
                tracing::debug!(%error, "cannot adopt a directory ahead");
            }
        });
        tokio::join!(self.adopt(client, dir), join_all(ahead)).0
    }

    /// The small directories that a walk in the order of names reaches after `dir`.
    async fn next_siblings(&self, dir: &Attr) -> Result<Vec<InodeId>> {
        let is_walk = |state: &mut State, _| state.candidates.handle_adopting(dir.parent);
        if !self.shared.update(is_walk) {
            return Ok(Vec::new());
        }
        let parent = self.shared.client.stat_inode(dir.parent).await?;
        if parent.size > AHEAD_MAX as u64 * ENTRIES_PER_CHANGE {
            return Ok(Vec::new());
        }
        let entries = self.entries_of(&parent).await?.into_iter();
        let later = entries.skip_while(|entry| entry.inode != dir.inode).skip(1);
        let small = (later.filter_map(|entry| entry.attr))
            .filter(|it| it.kind == FileKind::Directory && it.size <= ENTRIES_PER_CHANGE);
        Ok(self.shared.update(|state, now| {
            let is_wanted = |dir: &InodeId| {
                state.find(*dir).is_none() && state.candidates.is_free(*dir, now.instant)
            };
            let wanted = small.map(|it| it.inode).filter(is_wanted);
            wanted.take(AHEAD_MAX).collect()
        }))
    }

    async fn adopt(&self, client: &Client, dir: InodeId) -> Result<()> {
        let act_as = &client.context.act_as;
        let join = self.shared.update(|state, now| {
            let may = state.begin_request(dir.shard(), now.instant);
            may.then(|| state.joinable(act_as))
        });
        let Some(join) = join else {
            return Ok(());
        };
        let mut requesting = Requesting::new(&self.shared);
        let inodes = FIRST_INODES;
        let op = DelegationOp::Adopt { dir, join, inodes };
        let (session, DelegationReply::Adopted(adoption)) =
            requesting.send(client, dir, op).await?
        else {
            return Err(unexpected("an adopted directory"));
        };
        requesting.finish(adoption.start.map(|start| {
            let mut held = Delegation::empty(session, adoption.root, start, Instant::now());
            held.act_as.clone_from(act_as);
            held
        }));
        // Any change since the adoption has ended the delegation, so that the listing is not used.
        let entries = self.entries_of(&adoption.attr).await?;
        self.shared
            .update(|state, now| state.handle_adopted(*adoption, entries, now.instant));
        Ok(())
    }

    /// Lists a directory, from the metadata cache if that has this version of it.
    async fn entries_of(&self, dir: &Attr) -> Result<Vec<DirEntry>> {
        let client = &self.shared.client;
        let most = ADOPTED_ENTRIES_MAX as u32;
        let mut entries = {
            let cached = client.metadata_cache_of(dir.inode);
            let now = Instant::now();
            let same = (cached.attr(dir.inode, now)).filter(|it| it.modified_at == dir.modified_at);
            let all = same.and_then(|_| cached.entries(dir.inode, most as usize, now));
            all.unwrap_or_default()
        };
        while (entries.len() as u64) < dir.size {
            let after = entries.last().map(|last| &last.name[..]);
            // With attributes, so that later lookups need no request.
            let page = client.list_page(dir.inode, after, most, true).await?;
            if page.entries.is_empty() {
                return Err(Error::new(Code::Changed, "the directory has changed"));
            }
            entries.extend(page.entries);
        }
        Ok(entries)
    }
}
