//! Limits the open connections, in total and for each address.
//!
//! At a limit, a new connection replaces the oldest one that has not finished its handshake. A flood of silent
//! connections therefore displaces itself, and keeps out no real client.

use quarry_common::sync::lock;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

#[derive(Debug, Default)]
struct Table {
    next_id: u64,
    open: HashMap<u64, IpAddr>,
    per_address: HashMap<IpAddr, usize>,
    /// The connections in their handshake, oldest first.
    pending: BTreeMap<u64, (IpAddr, CancellationToken)>,
}

impl Table {
    fn remove(&mut self, id: u64) {
        if let Some((_, evicted)) = self.pending.remove(&id) {
            evicted.cancel();
        }
        if let Some(address) = self.open.remove(&id) {
            let count = self.per_address.entry(address).or_insert(1);
            *count -= 1;
            if *count == 0 {
                self.per_address.remove(&address);
            }
        }
    }
}

/// The open connections of a listener.
#[derive(Debug)]
pub(super) struct Slots {
    pub total_max: usize,
    pub per_address_max: usize,
    table: Mutex<Table>,
}

impl Slots {
    pub fn new(total_max: usize, per_address_max: usize) -> Arc<Slots> {
        Arc::new(Slots {
            total_max,
            per_address_max,
            table: Mutex::default(),
        })
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        lock(&self.table)
    }

    /// Returns `None` if established connections fill a limit.
    pub fn take(self: &Arc<Slots>, address: IpAddr) -> Option<Slot> {
        let mut table = self.table();
        let of_address = table.per_address.get(&address).copied().unwrap_or(0);
        let is_address_full = of_address >= self.per_address_max;
        if is_address_full || table.open.len() >= self.total_max {
            let mut pending = table.pending.iter();
            let (&oldest, _) =
                pending.find(|(_, (from, _))| !is_address_full || *from == address)?;
            table.remove(oldest);
        }
        let id = table.next_id;
        let evicted = CancellationToken::new();
        table.next_id += 1;
        table.open.insert(id, address);
        *table.per_address.entry(address).or_insert(0) += 1;
        table.pending.insert(id, (address, evicted.clone()));
        Some(Slot {
            slots: Arc::clone(self),
            id,
            evicted,
        })
    }
}

/// The right to keep a connection open.
#[derive(Debug)]
pub struct Slot {
    slots: Arc<Slots>,
    id: u64,
    /// Cancelled when a newer connection takes the slot.
    pub evicted: CancellationToken,
}

impl Slot {
    /// Protects the connection from eviction, once its peer is authenticated.
    pub fn establish(&self) {
        self.slots.table().pending.remove(&self.id);
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.slots.table().remove(self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> IpAddr {
        [127, 0, 0, last].into()
    }

    #[test]
    fn a_flood_evicts_only_its_own_handshakes() {
        let slots = Slots::new(10, 3);
        let (other, established) = (slots.take(address(2)), slots.take(address(1)));
        let (other, established) = (other.unwrap(), established.unwrap());
        established.establish();
        let flood: Vec<Slot> = (0..100).map(|_| slots.take(address(1)).unwrap()).collect();
        let (old, new) = flood.split_at(98);
        assert!(old.iter().all(|slot| slot.evicted.is_cancelled()));
        let mut kept = new.iter().chain([&other, &established]);
        assert!(kept.all(|slot| !slot.evicted.is_cancelled()));
        assert_eq!(slots.table().open.len(), 4);
    }

    #[test]
    fn established_connections_hold_their_slots_until_they_close() {
        let slots = Slots::new(3, 2);
        let open = [1, 1, 2].map(|last| slots.take(address(last)).unwrap());
        open[0].establish();
        open[1].establish();
        assert!(slots.take(address(1)).is_none());
        open[2].establish();
        assert!(slots.take(address(3)).is_none());
        drop(open);
        assert!(slots.table().per_address.is_empty());
        assert!(slots.take(address(1)).is_some());
    }
}
