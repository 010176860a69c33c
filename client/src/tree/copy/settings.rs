//! Gives the directories of a copy the settings of their sources, or warns that they do not get them.

use super::{Context, Made};
use crate::tree::mismatch::{Aspect, Mismatch};
use crate::tree::path_of;
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::FileKind;
use quarry_common::wire::meta::settings::Purpose;

impl Context {
    /// Handles the settings of the new directories in a copy of `top`. They must have been filled, because their usage may
    /// exceed a quota.
    pub(super) async fn keep_settings(
        &self,
        top: &[u8],
        made: &[Made],
        purpose: Purpose,
    ) -> Result<()> {
        let sources = made.iter().map(|made| made.attr.inode).collect();
        let all = self.source.settings_of(sources).await?;
        for made in made {
            let Some(settings) = all.get(&made.attr.inode).filter(|_| made.is_new) else {
                continue;
            };
            // A directory that still exists keeps its current settings, even if it has none.
            if purpose == Purpose::RestoreInPlace && self.still_exists(top, &made.from).await? {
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

    /// Whether a rollback of `top` takes the live directory at `path` for that of the snapshot. It does not if that one, or one
    /// of its ancestors below `top`, has moved away.
    async fn still_exists(&self, top: &[u8], mut path: &[u8]) -> Result<bool> {
        while let Some(there) = self.live_directory(path).await? {
            if path.len() <= top.len() {
                return Ok(true);
            }
            let was = self.source.lstat(path).await?.inode;
            if self.client.has_moved(was, there).await? {
                // If `top` itself was replaced, directories are matched by their paths alone.
                let was_top = self.source.lstat(top).await?.inode;
                return Ok(self.live_directory(top).await? != Some(was_top));
            }
            let slash = path.iter().rposition(|byte| *byte == b'/').unwrap_or(0);
            path = &path[..slash.max(top.len())];
        }
        Ok(false)
    }

    async fn live_directory(&self, path: &[u8]) -> Result<Option<InodeId>> {
        use Code::{AccessDenied, NotDirectory, NotFound, TooManySymlinks};
        match self.client.lstat(path).await {
            Err(error)
                if matches!(
                    error.code,
                    NotFound | NotDirectory | AccessDenied | TooManySymlinks
                ) =>
            {
                Ok(None)
            }
            found => found.map(|attr| (attr.kind == FileKind::Directory).then_some(attr.inode)),
        }
    }
}
