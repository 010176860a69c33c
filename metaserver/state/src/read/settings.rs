//! Reports the settings of directories.

use super::Reader;
use crate::contents::policies::policies;
use crate::format::access_mask::AccessMask;
use crate::ops::settings;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::ReadReply;
use quarry_common::wire::meta::settings::SETTINGS_PER_READ_MAX;
use quarry_common::{Code, Error, Result};

impl Reader<'_> {
    /// The settings of those directories that have any. Leaves out those that are gone, or that the caller may not search.
    pub(super) fn settings(&self, dirs: &[InodeId]) -> Result<ReadReply> {
        if dirs.len() > SETTINGS_PER_READ_MAX {
            let text = format!(
                "too many directories in one request for settings: {}, the limit is {SETTINGS_PER_READ_MAX}",
                dirs.len()
            );
            return Err(Error::new(Code::TooBig, text));
        }
        let live = self.snapshot.as_ref().map_or(self.state, |at| at.state);
        let mut found = Vec::new();
        for &dir in dirs {
            let record = match self.directory(dir) {
                Err(error) if error.code == Code::Stale => continue,
                record => record?,
            };
            let settings = settings::in_view(live, self.state, dir, &record)?;
            if !settings.is_empty() && self.permits(dir, &record, AccessMask::SEARCH)? {
                found.push((dir, settings));
            }
        }
        Ok(ReadReply::Settings(found))
    }

    /// All redundancy policies, which every user may know.
    pub(super) fn redundancies(&self) -> Result<ReadReply> {
        Ok(ReadReply::Redundancies(policies(self.state)?.listed()))
    }
}
