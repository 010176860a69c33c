//! Requests the adoption of the directories in which a change is about to be made, and lists them.

use super::delegation::{Delegation, FIRST_INODES};
use super::{Requesting, UNSUPPORTED_BACKOFF, WritebackCache};
use crate::client::Client;
use crate::meta::unexpected;
use quarry_common::error::{Code, Error, Kind, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::delegation::{ADOPTED_ENTRIES_MAX, DelegationOp, DelegationReply};
use quarry_common::wire::meta::{Attr, DirEntry, Op};
use std::time::Instant;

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
        let Err(error) = Box::pin(self.adopt(client, dir, most)).await else {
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

    async fn adopt(&self, client: &Client, dir: InodeId, entries_max: u64) -> Result<()> {
        if self.shared.client.stat_inode(dir).await?.size > entries_max {
            return Ok(());
        }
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
            let granted = (adoption.time, Instant::now());
            let mut held = Delegation::empty(session, adoption.root, start, granted);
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
        let (client, most) = (&self.shared.client, ADOPTED_ENTRIES_MAX as u32);
        let mut entries = {
            let (cached, now) = (client.metadata_cache_of(dir.inode), Instant::now());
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
