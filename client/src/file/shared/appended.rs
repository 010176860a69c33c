//! Records that go to the end of the file, wherever that is when they are committed. They are committed at once while whoever
//! appends goes on, those that come meanwhile together: who writes a log waits for none of its lines.

use super::SharedFile;
use bytes::{Bytes, BytesMut};
use quarry_common::error::{Error, Result};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// So many bytes at most wait while others are committed.
const WAITING_MAX: u64 = 4 << 20;

/// What was appended and is not committed.
#[derive(Default)]
pub(super) struct Appended {
    waiting: BytesMut,
    /// Bytes that are being committed.
    write_back: u64,
    /// How often some were lost, and why the last were: each who writes is told. All others are there, and the file is as good as
    /// before.
    losses: u64,
    lost: Option<Error>,
}

impl Appended {
    /// Bytes that are held.
    pub(super) fn len(&self) -> u64 {
        self.waiting.len() as u64 + self.write_back
    }

    /// Whether everything is committed.
    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl SharedFile {
    /// Adds bytes at the end of the file, wherever that is by then, whole: they are taken, and committed soon. Durable and seen by
    /// others after [`SharedFile::sync`].
    ///
    /// # Errors
    /// Why earlier bytes were lost.
    pub async fn append_deferred(self: &Arc<Self>, bytes: Bytes) -> Result<()> {
        let has_space = self.budget.has_space();
        let is_taken = self.change(|state| {
            let waits = match state.appended.len() {
                0 => !state.is_settled(),
                len => !has_space || len >= WAITING_MAX,
            };
            if waits || state.failed.is_some() {
                return false;
            }
            state.appended.waiting.extend_from_slice(&bytes);
            true
        });
        if !is_taken {
            return self.append(bytes).await.map(drop);
        }
        self.start_write_back();
        self.due.notify_one();
        Ok(())
    }

    /// How often bytes were lost that [`SharedFile::append_deferred`] took: what [`SharedFile::check_appended`] has told to who begins now.
    pub fn appended_losses(&self) -> u64 {
        self.state().appended.losses
    }

    /// Whether all is there that was appended, as far as is known; to be asked after a sync. `told` is the count of losses that the
    /// one who asks was told of.
    ///
    /// # Errors
    /// Why some is lost, once to each.
    pub fn check_appended(&self, told: &AtomicU64) -> Result<()> {
        let (losses, why) = {
            let appended = &self.state().appended;
            (appended.losses, appended.lost.clone())
        };
        match why {
            Some(error) if told.swap(losses, Ordering::Relaxed) != losses => Err(self.named(error)),
            _ => Ok(()),
        }
    }

    /// Gives what was appended its place, before somebody looks at the file.
    pub(super) async fn place_appended(self: &Arc<Self>) {
        if !self.state().appended.is_empty()
            && let Err(error) = self.exclusively(async |_| Ok(())).await
        {
            // Whoever writes is told.
            tracing::debug!("{error}");
        }
    }

    /// Commits what was appended, while nothing else leaves.
    pub(super) async fn commit_appended(&self) {
        let bytes = self.change(|state| {
            let bytes = std::mem::take(&mut state.appended.waiting).freeze();
            state.appended.write_back = bytes.len() as u64;
            bytes
        });
        if bytes.is_empty() {
            return;
        }
        let lost = self.append_now(bytes).await.err();
        if let Some(error) = &lost {
            tracing::warn!("{}: what was appended is lost: {error}", self.name);
        }
        self.change(|state| {
            state.appended.write_back = 0;
            if lost.is_some() {
                state.appended.losses += 1;
                state.appended.lost = lost;
            }
        });
        self.fewer.notify_waiters();
    }
}
