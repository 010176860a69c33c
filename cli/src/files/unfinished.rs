//! Remembers that a tree is being copied to a new name.
//!
//! The first run creates the destination. Without a record, repeating the command would put a second copy inside it.

use crate::error::Interrupted;
use anyhow::Result;
use quarry_common::note;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs};

/// The interval between checks of whether the destination has been created.
const CHECK_EVERY: Duration = Duration::from_millis(200);

/// A file that exists while a copy is unfinished. It holds the identity of the destination, once that is known.
#[derive(Default)]
pub struct Unfinished(Option<PathBuf>);

/// `$XDG_STATE_HOME/quarry/unfinished`, by default below `~/.local/state`.
fn directory() -> Option<PathBuf> {
    let named = env::var_os("XDG_STATE_HOME").map(PathBuf::from);
    let named = named.filter(|dir| dir.is_absolute());
    let mut state = named.or_else(|| Some(env::home_dir()?.join(".local/state")))?;
    // Under sudo, root must not leave its directories in the user's home.
    let nearest = state.ancestors().find_map(|dir| dir.metadata().ok())?;
    if rustix::process::geteuid().is_root() && nearest.uid() != 0 {
        state = "/root/.local/state".into();
    }
    Some(state.join("quarry/unfinished"))
}

/// The identity of a local directory. It changes if the directory is recreated.
pub fn local_identity(path: &Path) -> Option<String> {
    let found = path.metadata().ok()?;
    Some(format!("{} {:?}", found.ino(), found.created().ok()))
}

impl Unfinished {
    /// Whether the tree goes to the destination itself: it is missing, or an unfinished run of the same `command` has
    /// created it. `present` is its identity.
    pub fn begin(&mut self, command: impl Hash, present: Option<String>) -> bool {
        let mut hasher = DefaultHasher::new();
        command.hash(&mut hasher);
        let Some(dir) = directory() else {
            return present.is_none();
        };
        let path = dir.join(format!("{:016x}", hasher.finish()));
        if let Some(present) = present {
            if !fs::read_to_string(&path).is_ok_and(|known| known.is_empty() || known == present) {
                fs::remove_file(&path).ok();
                return false;
            }
            note!("continuing the unfinished copy");
        } else {
            let created = fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&dir);
            if let Err(error) = created.and_then(|()| fs::write(&path, "")) {
                tracing::debug!("cannot write {}: {error}", path.display());
            }
        }
        self.0 = Some(path);
        true
    }

    /// Whether all of the destination is the work of this command, in this run or an earlier one.
    pub fn is_new_tree(&self) -> bool {
        self.0.is_some()
    }

    /// Runs the copy, and records the identity of the destination when it appears.
    pub async fn during<T>(
        &self,
        copy: impl Future<Output = T>,
        identity: impl AsyncFn() -> Option<String>,
    ) -> T {
        let Some(path) = &self.0 else {
            return copy.await;
        };
        let record = async || {
            identity()
                .await
                .map(|identity| fs::write(path, identity).ok())
        };
        let recording = async {
            while record().await.is_none() {
                tokio::time::sleep(CHECK_EVERY).await;
            }
            std::future::pending().await
        };
        let done = tokio::select! {
            done = copy => done,
            never = recording => never,
        };
        if is_unidentified(path) {
            record().await;
        }
        done
    }

    /// Removes the record if the copy is complete, or has failed without creating the destination.
    pub fn end(self, done: Result<()>) -> Result<()> {
        let is_over = |path: &PathBuf| match &done {
            Ok(()) => true,
            Err(error) => {
                !error.chain().any(|cause| cause.is::<Interrupted>()) && is_unidentified(path)
            }
        };
        if let Some(path) = self.0.filter(is_over) {
            fs::remove_file(path).ok();
        }
        done
    }
}

fn is_unidentified(path: &Path) -> bool {
    path.metadata().is_ok_and(|record| record.len() == 0)
}
