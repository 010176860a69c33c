//! Remembers the clients that write in bulk. Their own small writes slow no bulk writes, because a copy of a tree with
//! small and large files would only take longer.

use super::Node;
use super::overload::Requester;
use quarry_common::fair_queue::ClientId;
use quarry_common::ids::DiskId;
use quarry_common::sync::lock;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A client counts as a bulk writer for this long after a frame. Meanwhile its pipelines may start at other servers.
const BULK_FOR: Duration = Duration::from_secs(3);

/// The time of each bulk writer's latest frame.
#[derive(Default)]
pub(super) struct BulkClients(BTreeMap<ClientId, Instant>);

impl BulkClients {
    fn insert(&mut self, client: ClientId, now: Instant) {
        if self.0.insert(client, now).is_none() {
            self.0.retain(|_, at| now < *at + BULK_FOR);
        }
    }

    fn contains(&self, client: ClientId, now: Instant) -> bool {
        self.0.get(&client).is_some_and(|at| now < *at + BULK_FOR)
    }
}

impl Node {
    /// Records that the current requester writes in bulk.
    pub(crate) fn note_bulk_write(&self) {
        lock(&self.bulk_clients).insert(Requester::current().client, Instant::now());
    }

    /// Records that `disk` has completed a small write for the current requester.
    pub(crate) fn note_small_write(&self, disk: DiskId) {
        let client = Requester::current().client;
        let is_bulk = lock(&self.bulk_clients).contains(client, Instant::now());
        if !is_bulk && let Ok(disk) = self.disks.find(disk) {
            disk.small_work().note_served();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bulk_writer_is_forgotten_after_it_stops() {
        let (mut clients, now) = (BulkClients::default(), Instant::now());
        let (copier, other) = (ClientId::unique(), ClientId::unique());
        clients.insert(copier, now);
        assert!(clients.contains(copier, now) && !clients.contains(other, now));
        assert!(!clients.contains(copier, now + BULK_FOR));
        clients.insert(other, now + BULK_FOR);
        assert_eq!(clients.0.len(), 1);
    }
}
