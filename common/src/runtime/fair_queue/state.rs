//! Decides which request of a fair queue gets slots next.

use super::{Capacity, ClientId, User};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// A user counts as active for this long after a request, which bridges the gap until its next one.
const ACTIVE_FOR: Duration = Duration::from_millis(50);

/// How many times the free part of a resource a user may have, and a client that is its user's only one.
#[derive(Clone, Copy)]
struct PerFree {
    user: usize,
    client: usize,
}

const SLOTS: PerFree = PerFree { user: 7, client: 3 };
const WAITING_PLACES: PerFree = PerFree { user: 3, client: 1 };

impl PerFree {
    /// Whether a client may take more. It always leaves a part of its user's allowance to the user's other clients.
    fn allows(self, free: usize, of_user: usize, of_client: usize) -> bool {
        let allowance = free.saturating_mul(self.user).saturating_sub(of_user);
        of_client * (self.user - self.client) < allowance.saturating_mul(self.client)
    }
}

/// A place in the order of service: the quanta held, then the turn.
type Rank = (usize, u64);

/// The use that a user or a client makes of the queue.
#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    held: usize,
    waiting: usize,
    /// When its last turn ended, or it began to wait.
    turn: u64,
    /// The slots that it has got in its current turn.
    got: usize,
}

impl Usage {
    fn rank(&self, quantum: usize) -> Option<Rank> {
        (self.waiting > 0).then(|| (self.held / quantum, self.turn))
    }
}

/// The users or the clients that hold slots or wait. Those of one group `G` compete with each other.
#[derive(Debug)]
struct Level<G, K> {
    usage: BTreeMap<K, Usage>,
    order: BTreeMap<(G, Rank), K>,
}

impl<G: Copy + Ord, K: Copy + Ord> Level<G, K> {
    fn new() -> Self {
        Level {
            usage: BTreeMap::new(),
            order: BTreeMap::new(),
        }
    }

    fn get(&self, key: K) -> Usage {
        self.usage.get(&key).copied().unwrap_or_default()
    }

    /// The member of a group that is served next.
    fn first(&self, group: G) -> Option<K> {
        let ((found, _), key) = self.order.range((group, (0, 0))..).next()?;
        (*found == group).then_some(*key)
    }

    fn update(&mut self, group: G, key: K, quantum: usize, change: impl Fn(&mut Usage)) {
        let usage = self.usage.entry(key).or_default();
        if let Some(rank) = usage.rank(quantum) {
            self.order.remove(&(group, rank));
        }
        change(usage);
        if let Some(rank) = usage.rank(quantum) {
            self.order.insert((group, rank), key);
        } else if usage.held == 0 {
            self.usage.remove(&key);
        }
    }
}

#[derive(Debug)]
pub(super) struct State {
    capacity: Capacity,
    /// The slots of one turn.
    pub quantum: usize,
    pub contended_limit: Option<usize>,
    /// When the last but one user left.
    contended_at: Option<Instant>,
    total: Usage,
    users: Level<(), User>,
    clients: Level<User, ClientId>,
    /// The waiting requests with their costs, by client and ticket.
    requests: BTreeMap<(ClientId, u64), (usize, oneshot::Sender<()>)>,
    /// Numbers the turns and the waiting requests.
    last_ticket: u64,
}

impl State {
    pub fn new(capacity: Capacity) -> State {
        State {
            capacity,
            quantum: 1,
            contended_limit: None,
            contended_at: None,
            total: Usage::default(),
            users: Level::new(),
            clients: Level::new(),
            requests: BTreeMap::new(),
            last_ticket: 0,
        }
    }

    fn is_contended(&self) -> bool {
        self.users.usage.len() > 1
            || self
                .contended_at
                .is_some_and(|at| at.elapsed() < ACTIVE_FOR)
    }

    fn may_hold_more(&self, id: ClientId) -> bool {
        let of_user = self.users.get(id.user).held;
        let free = self.capacity.slots.saturating_sub(self.total.held);
        let is_at_limit = self.contended_limit.is_some_and(|limit| of_user >= limit);
        SLOTS.allows(free, of_user, self.clients.get(id).held)
            && !(is_at_limit && self.is_contended())
    }

    /// Applies a change to a client, to its user and to the total.
    fn update(&mut self, id: ClientId, change: impl Fn(&mut Usage) + Copy) {
        self.clients.update(id.user, id, self.quantum, change);
        self.users.update((), id.user, self.quantum, change);
        change(&mut self.total);
    }

    pub fn grant(&mut self, id: ClientId, cost: usize) {
        self.update(id, |usage| usage.held += cost);
    }

    /// Grants slots at once if the client may hold more, unless it would overtake a user who holds no more.
    pub fn try_grant(&mut self, id: ClientId, cost: usize) -> bool {
        let held = |user| self.users.get(user).held;
        let is_granted = self.clients.get(id).waiting == 0
            && self
                .users
                .first(())
                .is_none_or(|first| first == id.user || held(first) > held(id.user))
            && self.may_hold_more(id);
        if is_granted {
            self.grant(id, cost);
        }
        is_granted
    }

    /// Returns the request's ticket and the signal of its grant, or `None` if it gets no waiting place.
    pub fn enqueue(&mut self, id: ClientId, cost: usize) -> Option<(u64, oneshot::Receiver<()>)> {
        let free = self.capacity.waiting - self.total.waiting;
        let user = self.users.get(id.user);
        let client = self.clients.get(id);
        if !WAITING_PLACES.allows(free, user.waiting, client.waiting) {
            return None;
        }
        let ticket = self.next_ticket();
        let (grant, granted) = oneshot::channel();
        self.requests.insert((id, ticket), (cost, grant));
        self.update(id, |usage| {
            if usage.waiting == 0 {
                usage.turn = ticket;
            }
            usage.waiting += 1;
        });
        // The contention may have ended since the last release.
        self.serve_waiting();
        Some((ticket, granted))
    }

    /// Ends a request, which frees either its waiting place or its slots.
    pub fn release(&mut self, id: ClientId, cost: usize, ticket: Option<u64>) {
        let users_before = self.users.usage.len();
        match ticket.and_then(|ticket| self.requests.remove(&(id, ticket))) {
            Some(_) => self.update(id, |usage| usage.waiting -= 1),
            None => self.update(id, |usage| usage.held -= cost),
        }
        if self.contended_limit.is_some() && (users_before, self.users.usage.len()) == (2, 1) {
            self.contended_at = Some(Instant::now());
        }
        self.serve_waiting();
    }

    fn serve_waiting(&mut self) {
        while let Some(id) = self
            .users
            .first(())
            .and_then(|user| self.clients.first(user))
            && self.may_hold_more(id)
            && let Some((&oldest, _)) = self.requests.range((id, 0)..).next()
            && let Some((cost, grant)) = self.requests.remove(&oldest)
        {
            let turn = self.next_ticket();
            let quantum = self.quantum;
            self.update(id, |usage| {
                usage.waiting -= 1;
                usage.held += cost;
                usage.got += cost;
                if usage.got >= quantum {
                    (usage.turn, usage.got) = (turn, 0);
                }
            });
            // If the request has just given up, its permit frees the slots.
            grant.send(()).ok();
        }
    }

    fn next_ticket(&mut self) -> u64 {
        self.last_ticket += 1;
        self.last_ticket
    }

    #[cfg(test)]
    pub fn used(&self) -> usize {
        self.total.held
    }

    #[cfg(test)]
    pub fn assert_empty(&self) {
        assert_eq!(
            (self.total.held, self.total.waiting, self.requests.len()),
            (0, 0, 0)
        );
        assert!(self.users.usage.is_empty() && self.users.order.is_empty());
        assert!(self.clients.usage.is_empty() && self.clients.order.is_empty());
    }
}
