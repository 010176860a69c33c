//! The recalls in progress. This is soft state of the leader: after a failover, the waiting requests are resent and
//! start their recalls again.

use quarry_common::Result;
use quarry_common::ids::{InodeId, SessionId};
use quarry_common::sync::lock;
use quarry_metaserver_state::engine::delegations::Table;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;
use tokio::sync::Notify;

/// The delegations as the state machine last reported them, and which of them are recalled.
#[derive(Debug, Default)]
pub(crate) struct Recalls {
    /// Whether there are any delegations. Without them, a request takes no lock here.
    any: AtomicBool,
    inner: Mutex<Inner>,
    /// Wakes the holders' polls.
    started: Notify,
    /// Wakes the requests that wait for a recall.
    ended: Notify,
}

#[derive(Debug, Default)]
struct Inner {
    /// After the last entry that was written to the state.
    written: Arc<Table>,
    /// After the last entry that was applied, whose write may be in progress.
    applied: Arc<Table>,
    /// The holder of each recalled delegation, by root.
    recalled: BTreeMap<InodeId, SessionId>,
}

impl Inner {
    fn holder(&self, root: InodeId) -> Option<SessionId> {
        (self.applied.holder(root)).or_else(|| self.written.holder(root))
    }
}

impl Recalls {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        lock(&self.inner)
    }

    fn update(&self, mut inner: MutexGuard<'_, Inner>, table: Arc<Table>, is_written: bool) {
        if is_written {
            let before = inner.recalled.len();
            (inner.recalled).retain(|root, _| table.holder(*root).is_some());
            if inner.recalled.len() < before {
                self.ended.notify_waiters();
            }
            inner.written = Arc::clone(&table);
        }
        inner.applied = table;
        let any = !(inner.written.is_empty() && inner.applied.is_empty());
        self.any.store(any, Ordering::SeqCst);
    }

    /// A log entry changes the delegations. This is called before its write, and again afterwards.
    pub fn handle_table(&self, table: Arc<Table>, is_written: bool) {
        self.update(self.inner(), table, is_written);
    }

    /// Starts over as a new leader, whose state may have come from a Raft snapshot.
    pub fn reset(&self, load: impl FnOnce() -> Result<Table>) -> Result<()> {
        // Under the lock, so that the table cannot overwrite a newer one.
        let mut inner = self.inner();
        let table = Arc::new(load()?);
        inner.recalled.clear();
        self.update(inner, table, true);
        Ok(())
    }

    /// The delegations in the state; `None` only if there are none.
    pub fn written(&self) -> Option<Arc<Table>> {
        (self.any.load(Ordering::SeqCst)).then(|| Arc::clone(&self.inner().written))
    }

    /// The delegations once the current write has completed; `None` only if there are none.
    pub fn applied(&self) -> Option<Arc<Table>> {
        (self.any.load(Ordering::SeqCst)).then(|| Arc::clone(&self.inner().applied))
    }

    /// The session that holds a delegation.
    pub fn holder(&self, root: InodeId) -> Option<SessionId> {
        self.inner().holder(root)
    }

    /// Recalls those of the delegations that still exist.
    fn recall(&self, roots: &[InodeId]) {
        let mut inner = self.inner();
        let before = inner.recalled.len();
        for root in roots {
            if let Some(session) = inner.holder(*root) {
                inner.recalled.insert(*root, session);
            }
        }
        if inner.recalled.len() > before {
            self.started.notify_waiters();
        }
    }

    /// Recalls delegations, and waits until they have ended. False if one still exists at `until`.
    pub async fn recall_all(&self, roots: &[InodeId], until: Instant) -> bool {
        self.recall(roots);
        let have_ended = |inner: &Inner| roots.iter().all(|root| inner.holder(*root).is_none());
        let check = |inner: &Inner| have_ended(inner).then_some(());
        self.wait(&self.ended, until, check).await.is_some()
    }

    /// The recalled delegations of a session, except those that it is `returning`. Waits for one until `until`.
    pub async fn poll(
        &self,
        session: SessionId,
        returning: &[InodeId],
        until: Instant,
    ) -> Vec<InodeId> {
        let check = |inner: &Inner| {
            let recalled = inner.recalled.iter();
            let own = recalled.filter(|(_, holder)| **holder == session);
            let roots = own.map(|(root, _)| *root);
            let new: Vec<InodeId> = roots.filter(|root| !returning.contains(root)).collect();
            (!new.is_empty()).then_some(new)
        };
        let recalled = self.wait(&self.started, until, check).await;
        recalled.unwrap_or_default()
    }

    async fn wait<T>(
        &self,
        event: &Notify,
        until: Instant,
        check: impl Fn(&Inner) -> Option<T>,
    ) -> Option<T> {
        loop {
            // Created before the check, so that it receives every later notification.
            let notified = event.notified();
            let found = check(&self.inner());
            if found.is_some() || Instant::now() >= until {
                return found;
            }
            let _timed_out = tokio::time::timeout_at(until.into(), notified).await;
        }
    }
}
