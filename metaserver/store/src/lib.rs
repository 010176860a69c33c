//! The key-value store that holds the metaserver's state, with two backends.
//!
//! This crate is internal to `quarry-metaserver`, and its API may change in any release.
//!
//! Everything except the Raft log goes through [`Kv`]: [`Rocks`] on disk, or [`Memory`] for tests and simulation. One
//! model test checks that both behave the same. A writer uses an [`Overlay`], which reads its own writes and becomes
//! one [`Batch`]. [`Recent`] caches the records that are in use.
//!
//! The store has no write-ahead log, because the Raft log serves as one. A write survives a crash only after
//! [`Kv::flush`].
//!
//! Raft and the state machine meet here: one orders each [`entry`], and the other implements [`Apply`] for it.

mod apply;
mod batch;
mod blocking;
#[cfg(test)]
mod counted;
mod disk_space;
pub mod entry;
mod family;
mod key_map;
mod memory;
#[cfg(test)]
mod model;
mod overlay;
mod packed;
mod parallel;
mod recent;
mod rocks;
mod watched;
mod write_buffer;

// The Raft crate's tests compile `counted` too, so it refers to this crate by name.
#[cfg(test)]
extern crate self as quarry_metaserver_store;

pub use apply::Apply;
pub use batch::{Batch, Change};
pub use blocking::blocking;
#[cfg(test)]
pub(crate) use counted::Counted;
pub use disk_space::{DiskSpace, as_damage, io_error, rocks_error, warning};
pub use family::Family;
pub use memory::Memory;
pub use overlay::{Mark, Overlay};
pub use packed::Block;
pub use parallel::in_parallel;
pub use recent::Recent;
pub use rocks::copy_dir;
pub use rocks::read_only::{current_generation, open_existing, open_read_only};
pub use rocks::{Loader, Resources, Rocks, RocksOptions, Sizes};
pub use watched::Watched;
pub use write_buffer::WriteBuffer;

use bytes::Bytes;
use quarry_common::Result;
use std::ops::{Bound, ControlFlow};
use std::path::Path;

/// The callback of a scan, which gets each key and value. [`ControlFlow::Break`] ends the scan.
pub type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

/// Read access to the state. Keys are ordered as byte strings within a family.
///
/// A method fails only if the backend does: with `Io` if it cannot be read, and with `ChecksumMismatch` if it is
/// damaged.
pub trait KvRead: Send + Sync {
    /// The value at `key`.
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>>;

    /// Visits the entries from `from` (inclusive) to `to` (exclusive; `None` is the end of the
    /// family) in ascending order. An empty or reversed range visits nothing.
    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: Visit<'_>) -> Result<()>;

    /// The entry with the greatest key that is at least `low` and within `high`, for example
    /// the extent at an offset (`Included`) or the last child of a directory (`Excluded`).
    fn last_before(
        &self,
        family: Family,
        low: &[u8],
        high: Bound<&[u8]>,
    ) -> Result<Option<(Bytes, Bytes)>>;
}

/// The state as a whole. Writers are serialised by the caller: one task applies.
pub trait Kv: KvRead + 'static {
    /// A consistent view of all families as they are now; later writes do not show in it.
    fn view(&self) -> Box<dyn KvRead>;

    /// Applies all changes of `batch` in order, or none. Survives a crash after the next flush.
    fn write(&self, batch: &Batch) -> Result<()>;

    /// Makes everything written before the call durable, all families at one point in time.
    fn flush(&self) -> Result<()>;

    /// Writes a complete copy of the state, as of one point in time between call and return,
    /// into the new directory `to`, which must not exist. It is durable when this returns.
    fn export(&self, to: &Path) -> Result<()>;

    /// Durably replaces the whole state by a copy that [`Kv::export`] made, and leaves `from` unchanged. A crash leaves
    /// the old state or the new one, never a mixture. A damaged copy is refused.
    fn import(&self, from: &Path) -> Result<()>;

    /// Verifies all of a copy that [`Kv::export`] made on any server, and returns a view of it. The copy is not
    /// changed.
    fn open_copy(&self, from: &Path) -> Result<Box<dyn KvRead>>;

    /// The approximate bytes on disk, or 0 for a store in memory.
    fn len_on_disk(&self) -> u64;
}

/// The first key after all keys that begin with `prefix`: the `to` of a scan over a prefix.
/// `None` when there is none, which is the end of the family.
pub fn after_prefix(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}

/// As [`KvRead::scan`]; an error of `visit` ends the scan and is returned.
pub fn try_scan(
    state: &dyn KvRead,
    family: Family,
    from: &[u8],
    to: Option<&[u8]>,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>>,
) -> Result<()> {
    let mut outcome = Ok(());
    state.scan(family, from, to, &mut |key, value| {
        visit(key, value).unwrap_or_else(|error| {
            outcome = Err(error);
            ControlFlow::Break(())
        })
    })?;
    outcome
}

/// Maps each entry whose key begins with `prefix` through `read`, in order.
pub fn read_all<T>(
    state: &dyn KvRead,
    family: Family,
    prefix: &[u8],
    mut read: impl FnMut(&[u8], &[u8]) -> Result<T>,
) -> Result<Vec<T>> {
    let mut all = Vec::new();
    let to = after_prefix(prefix);
    try_scan(state, family, prefix, to.as_deref(), |key, value| {
        all.push(read(key, value)?);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(all)
}

/// The first key that begins with `prefix`.
pub fn first_key(state: &dyn KvRead, family: Family, prefix: &[u8]) -> Result<Option<Vec<u8>>> {
    let mut found = None;
    let to = after_prefix(prefix);
    state.scan(family, prefix, to.as_deref(), &mut |key, _| {
        found = Some(key.to_vec());
        ControlFlow::Break(())
    })?;
    Ok(found)
}
