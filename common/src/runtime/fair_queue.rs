//! Admission control that shares a resource fairly: among users first, and then among each user's clients.
//!
//! A queue has a number of *slots*, and a request holds some of them while it is served. Three rules apply:
//!
//! - Of the slots that other users leave, a user gets seven eighths and a single client three quarters. A light user
//!   therefore rarely waits.
//! - Freed slots go to the waiting user who holds the fewest, and in turns among equals. The same rule chooses among
//!   that user's clients.
//! - A request that cannot be served before its sender gives up is refused with `Overloaded`, before any work is done.

mod backlog;
mod state;
#[cfg(test)]
mod tests;

use crate::error::{Code, Error, Result};
use crate::ids::Uid;
use crate::sync::lock;
use crate::trace::{self, Phase};
use crate::wire::meta::workers::{RefusalCount, UserLoad};
use backlog::Backlog;
use state::State;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The owner of a share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum User {
    Known(Uid),
    /// A party without a uid, identified by the number of its first client.
    Other(u64),
}

/// One user's requests on one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientId {
    user: User,
    number: u64,
}

impl ClientId {
    /// The server's own background work.
    pub const BACKGROUND: ClientId = ClientId::alone(0);

    const fn alone(number: u64) -> ClientId {
        let user = User::Other(number);
        ClientId { user, number }
    }

    /// An id that is new in this process. It has a whole share, like a user.
    pub fn unique() -> ClientId {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        ClientId::alone(NEXT.fetch_add(1, Ordering::Relaxed))
    }

    /// This connection's id, counted within the share of `uid`.
    #[doc(hidden)]
    #[must_use]
    pub fn of_user(self, uid: Uid) -> ClientId {
        let user = User::Known(uid);
        ClientId { user, ..self }
    }

    /// This connection's id, counted within the share to which `other` belongs.
    #[doc(hidden)]
    #[must_use]
    pub fn sharing_with(self, other: ClientId) -> ClientId {
        let user = other.user;
        ClientId { user, ..self }
    }

    fn uid(self) -> Option<Uid> {
        match self.user {
            User::Known(uid) => Some(uid),
            User::Other(_) => None,
        }
    }
}

/// Counts the refusals of a server's queues, and each user's waits in them. Clones share the counts.
#[derive(Clone, Debug, Default)]
pub struct Refusals(Arc<Mutex<Backlog>>);

impl Refusals {
    /// The count, for a report.
    pub fn report(&self) -> RefusalCount {
        lock(&self.0).refusals(Instant::now())
    }

    /// The users with the largest parts of the backlog, largest first. Empty unless the queues were congested in the
    /// last minute.
    #[doc(hidden)]
    pub fn busiest_users(&self) -> Vec<UserLoad> {
        lock(&self.0).busiest(Instant::now())
    }
}

/// The size of a [`FairQueue`].
#[derive(Clone, Copy, Debug)]
pub struct Capacity {
    /// The slots. The last request that is admitted may exceed them by its cost.
    pub slots: usize,
    /// The requests that may wait. One client alone gets half of these places, and one user three quarters.
    pub waiting: usize,
}

/// Admits the requests of many clients to one resource. Clones share the queue.
#[derive(Clone, Debug)]
pub struct FairQueue(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// The message of a refusal.
    refusal: String,
    refusals: Refusals,
    state: Mutex<State>,
}

/// The slots of an admitted request, which are freed when it is dropped.
#[derive(Debug)]
#[must_use]
pub struct Permit {
    queue: FairQueue,
    client: ClientId,
    cost: usize,
    /// Set if the request had to wait. It is still waiting while its client lists the ticket.
    ticket: Option<u64>,
}

impl FairQueue {
    /// Creates a queue. Its refusals say that `owner` is overloaded with `work`, and are added to `refusals`.
    pub fn new(owner: &str, work: &str, capacity: Capacity, refusals: &Refusals) -> FairQueue {
        FairQueue(Arc::new(Shared {
            refusal: format!("{owner} is overloaded with {work}: try again later"),
            refusals: refusals.clone(),
            state: Mutex::new(State::new(capacity)),
        }))
    }

    /// Gives a waiting client this many slots in a row, for work that is cheaper in batches.
    #[must_use]
    pub fn with_quantum(self, quantum: usize) -> FairQueue {
        lock(&self.0.state).quantum = quantum.max(1);
        self
    }

    /// Limits each user to this many slots while another user is active.
    ///
    /// Admitted requests proceed at the same speed. If fewer of them than the slots saturate the resource, then without
    /// this limit its rate is divided by the number of requests that each user keeps open.
    #[doc(hidden)]
    pub fn set_contended_limit(&self, slots: usize) {
        lock(&self.0.state).contended_limit = Some(slots.max(1));
    }

    /// Waits for `cost` slots, for at most `wait`. Cancel-safe.
    ///
    /// # Errors
    /// `Overloaded` if the time runs out, or if too many of the client's or its user's requests are waiting.
    pub async fn admit(&self, client: ClientId, cost: usize, wait: Duration) -> Result<Permit> {
        let (ticket, granted) = {
            let mut state = lock(&self.0.state);
            if state.try_grant(client, cost) {
                return Ok(self.permit(client, cost, None));
            }
            let queued = if wait.is_zero() { None } else { state.enqueue(client, cost) };
            queued.ok_or_else(|| self.refuse(client))?
        };
        let permit = self.permit(client, cost, Some(ticket));
        let _timer = trace::phase(Phase::Queue);
        let began = Instant::now();
        let outcome = tokio::time::timeout(wait, granted).await;
        if let Some(uid) = client.uid() {
            let now = Instant::now();
            lock(&self.0.refusals.0).add_wait(uid, now.duration_since(began), now);
        }
        match outcome {
            Ok(_) => Ok(permit),
            Err(_) => Err(self.refuse(client)),
        }
    }

    /// Takes slots even if none are free, for work that was admitted earlier and resumes.
    pub fn resume(&self, client: ClientId, cost: usize) -> Permit {
        lock(&self.0.state).grant(client, cost);
        self.permit(client, cost, None)
    }

    fn permit(&self, client: ClientId, cost: usize, ticket: Option<u64>) -> Permit {
        Permit {
            queue: self.clone(),
            client,
            cost,
            ticket,
        }
    }

    fn refuse(&self, client: ClientId) -> Error {
        lock(&self.0.refusals.0).add_refusal(client.uid(), Instant::now());
        Error::new(Code::Overloaded, self.0.refusal.clone())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        lock(&self.queue.0.state).release(self.client, self.cost, self.ticket);
    }
}
