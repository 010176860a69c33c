//! Gives the directories of a copy the settings of their sources, or warns that they do not get them.

use super::{Context, Made};
use crate::tree::mismatch::{Aspect, Mismatch};
use crate::tree::path_of;
use quarry_common::error::{Code, Result};
use quarry_common::wire::meta::FileKind;
use quarry_common::wire::meta::settings::Purpose;

impl Context {
    /// Handles the settings of new directories. They must have been filled, because their usage may exceed a quota.
    pub(super) async fn keep_settings(&self, made: &[Made], purpose: Purpose) -> Result<()> {
        let sources = made.iter().map(|made| made.attr.inode).collect();
        let all = self.source.settings_of(sources).await?;
        for made in made {
            let Some(settings) = all.get(&made.attr.inode).filter(|_| made.is_new) else {
                continue;
            };
            // A directory that still exists keeps its current settings, even if it has none.
            if purpose == Purpose::RestoreInPlace && self.is_directory(&made.from).await? {
                continue;
            }
            let (taken, left) = settings.clone().split(purpose);
            let mut warnings = Vec::new();
            if !taken.is_empty() {
                warnings = self.client.add_settings(made.copy.inode, taken).await?;
            }
            if !left.is_empty() {
                warnings.push(format!("its settings are not copied: {}", left.names()));
            }
            let mismatches = warnings
                .into_iter()
                .map(|text| Mismatch::new(Aspect::Xattr, text));
            self.transfer
                .warn(path_of(&made.from), mismatches.collect());
        }
        Ok(())
    }

    async fn is_directory(&self, path: &[u8]) -> Result<bool> {
        use Code::{AccessDenied, NotDirectory, NotFound, TooManySymlinks};
        match self.client.lstat(path).await {
            Err(error)
                if matches!(
                    error.code,
                    NotFound | NotDirectory | AccessDenied | TooManySymlinks
                ) =>
            {
                Ok(false)
            }
            found => Ok(found?.kind == FileKind::Directory),
        }
    }
}
