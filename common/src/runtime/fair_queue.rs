//! Admission control that shares a resource fairly among clients.
//!
//! A queue has a number of *slots*, and a request holds some of them while it is served. Three rules apply:
//!
//! - A client gets more only while it holds less than three times what is free. One client alone therefore gets three
//!   quarters of the slots, and a client that holds little rarely waits.
//! - Freed slots go to the waiting client that holds the fewest, and in turns among equals.
//! - A request that cannot be served before its sender gives up is refused with `Overloaded`, before any work is done.

#[cfg(test)]
mod tests;

use crate::error::{Code, Error, Result};
use crate::sync::lock;
use crate::trace::{self, Phase};
use crate::wire::meta::workers::{RefusalCount, millis};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// A client may hold up to this many times the free slots.
const HELD_PER_FREE: usize = 3;

/// A party with a fair share, normally one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientId(u64);

impl ClientId {
    /// The server's own background work.
    pub const BACKGROUND: ClientId = ClientId(0);

    /// An id that is new in this process.
    pub fn unique() -> ClientId {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        ClientId(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

/// Counts the refusals of a server's queues. Clones share the count.
#[derive(Clone, Debug, Default)]
pub struct Refusals(Arc<Mutex<(u64, Option<Instant>)>>);

impl Refusals {
    fn add(&self) {
        let mut counted = lock(&self.0);
        *counted = (counted.0 + 1, Some(Instant::now()));
    }

    /// The count, for a report.
    pub fn report(&self) -> RefusalCount {
        let (count, last) = *lock(&self.0);
        RefusalCount {
            count,
            last_ms_ago: last.map(|at| millis(at.elapsed())),
        }
    }
}

/// The size of a [`FairQueue`].
#[derive(Clone, Copy, Debug)]
pub struct Capacity {
    /// The slots. The last request that is admitted may exceed them by its cost.
    pub slots: usize,
    /// The requests that may wait. One client alone gets half of these places.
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

#[derive(Debug)]
struct State {
    capacity: Capacity,
    /// The slots that a client gets in one turn.
    quantum: usize,
    used: usize,
    waiting: usize,
    /// The clients that hold slots or wait.
    clients: BTreeMap<ClientId, Client>,
    /// The waiting clients in the order of service: by quanta held, then by turn.
    order: BTreeSet<(usize, u64, ClientId)>,
    /// Numbers the turns and the waiting requests.
    last_ticket: u64,
}

#[derive(Debug, Default)]
struct Client {
    held: usize,
    /// When its last turn ended, or it began to wait.
    turn: u64,
    /// The slots that it has got in its current turn.
    got: usize,
    /// The costs of its waiting requests, by ticket.
    waiting: BTreeMap<u64, (usize, oneshot::Sender<()>)>,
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
            state: Mutex::new(State {
                capacity,
                quantum: 1,
                used: 0,
                waiting: 0,
                clients: BTreeMap::new(),
                order: BTreeSet::new(),
                last_ticket: 0,
            }),
        }))
    }

    /// Gives a waiting client this many slots in a row, for work that is cheaper in batches.
    #[must_use]
    pub fn with_quantum(self, quantum: usize) -> FairQueue {
        lock(&self.0.state).quantum = quantum.max(1);
        self
    }

    /// Waits for `cost` slots, for at most `wait`. Cancel-safe.
    ///
    /// # Errors
    /// `Overloaded` if the time runs out, or if too many of the client's requests are waiting.
    pub async fn admit(&self, client: ClientId, cost: usize, wait: Duration) -> Result<Permit> {
        let (ticket, granted) = {
            let mut state = lock(&self.0.state);
            if state.try_grant(client, cost) {
                return Ok(self.permit(client, cost, None));
            }
            let queued = match wait.is_zero() {
                true => None,
                false => state.enqueue(client, cost),
            };
            queued.ok_or_else(|| self.refuse())?
        };
        let permit = self.permit(client, cost, Some(ticket));
        let _timer = trace::phase(Phase::Queue);
        match tokio::time::timeout(wait, granted).await {
            Ok(_) => Ok(permit),
            Err(_) => Err(self.refuse()),
        }
    }

    /// Takes slots even if none are free, for work that was admitted earlier and resumes.
    pub fn resume(&self, client: ClientId, cost: usize) -> Permit {
        lock(&self.0.state).update(client, |client| client.held += cost);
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

    fn refuse(&self) -> Error {
        self.0.refusals.add();
        Error::new(Code::Overloaded, self.0.refusal.clone())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = lock(&self.queue.0.state);
        state.update(self.client, |client| {
            let waiting = self
                .ticket
                .and_then(|ticket| client.waiting.remove(&ticket));
            if waiting.is_none() {
                client.held -= self.cost;
            }
        });
        state.serve_waiting();
    }
}

impl State {
    fn may_hold_more(&self, held: usize) -> bool {
        held < HELD_PER_FREE * self.capacity.slots.saturating_sub(self.used)
    }

    /// Changes a client, and keeps the totals and the order in step.
    fn update(&mut self, id: ClientId, change: impl FnOnce(&mut Client)) {
        let client = self.clients.entry(id).or_default();
        if !client.waiting.is_empty() {
            self.order
                .remove(&(client.held / self.quantum, client.turn, id));
        }
        self.used -= client.held;
        self.waiting -= client.waiting.len();
        change(client);
        self.used += client.held;
        self.waiting += client.waiting.len();
        if !client.waiting.is_empty() {
            self.order
                .insert((client.held / self.quantum, client.turn, id));
        } else if client.held == 0 {
            self.clients.remove(&id);
        }
    }

    /// A client that may hold more overtakes the first one that waits, which holds more than it does.
    fn try_grant(&mut self, id: ClientId, cost: usize) -> bool {
        let is_granted = match self.clients.get(&id) {
            Some(client) => client.waiting.is_empty() && self.may_hold_more(client.held),
            None => self.may_hold_more(0),
        };
        if is_granted {
            self.update(id, |client| client.held += cost);
        }
        is_granted
    }

    fn enqueue(&mut self, id: ClientId, cost: usize) -> Option<(u64, oneshot::Receiver<()>)> {
        let own = self
            .clients
            .get(&id)
            .map_or(0, |client| client.waiting.len());
        if own >= self.capacity.waiting - self.waiting {
            return None;
        }
        let (ticket, (grant, granted)) = (self.next_ticket(), oneshot::channel());
        self.update(id, |client| {
            if client.waiting.is_empty() {
                client.turn = ticket;
            }
            client.waiting.insert(ticket, (cost, grant));
        });
        Some((ticket, granted))
    }

    fn serve_waiting(&mut self) {
        while let Some((_, _, id)) = self.order.first().copied()
            && self.may_hold_more(self.clients[&id].held)
        {
            let (turn, quantum) = (self.next_ticket(), self.quantum);
            self.update(id, |client| {
                if let Some((_, (cost, grant))) = client.waiting.pop_first() {
                    client.held += cost;
                    client.got += cost;
                    if client.got >= quantum {
                        (client.turn, client.got) = (turn, 0);
                    }
                    // If the request has just given up, its permit frees the slots.
                    grant.send(()).ok();
                }
            });
        }
    }

    fn next_ticket(&mut self) -> u64 {
        self.last_ticket += 1;
        self.last_ticket
    }
}
