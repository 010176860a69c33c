//! Recovery of a metaserver whose files are damaged.
//!
//! [`inspect`] checks a directory without changing it. [`rebuild`] decides whether the other members can supply the
//! state, and [`set_aside`] then makes space for it. The member starts with an empty log, and `raft::election` keeps it
//! from voting until it has caught up. [`roster`] remembers whom to ask. [`replay`] serves the restore of a lost quorum.

mod inspect;
mod rebuild;
mod replay;
mod roster;
mod set_aside;
pub(crate) mod small_file;

pub(crate) use inspect::check_ends;
pub use inspect::{Finding, Inspection};
pub use rebuild::{Decision, Rebuilder};
pub use replay::{Replayed, replay};
pub use roster::MEMBERS;
pub(crate) use roster::Roster;
pub use set_aside::{DAMAGED, set_snapshots_aside};

/// The advice for metadata that no other metaserver can supply.
pub const RESTORE: &str = "restore the metadata with 'quarry metaserver restore'";
