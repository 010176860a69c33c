//! Backups outside the cluster. A backup copies a snapshot of a directory into a [repository] of content-addressed,
//! compressed and optionally encrypted packs, kept in a [store].
//!
//! Data that the repository already holds is not stored again. A backup can be restored without the cluster, and even
//! without this program by following docs/internals/formats.md.
//!
//! ```text
//! snapshot ─► create ─► repository::{stream, writer} ─► packs ─► store
//!                                                        │
//! drill, restore, verify ◄────────────── repository::blobs ◄┘
//! ```

pub mod create;
mod deprecated;
pub mod drill;
pub mod format;
mod process;
pub mod repository;
pub mod restore;
#[doc(hidden)]
pub mod scheduled;
#[doc(hidden)]
pub mod search;
pub mod store;
pub mod verify;
