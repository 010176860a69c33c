//! The subsystems that add a section to the status, each from a request of its own, and their detailed reports.

pub(crate) mod backups;
pub mod balance;
pub(crate) mod busiest_users;
pub(crate) mod conversion;
pub mod drains;
pub mod encryption;
pub(crate) mod faults;
pub mod mirrors;
pub mod protection;
pub(crate) mod read_encryption;
pub mod recovery;
pub mod scrub;
pub mod shards;
pub(crate) mod slow_disks;
pub mod space;
pub mod workers;

use crate::health::{self, Condition};
use serde_json::Value;

/// One subsystem's part of the status.
#[derive(Debug, Default)]
pub struct Section {
    /// Top-level keys of `--json`.
    pub json: Vec<(&'static str, Value)>,
    /// Lines of the overview, each with its label.
    pub lines: Vec<(&'static str, String)>,
    /// The subsystem's problems and notices.
    pub conditions: Vec<Condition>,
}

impl Section {
    /// The messages of its problems.
    pub fn problems(&self) -> Vec<String> {
        health::problems(&self.conditions)
    }

    /// The messages of its notices.
    pub fn notices(&self) -> Vec<String> {
        health::notices(&self.conditions)
    }
}
