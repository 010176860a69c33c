//! Tracks the known metaservers and decides which one to try next. It does no IO.
//!
//! A redirect may name a metaserver that joined or moved after the caller's configuration was
//! written. Following it is safe, because the TLS handshake verifies the server's identity.
//!
//! There are two ways to walk the list. A client has many concurrent requests, which share one
//! cursor ([`LeaderTracker::advance`]) and retry until a deadline. A dataserver's periodic tasks retry
//! on their own schedule, so each request makes a single pass ([`LeaderTracker::search`]).

use crate::error::{Code, Error};
use crate::ids::{ServerAddress, ServerId};
use crate::wire::meta::leader_named;
use std::collections::BTreeSet;

/// The metaserver that `error` redirects to, if any.
pub fn redirect_target(error: &Error) -> Option<ServerAddress> {
    leader_named(error).map(ServerAddress::from)
}

/// The known metaservers, and the presumed leader among them.
#[derive(Clone, Debug, Default)]
pub struct LeaderTracker {
    servers: Vec<ServerAddress>,
    /// The index of the presumed leader in `servers`.
    leader: Option<usize>,
    /// Servers that failed their last request in a search. Each may cost a timeout, so they go last.
    unresponsive: BTreeSet<ServerId>,
}

/// The effect of [`LeaderTracker::learn`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Learned {
    /// The server was unknown.
    Added,
    /// The server was known at another address.
    Moved,
    /// The server was known at this address.
    Nothing,
}

impl LeaderTracker {
    /// Tracks these servers, with no presumed leader.
    pub fn new(servers: Vec<ServerAddress>) -> LeaderTracker {
        LeaderTracker {
            servers,
            ..LeaderTracker::default()
        }
    }

    /// All known servers, in the order in which they became known.
    pub fn servers(&self) -> &[ServerAddress] {
        &self.servers
    }

    /// The presumed leader, or else the first server.
    ///
    /// # Panics
    /// If no server is known.
    pub fn current(&self) -> &ServerAddress {
        &self.servers[self.leader.unwrap_or(0)]
    }

    fn index_of(&self, id: ServerId) -> Option<usize> {
        self.servers.iter().position(|known| known.server == id)
    }

    /// Adds a server, or updates its address.
    pub fn learn(&mut self, server: ServerAddress) -> Learned {
        match self.index_of(server.server) {
            Some(at) if self.servers[at] == server => Learned::Nothing,
            Some(at) => {
                self.servers[at] = server;
                Learned::Moved
            }
            None => {
                self.servers.push(server);
                Learned::Added
            }
        }
    }

    /// Replaces the list, keeping the current server if it is still listed. An empty list is ignored.
    /// Returns whether anything changed.
    pub fn replace(&mut self, servers: Vec<ServerAddress>) -> bool {
        if servers.is_empty() || servers == self.servers {
            return false;
        }
        let current = self.servers.get(self.leader.unwrap_or(0));
        let current = current.map(|current| current.server);
        self.servers = servers;
        self.leader = current.and_then(|id| self.index_of(id));
        true
    }

    /// Moves the cursor from `failed` to the redirect's target, or else to the next server.
    ///
    /// Returns false, and does nothing, if another request has already moved the cursor.
    ///
    /// # Panics
    /// If no server is known.
    pub fn advance(&mut self, failed: &ServerAddress, redirect: Option<ServerAddress>) -> bool {
        if self.current() != failed {
            return false;
        }
        self.leader = match redirect {
            Some(leader) => {
                let id = leader.server;
                self.learn(leader);
                self.index_of(id)
            }
            None => Some((self.leader.unwrap_or(0) + 1) % self.servers.len()),
        };
        true
    }

    /// Starts one pass over the servers: the presumed leader first, unresponsive servers last.
    pub fn search(&self) -> LeaderSearch {
        let leader = self.leader.map(|at| self.servers[at].server);
        let mut pending: Vec<ServerId> = self.servers.iter().map(|known| known.server).collect();
        pending.sort_by_key(|id| (Some(*id) == leader, !self.unresponsive.contains(id), *id));
        LeaderSearch {
            pending,
            relocated: BTreeSet::new(),
        }
    }

    /// Records that `server` replied as the leader.
    pub fn confirm(&mut self, server: ServerId) {
        self.leader = self.index_of(server);
        self.unresponsive.remove(&server);
    }

    /// Records that a search found no leader.
    pub fn forget_leader(&mut self) {
        self.leader = None;
    }
}

/// One pass over the metaservers. It borrows the tracker only per call, so searches can run concurrently.
#[derive(Debug)]
pub struct LeaderSearch {
    /// A stack: the next server to try is the last.
    pending: Vec<ServerId>,
    /// Servers whose address a redirect changed. That is allowed once per server, so the pass ends
    /// even if redirects contradict each other.
    relocated: BTreeSet<ServerId>,
}

impl LeaderSearch {
    /// The next server to try, at its latest address; `None` at the end of the pass.
    pub fn next_server(&mut self, tracker: &LeaderTracker) -> Option<ServerAddress> {
        let at = std::iter::from_fn(|| self.pending.pop()).find_map(|id| tracker.index_of(id))?;
        Some(tracker.servers[at].clone())
    }

    /// Records that `server` failed with `error`, and follows the redirect if there is one.
    pub fn handle_failure(&mut self, tracker: &mut LeaderTracker, server: ServerId, error: &Error) {
        match error.code {
            Code::NotLeader => tracker.unresponsive.remove(&server),
            _ => tracker.unresponsive.insert(server),
        };
        let Some(leader) = redirect_target(error) else {
            return;
        };
        let id = leader.server;
        let try_next = if !self.relocated.contains(&id) && tracker.learn(leader) != Learned::Nothing
        {
            self.relocated.insert(id);
            tracker.unresponsive.remove(&id);
            true
        } else {
            // Followers keep naming a dead leader until they notice that it is gone.
            !tracker.unresponsive.contains(&id) && self.pending.contains(&id)
        };
        if try_next {
            self.pending.retain(|other| *other != id);
            self.pending.push(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::meta::not_leader;

    /// Server `id` at its usual address.
    fn at(id: u32) -> ServerAddress {
        (ServerId(id), format!("meta-{id}:7410").as_str()).into()
    }

    fn moved(id: u32) -> ServerAddress {
        (ServerId(id), "elsewhere:7777").into()
    }

    fn three() -> LeaderTracker {
        LeaderTracker::new(vec![at(1), at(2), at(3)])
    }

    #[test]
    fn the_first_failed_request_moves_the_cursor() {
        let mut tracker = three();
        for (case, failed, redirect, moves, current) in [
            ("redirect", at(1), Some(at(3)), true, at(3)),
            ("stale redirect", at(1), Some(at(2)), false, at(3)),
            ("no redirect", at(3), None, true, at(1)),
            ("unknown server", at(1), Some(at(4)), true, at(4)),
            ("moved server", at(4), Some(moved(2)), true, moved(2)),
        ] {
            assert_eq!(tracker.advance(&failed, redirect), moves, "{case}");
            assert_eq!(tracker.current(), &current, "{case}");
        }
        assert_eq!(tracker.servers(), [at(1), moved(2), at(3), at(4)]);
    }

    #[test]
    fn replacing_the_list_keeps_the_current_server() {
        for (servers, changes, current) in [
            (vec![], false, at(1)),
            (vec![at(1), at(2), at(3)], false, at(1)),
            (vec![at(4), moved(1)], true, moved(1)),
            (vec![at(4), at(5)], true, at(4)),
        ] {
            let mut tracker = three();
            assert_eq!(tracker.replace(servers), changes);
            assert_eq!(tracker.current(), &current);
        }
    }

    /// Runs a search in which every server fails. The n-th server redirects to `redirects[n]`, or
    /// does not respond if there is none. Returns the servers that were tried.
    fn tried(
        tracker: &mut LeaderTracker,
        redirects: &[Option<ServerAddress>],
    ) -> Vec<ServerAddress> {
        let mut search = tracker.search();
        let mut tried = Vec::new();
        while let Some(server) = search.next_server(tracker) {
            let error = match redirects.get(tried.len()) {
                Some(Some(to)) => not_leader(Some((to.server, &to.address))),
                _ => Error::new(Code::Unreachable, "no reply"),
            };
            search.handle_failure(tracker, server.server, &error);
            tried.push(server);
        }
        tried
    }

    #[test]
    fn a_search_follows_redirects_and_ends() {
        let cases = [
            ("no redirect", vec![], vec![at(3), at(2), at(1)]),
            ("redirect", vec![Some(at(1))], vec![at(3), at(1), at(2)]),
            (
                "to a server that was tried",
                vec![Some(at(2)), Some(at(3))],
                vec![at(3), at(2), at(1)],
            ),
            (
                "to an unknown server",
                vec![Some(at(4))],
                vec![at(3), at(4), at(2), at(1)],
            ),
            (
                "to a new address, once",
                vec![None, Some(moved(3)), None, Some(at(3))],
                vec![at(3), at(2), moved(3), at(1)],
            ),
        ];
        for (case, redirects, expected) in cases {
            assert_eq!(tried(&mut three(), &redirects), expected, "{case}");
        }
    }

    #[test]
    fn unresponsive_servers_go_last_even_if_a_redirect_names_them() {
        let mut tracker = three();
        tracker.unresponsive.insert(ServerId(3));
        assert_eq!(tried(&mut tracker, &[Some(at(3))]), [at(2), at(1), at(3)]);
        assert_eq!(tracker.unresponsive, [1, 3].map(ServerId).into());
    }

    #[test]
    fn a_search_starts_at_the_last_leader() {
        let first = |tracker: &LeaderTracker| tracker.search().next_server(tracker);
        let mut tracker = three();
        tried(&mut tracker, &[]);
        tracker.confirm(ServerId(2));
        tracker.confirm(ServerId(1));
        assert_eq!(first(&tracker), Some(at(1)));
        tracker.forget_leader();
        assert_eq!(first(&tracker), Some(at(2)), "3 is unresponsive");
        assert_eq!(first(&LeaderTracker::default()), None);
    }
}
