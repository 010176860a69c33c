//! Continues from the journal of an earlier process.
//!
//! A delegation belongs to a session, so the new process commits the queue in the session of the old one. It does not
//! know the trees, and must therefore finish that before it answers any call.

use super::WritebackCache;
use super::flush::NO_DEADLINE;
use super::journal::{Fact, Journal, JournalEntry, SentBatch};
use super::losses::Loss;
use super::queue::Author;
use quarry_common::ids::RequestNumber;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

/// The request numbers reserved for one process, more than it can use. Each process that continues a session starts at a
/// new multiple of this.
const NUMBERS_PER_PROCESS: u64 = 1 << 48;

#[doc(hidden)]
impl WritebackCache {
    /// Records the queue and the losses in `journal` from now on. The queue must be empty.
    pub fn keep_journal(&self, journal: Arc<dyn Journal>) {
        self.shared.update(|state, _| {
            for (key, loss) in &state.losses {
                journal.add(*key, JournalEntry(Fact::Loss(loss.clone())));
            }
            state.journal.journal = Some(journal);
        });
    }

    /// Commits the queue of a dead process, and takes over its losses. This waits through any outage, and while the
    /// cluster is full. Reopen the files of that process first, and end its sessions afterwards.
    ///
    /// The progress is recorded in the `old` journal, whose `entries` these are, so another crash loses nothing.
    pub async fn replay(&self, old: Arc<dyn Journal>, entries: Vec<(u64, JournalEntry)>) {
        let facts = entries.into_iter().map(|(key, entry)| (key, entry.0));
        let mut facts: BTreeMap<u64, Fact> = facts.collect();
        let last_key = facts.keys().next_back().copied().unwrap_or_default();
        for (key, fact) in facts.clone() {
            if let Fact::Sent(sent) = fact {
                for key in self.resend(sent).await.into_iter().chain([key]) {
                    facts.remove(&key);
                    old.remove(key);
                }
            }
        }
        let own = self.shared.update(|state, _| {
            state.journal.last_key = state.journal.last_key.max(last_key);
            state.journal.journal.replace(old)
        });
        let mut sessions = facts.values().filter_map(|fact| match fact {
            Fact::Step(origin, _) => Some(origin.session),
            _ => None,
        });
        // Any earlier session has ended.
        let session = sessions.next_back();
        if let Some(session) = session {
            let earlier = facts.values().filter(|it| matches!(it, Fact::Resumed));
            let last = RequestNumber((earlier.count() as u64 + 1) * NUMBERS_PER_PROCESS);
            (self.shared).update(|state, _| state.journal.add(|| Fact::Resumed));
            self.shared.sessions(session.shard()).resume(session, last);
        }
        self.shared.update(|state, now| {
            for (key, fact) in facts {
                match fact {
                    Fact::Step(origin, step) => {
                        state.queue.push(origin, (key, step), None, now.instant);
                    }
                    Fact::Loss(loss) => {
                        state.losses.insert(key, loss);
                        state.loss_count += 1;
                    }
                    Fact::Sent(_) | Fact::Resumed => {}
                }
            }
        });
        self.return_all_patiently().await;
        if let Some(session) = session {
            self.shared.sessions(session.shard()).abandon(session);
        }
        self.shared.update(|state, _| state.journal.journal = None);
        if let Some(own) = own {
            self.keep_journal(own);
        }
    }

    /// Learns the outcome of a request by sending it again. Returns the keys of the steps that are committed.
    async fn resend(&self, sent: SentBatch) -> Vec<u64> {
        let sessions = self.shared.sessions(sent.origin.session.shard());
        let request = (sent.origin.session, sent.number);
        let act_as = sent.origin.act_as.as_deref();
        let deadline = Instant::now() + NO_DEADLINE;
        let reply = sessions.resend(request, act_as, sent.op, deadline).await;
        // After a refusal the flusher sends the steps again. An unknown outcome has ended the session, so it cannot.
        let applied = reply.and_then(|reply| self.shared.handle_applied(reply));
        applied.map_or(Vec::new(), |()| sent.keys)
    }

    /// Stops an author whose changes an earlier process has lost.
    pub fn record_loss(&self, author: Author, cause: String) {
        let loss = Loss {
            author,
            cause,
            inodes: Default::default(),
        };
        tracing::error!("{}", loss.error());
        self.shared.update(|state, _| state.add_loss(loss));
    }
}
