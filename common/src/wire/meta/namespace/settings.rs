//! The settings of a directory, and which of them a copy takes over.

use super::quota::Quota;
use crate::wire::meta::Plan;
use crate::wire::meta::convert::RedundancyPolicy;
use serde::{Deserialize, Serialize};

/// The limit on the directories in one request for settings.
pub const SETTINGS_PER_READ_MAX: usize = 256;

/// Everything that is set on a directory itself, apart from its permissions and times. Inherited values are not included.
///
/// Code that copies, restores or prunes directories destructures this without `..`, so that a new setting does not
/// compile until each has a rule for it. Backups store this type.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectorySettings {
    /// The limits on its usage.
    pub quota: Quota,
    /// The undelete period in seconds.
    pub undelete: Option<u32>,
    /// The redundancy policy.
    pub redundancy: Option<RedundancyPolicy>,
    /// The snapshot schedules, and whether each is paused.
    pub schedules: Vec<(Plan, bool)>,
    /// Whether new subdirectories are spread over all shards. This is stored as an extended attribute.
    pub spreads: bool,
}

/// Why a directory is created from another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The new directory is a copy that preserves attributes.
    Copy,
    /// The new directory takes the place of the original.
    RestoreInPlace,
    /// The directory is restored where the original may still exist beside it.
    RestoreElsewhere,
}

impl DirectorySettings {
    /// Whether nothing is set.
    pub fn is_empty(&self) -> bool {
        *self == DirectorySettings::default()
    }

    /// Splits the settings into those that must be set on a new directory, and those that it does not get.
    pub fn split(self, purpose: Purpose) -> (DirectorySettings, DirectorySettings) {
        let DirectorySettings {
            quota,
            undelete,
            redundancy,
            mut schedules,
            // It is copied with the other extended attributes.
            spreads: _,
        } = self;
        // Otherwise two directories could back up to one repository, and expire backups there.
        for (_, paused) in &mut schedules {
            *paused |= purpose == Purpose::RestoreElsewhere;
        }
        let all = DirectorySettings {
            quota,
            undelete,
            redundancy,
            schedules,
            spreads: false,
        };
        match purpose {
            Purpose::Copy => (DirectorySettings::default(), all),
            Purpose::RestoreInPlace | Purpose::RestoreElsewhere => {
                (all, DirectorySettings::default())
            }
        }
    }

    /// Lists the settings that are present, for messages.
    pub fn names(&self) -> String {
        let DirectorySettings {
            quota,
            undelete,
            redundancy,
            schedules,
            spreads,
        } = self;
        let names = [
            (*quota != Quota::NONE).then_some("quota"),
            undelete.map(|_| "undelete period"),
            redundancy.map(|_| "redundancy policy"),
            schedules.first().map(|_| "snapshot schedule"),
            spreads.then_some("placement policy"),
        ];
        names.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }
}
