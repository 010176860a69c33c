//! Backups outside the cluster: a snapshot of a directory, in a [repository] of content-addressed, compressed, optionally
//! encrypted packs, which a [store] keeps. What is there already is not stored again; what is stored can be restored without the
//! cluster, and without this program by what docs/FORMATS.md says.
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
pub mod store;
pub mod verify;
