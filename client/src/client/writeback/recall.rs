//! The task that listens for recalls, and keeps track of the session's lease, while the client holds a delegation.

use super::Shared;
use super::state::Lease;
use quarry_common::error::Code;
use quarry_common::ids::SessionId;
use quarry_common::wire::meta::delegation::RECALL_POLL_WAIT;
use quarry_common::wire::meta::{MetaBody, MetaReply};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The timeout of one poll, with its retries.
const POLL_TIMEOUT: Duration = RECALL_POLL_WAIT.saturating_mul(4);

/// The pause after a failed poll.
const PAUSE: Duration = Duration::from_millis(100);

/// The pause after the recall of a delegation whose grant has not arrived.
const GRANT_PAUSE: Duration = Duration::from_millis(5);

/// The lease is confirmed again after this many sixths of it.
const CONFIRM_AFTER_SIXTHS: u32 = 2;

/// Runs the task. It never ends.
pub async fn run(shared: Arc<Shared>) {
    loop {
        let poll = shared.update(|state, _| {
            // Read under the lock, so that every known delegation is at most as new as this session.
            let current = shared.sessions(state.shard).current();
            state.handle_session(current);
            (state.next_poll()).filter(|poll| Some(poll.session) == current)
        });
        let Some(poll) = poll else {
            shared.polling.notified().await;
            continue;
        };
        let session = poll.session;
        shared.confirm_lease(session).await;
        let body = MetaBody::AwaitRecall(poll);
        let deadline = Instant::now() + POLL_TIMEOUT;
        let shard = shared.client.context.shared.shards.get(session.shard());
        match shard.meta.call(None, body, deadline).await {
            Ok(MetaReply::Recalled(roots)) => {
                for root in &roots {
                    tracing::debug!(%root, "a delegation is recalled");
                }
                if !shared.update(|state, now| state.handle_recalled(session, &roots, now.instant))
                {
                    sleep(GRANT_PAUSE).await;
                }
            }
            Err(error) if error.code == Code::SessionLost => shard.sessions.handle_lost(session),
            // The certificate is revoked. A commit reports that.
            Err(error) if error.code == Code::WrongRole => {
                shared.update(|state, _| state.handle_session(None));
                sleep(PAUSE).await;
            }
            failed => {
                tracing::debug!(error = ?failed.err(), "cannot poll for recalls");
                sleep(PAUSE).await;
            }
        }
    }
}

impl Shared {
    /// Renews the session if the confirmed lease is getting old. Also fetches the user's groups, on which predictions
    /// depend.
    async fn confirm_lease(&self, session: SessionId) {
        let (lease, from) = self.update(|state, now| (state.lease, now));
        if lease.is_some_and(|lease| lease.is_within(CONFIRM_AFTER_SIXTHS, session, from)) {
            return;
        }
        let user = tokio::time::timeout(POLL_TIMEOUT, self.client.user());
        let sessions = self.sessions(session.shard());
        let (len, user) = tokio::join!(sessions.renew_now(session), user);
        self.update(|state, _| {
            if let Ok(Ok(user)) = user
                && !state.is_machine
            {
                state.user = super::caller_of(user);
            }
            if let Some(len) = len {
                state.lease = Some(Lease { session, from, len });
            }
        });
        self.changed.notify_waiters();
    }
}
