//! Records that coordinate concurrent runs: announcements of active runs, and garbage lists. `repository/gc/`
//! describes the protocol.

use super::ids::{BackupId, PackId};
use quarry_common::time::Nanos;
use serde::{Deserialize, Serialize};

/// The version of an announcement.
pub const RUNNING_VERSION: u8 = 1;

/// The version of a garbage list.
pub const GARBAGE_VERSION: u8 = 1;

/// The announcement of an active run, which may depend on existing packs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Running {
    /// The kind of run.
    pub task: Task,
    /// When it announced itself, by the clock of the store.
    pub since: Option<Nanos>,
    /// The garbage lists that it has read. It depends on nothing that they name.
    pub read: Vec<String>,
    /// The process, as `process::this` names it.
    pub process: String,
}

/// The kind of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Task {
    /// Makes a backup of the same id.
    Create,
    /// Collects garbage.
    Prune,
}

/// A garbage list: objects that new runs must not use, and that are deleted once no active run can depend on them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Garbage {
    /// Backups that were forgotten.
    pub backups: Vec<BackupId>,
    /// Packs. Their live blobs are copied before they are deleted.
    pub packs: Vec<PackId>,
}
