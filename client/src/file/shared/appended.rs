//! Buffered appends. Records are committed in the background at the current end of the file, and those that arrive
//! during a commit are batched into the next, so a log writer does not wait for each line.

use super::SharedFile;
use bytes::{Bytes, BytesMut};
use quarry_common::error::{Error, Result};
use quarry_common::token::OpenFileToken;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Maximum number of appended bytes that are buffered.
const WAITING_MAX: u64 = 4 << 20;

/// Appended data that is not committed yet.
#[derive(Default)]
pub(super) struct Appended {
    waiting: BytesMut,
    /// Bytes that are being committed.
    pub(super) committing: u64,
    /// How often appended data was lost, and the most recent cause. Each writer is notified once. The file itself stays
    /// usable.
    losses: u64,
    lost: Option<Error>,
}

impl Appended {
    /// Returns the number of uncommitted bytes.
    pub(super) fn len(&self) -> u64 {
        self.waiting.len() as u64 + self.committing
    }

    /// Whether everything is committed.
    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl SharedFile {
    /// Appends `bytes` atomically at the end of the file, without waiting for the commit if the data can be buffered.
    /// It is durable and visible to other clients after [`SharedFile::sync`]; [`SharedFile::check_appended`] reports
    /// losses.
    ///
    /// # Errors
    /// `AccessDenied` if the user that the client acts as may not write, or the failure of an earlier write.
    pub async fn append_deferred(self: &Arc<Self>, bytes: Bytes) -> Result<()> {
        let reported = AtomicU64::new(self.appended_losses());
        self.append_unless_lost(bytes, &reported).await
    }

    /// Like [`SharedFile::check_appended`] and [`SharedFile::append_deferred`] in one step. A record thus never follows a
    /// gap that its writer does not know of.
    #[doc(hidden)]
    pub async fn append_unless_lost(
        self: &Arc<Self>,
        bytes: Bytes,
        reported: &AtomicU64,
    ) -> Result<()> {
        self.reader.check_not_restored()?;
        self.check_access(OpenFileToken::WRITE).await?;
        self.sync_siblings().await;
        let has_space = self.budget.has_space();
        let is_taken = self.change(|state| {
            let waits = match state.appended.len() {
                0 => !state.is_settled(),
                len => !has_space || len >= WAITING_MAX,
            };
            let has_gap = state.appended.losses > reported.load(Ordering::Relaxed);
            if waits || has_gap || state.failed.is_some() {
                return false;
            }
            state.appended.waiting.extend_from_slice(&bytes);
            true
        });
        if !is_taken {
            self.check_appended(reported)?;
            self.commit_own_writes().await?;
            self.check_appended(reported)?;
            return self.append(bytes).await.map(drop);
        }
        self.start_write_back();
        self.due.notify_one();
        Ok(())
    }

    /// Whether data from [`SharedFile::append_deferred`] is buffered or being committed.
    #[doc(hidden)]
    pub fn is_appending(&self) -> bool {
        !self.state().appended.is_empty()
    }

    /// Returns how often data accepted by [`SharedFile::append_deferred`] was lost. A new writer uses this as its
    /// initial counter for [`SharedFile::check_appended`].
    pub fn appended_losses(&self) -> u64 {
        self.state().appended.losses
    }

    /// Reports to the current writers that an earlier process has lost their appends.
    #[doc(hidden)]
    pub fn handle_appends_lost(&self, why: Error) {
        let appended = &mut self.state().appended;
        (appended.losses, appended.lost) = (appended.losses + 1, Some(why));
    }

    /// Checks whether deferred appends were lost. Call this after a sync. `reported` is the caller's own count of the
    /// losses that it has seen, which this call updates.
    ///
    /// # Errors
    /// The cause of the most recent loss, once per counter.
    pub fn check_appended(&self, reported: &AtomicU64) -> Result<()> {
        let (losses, why) = {
            let appended = &self.state().appended;
            (appended.losses, appended.lost.clone())
        };
        match why {
            Some(error) if reported.swap(losses, Ordering::Relaxed) != losses => {
                Err(self.named(error))
            }
            _ => Ok(()),
        }
    }

    /// Commits buffered appends, so that they have offsets before the file is read or its size reported.
    pub(super) async fn place_appended(self: &Arc<Self>) {
        if !self.state().appended.is_empty()
            && let Err(error) = self.commit_own_writes().await
        {
            // The writer will receive the error.
            tracing::debug!("{error}");
        }
    }

    /// Commits buffered appends. The caller holds the write-back lock.
    pub(super) async fn commit_appended(&self) {
        let bytes = self.change(|state| {
            let bytes = std::mem::take(&mut state.appended.waiting).freeze();
            state.appended.committing = bytes.len() as u64;
            bytes
        });
        if bytes.is_empty() {
            return;
        }
        let lost = self.append_now(bytes).await.err();
        if let Some(error) = &lost {
            tracing::warn!("{}: appended data was lost: {error}", self.name);
        }
        self.change(|state| {
            state.appended.committing = 0;
            if lost.is_some() {
                // The later records would follow a gap.
                state.appended.waiting.clear();
                state.appended.losses += 1;
                state.appended.lost = lost;
            }
        });
        self.fewer.notify_waiters();
    }
}
