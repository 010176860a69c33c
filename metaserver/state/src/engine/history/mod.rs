//! Snapshot history: the old values of records that snapshots still need.
//!
//! A snapshot is a directory and a version. A record that is later overwritten or removed is kept in `history` if it is
//! visible in a snapshot that holds its inode. The kept record has the versions at which it was written and replaced,
//! and is visible in the snapshots between the two.
//!
//! - [`Table`] lists the snapshots.
//! - [`Holders`] finds those that hold an inode.
//! - [`keep`] preserves and indexes a replaced record.
//! - [`release`](crate::contents::history_release::release) uses that index to free a deleted snapshot's records
//!   without scanning any others.
//! - [`AtSnapshot`] reads the state as of a snapshot.
//! - [`touched`] lists what may differ between two snapshots.

pub(crate) mod covers;
mod holders;
mod keep;
mod table;
mod touched;
mod view;

#[cfg(test)]
mod costs;
#[cfg(test)]
mod model;

pub use holders::{Holders, leave};
pub use keep::{Old, forget_made, keep, name_made, name_removed};
pub(crate) use table::erase;
pub use table::{Table, find, has_snapshots, list};
pub use touched::touched;
pub use view::{AtSnapshot, is_held};
