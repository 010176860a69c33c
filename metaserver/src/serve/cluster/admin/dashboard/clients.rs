//! The users' open connections to this metaserver.

use crate::serve::requests::caller::Peer;
use quarry_common::identity::Role;
use quarry_common::sync::lock;
use quarry_common::wire::meta::dashboard::{CLIENTS_MAX, ConnectedClient, DashboardReply};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// A client states its own release, so the text is cut to this many characters.
const VERSION_LEN_MAX: usize = 32;

/// A short command may exit without closing its connection, which has timed out by this age.
const LASTING_AFTER: Duration = Duration::from_secs(15);

/// The connections, each with the time at which it was accepted.
#[derive(Default)]
pub(super) struct Clients(Mutex<Table>);

#[derive(Default)]
struct Table {
    open: BTreeMap<u64, (Arc<Peer>, Instant)>,
    last_id: u64,
}

/// Keeps a connection listed until it is dropped.
pub(in crate::serve) struct Listed<'a> {
    clients: &'a Clients,
    id: u64,
}

impl Drop for Listed<'_> {
    fn drop(&mut self) {
        self.clients.table().open.remove(&self.id);
    }
}

impl Clients {
    fn table(&self) -> MutexGuard<'_, Table> {
        lock(&self.0)
    }

    /// Lists a connection, unless it is that of a server or of a dashboard.
    pub(super) fn add(&self, peer: &Arc<Peer>) -> Option<Listed<'_>> {
        if peer.name.role != Role::User || peer.connection.peer_credential().is_delegated() {
            return None;
        }
        let mut table = self.table();
        table.last_id += 1;
        let id = table.last_id;
        table.open.insert(id, (Arc::clone(peer), Instant::now()));
        Some(Listed { clients: self, id })
    }

    /// The caching or lasting connections whose numbers are greater than `after`, in order.
    pub(super) fn after(&self, after: u64) -> Vec<(u64, Arc<Peer>)> {
        let table = self.table();
        let later = table.open.range(after.saturating_add(1)..);
        later
            .filter(|(_, (peer, since))| peer.watch().is_some() || since.elapsed() >= LASTING_AFTER)
            .map(|(id, (peer, _))| (*id, Arc::clone(peer)))
            .collect()
    }

    /// The connections with the most requests, of one user or of all.
    pub(in crate::serve::cluster::admin) fn list(&self, only: Option<&str>) -> DashboardReply {
        let table = self.table();
        let visible = table.open.iter();
        let visible =
            visible.filter(|(_, (peer, _))| only.is_none_or(|user| user == peer.name.id()));
        let mut busiest: Vec<(Reverse<u64>, u64)> = visible
            .map(|(id, (peer, _))| (Reverse(peer.requests()), *id))
            .collect();
        let total = busiest.len() as u64;
        if busiest.len() > CLIENTS_MAX {
            busiest.select_nth_unstable(CLIENTS_MAX);
            busiest.truncate(CLIENTS_MAX);
        }
        busiest.sort_unstable();
        let describe = |(Reverse(requests), id): (Reverse<u64>, u64)| {
            let (peer, since) = &table.open[&id];
            let version = peer.connection.peer_build().version.chars();
            ConnectedClient {
                id,
                user: peer.name.id().to_owned(),
                address: peer.connection.remote_address().to_string(),
                version: version.take(VERSION_LEN_MAX).collect(),
                caches: peer.watch().is_some(),
                connected_for: since.elapsed(),
                requests,
            }
        };
        DashboardReply::Clients {
            clients: busiest.into_iter().map(describe).collect(),
            total,
            all_users: only.is_none(),
        }
    }
}
