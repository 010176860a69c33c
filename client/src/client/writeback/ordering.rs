//! The calls that wait for the queue, or report its losses.

use super::queue::Author;
use super::state::{Answer, State};
use super::{WritebackCache, WritebackProgress};
use crate::client::Client;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, Uid};
use std::time::Duration;

/// The pause before a wait for the whole queue is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

impl Client {
    /// The user whose changes a [`WritebackCache`] keeps in order with those of this client.
    #[doc(hidden)]
    pub fn author(&self) -> Author {
        Author::of(&self.context.act_as)
    }
}

impl WritebackCache {
    async fn wait(&self, mut attempt: impl FnMut(&mut State) -> Result<Answer<()>>) -> Result<()> {
        let answer = self.shared.answer(|state, _| attempt(state));
        answer.await.map(drop)
    }

    /// Commits an inode's queued changes and leaves it to the [`Client`] from now on. For a directory, this returns the
    /// delegation. With `is_for_change`, all earlier changes are committed, so that the next one cannot overtake them.
    ///
    /// # Errors
    /// `Unreachable`, `ClusterFull`. With `is_for_change`, `Io` after a loss.
    pub async fn hand_over(&self, inode: InodeId, is_for_change: bool) -> Result<()> {
        if is_for_change {
            self.sync_all().await?;
        }
        self.wait(|state| state.hand_over(inode, None)).await
    }

    /// Waits until all changes so far are committed or lost. [`WritebackCache::check`] tells which. Cancel-safe.
    ///
    /// # Errors
    /// `Unreachable`, `ClusterFull`. The changes stay queued.
    pub async fn flush(&self) -> Result<()> {
        let last = self.shared.update(|state, _| state.queue.last());
        (self.wait(|state| state.after(|entry| entry.position <= last))).await
    }

    /// Reports a loss of changes. For `None` it does so once, and changes are accepted again. For an inode it does so
    /// until then, so that one caller cannot hide the loss from another.
    ///
    /// # Errors
    /// `Io`. The text names the cause, and the log has the paths.
    pub fn check(&self, inode: Option<InodeId>) -> Result<()> {
        self.check_for(None, inode)
    }

    /// Like [`WritebackCache::check`], but only for the changes of an ordinary `user`, and for those of `inode`.
    ///
    /// # Errors
    /// Same as [`WritebackCache::check`].
    pub fn check_for(&self, user: Option<Uid>, inode: Option<InodeId>) -> Result<()> {
        self.shared.update(|state, _| {
            let is_ordinary = |uid: &Uid| *uid != Uid(0) && *uid != state.user.uid;
            let author = user.filter(is_ordinary).map(|uid| Author(Some(uid)));
            let result = state.check_losses(state.barrier(), |loss| {
                author.is_none_or(|author| author == loss.author)
                    || inode.is_some_and(|inode| loss.inodes.contains(&inode))
            });
            if inode.is_none() {
                state.acknowledge(author);
            }
            result
        })
    }

    /// Makes all queued changes due, and returns the progress so far.
    pub fn hurry(&self) -> WritebackProgress {
        self.shared.update(|state, _| {
            state.queue.hurry(state.queue.last());
            WritebackProgress {
                queued: state.queue.last().0,
                settled: state.queue.settled().0,
                losses: state.loss_count,
            }
        })
    }

    /// Like [`WritebackCache::return_all`], but waits without a limit.
    pub(super) async fn return_all_patiently(&self) {
        while self.return_all().await.is_err() {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Commits all changes and returns all delegations. Changes that are still queued after `timeout` are logged as
    /// lost.
    ///
    /// # Errors
    /// `Io` if any change was lost since the cache was created, even if that was reported before.
    pub async fn close(&self, timeout: Duration) -> Result<()> {
        let _elapsed = tokio::time::timeout(timeout, self.return_all_patiently()).await;
        let cause = format!(
            "the cluster did not take them within {} s",
            timeout.as_secs()
        );
        let (earlier, left) = self.shared.update(|state, _| {
            (
                state.loss_count,
                state.damage(state.queue.entries(), &cause),
            )
        });
        self.shared.report(&left).await;
        if earlier == 0 && left.losses.is_empty() {
            return Ok(());
        }
        let text = "some changes were not committed: the log lists their paths";
        Err(Error::new(Code::Io, text))
    }
}

/// The methods that wait are cancel-safe. They fail with `Unreachable`, with `ClusterFull` if a change that they wait for
/// lacks space, and with `Io` if it is lost.
#[doc(hidden)]
impl WritebackCache {
    /// Waits until an author's changes so far are committed. Call this before any change that bypasses the cache.
    pub async fn commit(&self, author: Author) -> Result<()> {
        let barrier = self.shared.update(|state, _| state.barrier());
        (self.wait(|state| state.in_order((author, barrier), None))).await
    }

    /// Like [`WritebackCache::commit`], and hands over the inode that is about to be changed.
    pub async fn hand_over_for(&self, author: Author, inode: InodeId) -> Result<()> {
        let barrier = self.shared.update(|state, _| state.barrier());
        (self.wait(|state| state.hand_over(inode, Some((author, barrier))))).await
    }

    /// Like [`WritebackCache::commit`], and also waits for the changes of other users to an inode.
    pub async fn sync(&self, author: Author, inode: InodeId) -> Result<()> {
        let (barrier, last) = self.shared.update(|state, _| {
            let held = state.find(inode).map(|at| &state.delegations[at]);
            let last = held.map(|held| held.tree.node(inode).last);
            (state.barrier(), last)
        });
        self.wait(|state| {
            state.check_losses(barrier, |loss| loss.inodes.contains(&inode))?;
            state.check_created(inode)?;
            match state.in_order((author, barrier), None)? {
                Answer::Remote => state.after(|entry| Some(entry.position) == last),
                waits => Ok(waits),
            }
        })
        .await
    }

    /// Like [`WritebackCache::commit`] for all authors.
    pub async fn sync_all(&self) -> Result<()> {
        let barrier = self.shared.update(|state, _| state.barrier());
        self.flush().await?;
        (self.shared).update(|state, _| state.check_losses(barrier, |_| true))
    }

    /// Commits all changes and returns all delegations. The cache stays usable.
    pub async fn return_all(&self) -> Result<()> {
        self.wait(State::return_all).await
    }

    /// Describes the unacknowledged losses of an author, or of all for `None`.
    pub fn losses(&self, author: Option<Author>) -> Vec<String> {
        self.shared.update(|state, _| {
            let all = state.losses.values();
            let own = all.filter(|loss| author.is_none_or(|author| author == loss.author));
            own.map(|loss| loss.describe()).collect()
        })
    }

    /// Lets an author make changes again, or all for `None`. Returns the descriptions of their losses, which no longer
    /// count.
    pub fn acknowledge(&self, author: Option<Author>) -> Vec<String> {
        self.shared.update(|state, _| {
            let losses = state.acknowledge(author);
            state.loss_count -= losses.len() as u64;
            losses.iter().map(|loss| loss.describe()).collect()
        })
    }
}
