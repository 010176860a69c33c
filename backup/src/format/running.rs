//! What those who work on a repository tell each other: who is at work, and what is to go (see `repository/gc.rs`).

use super::ids::{BackupId, PackId};
use quarry_common::time::Nanos;
use serde::{Deserialize, Serialize};

/// The version of an announcement.
pub const RUNNING_VERSION: u8 = 1;

/// The version of a list of garbage.
pub const GARBAGE_VERSION: u8 = 1;

/// Somebody who is at work, and relies on packs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Running {
    /// What it does.
    pub task: Task,
    /// When it announced itself, by the clock of the store.
    pub since: Option<Nanos>,
    /// The lists of garbage that it has read. It relies on nothing that they name.
    pub read: Vec<String>,
    /// The process, as `process::this` names it.
    pub process: String,
}

/// What somebody does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Task {
    /// Makes a backup of the same id.
    Create,
    /// Collects garbage.
    Prune,
}

/// What nobody is to rely on any more, and what goes when nobody does.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Garbage {
    /// Backups that were forgotten.
    pub backups: Vec<BackupId>,
    /// Packs. What is still needed of them is copied before they go.
    pub packs: Vec<PackId>,
}
