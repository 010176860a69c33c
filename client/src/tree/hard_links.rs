//! Remembers the copies of files with several names, so that further names become hard links to them.

use quarry_common::sync::lock;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Mutex};
use tokio::sync::OwnedMutexGuard;

type Slot<V> = Arc<tokio::sync::Mutex<Option<V>>>;

/// The copy `V` of each source file `K`.
pub(crate) struct HardLinks<K, V>(Mutex<HashMap<K, Slot<V>>>);

impl<K, V> Default for HardLinks<K, V> {
    fn default() -> Self {
        HardLinks(Mutex::default())
    }
}

/// The action for one name of a file.
pub(crate) enum LinkAction<V> {
    /// Link to this copy.
    Link(V),
    /// Copy the file and store the copy in the guard. Other names wait until it is dropped; if it is still empty, the
    /// next one copies.
    Copy(OwnedMutexGuard<Option<V>>),
}

impl<K: Hash + Eq, V: Clone> HardLinks<K, V> {
    /// Waits until no other name of the file is being copied, and returns the action for this name.
    pub(crate) async fn action_for(&self, key: K) -> LinkAction<V> {
        let slot = {
            let mut slots = lock(&self.0);
            slots.entry(key).or_default().clone()
        };
        let guard = slot.lock_owned().await;
        match guard.as_ref().cloned() {
            Some(copy) => LinkAction::Link(copy),
            None => LinkAction::Copy(guard),
        }
    }
}
