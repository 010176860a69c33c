//! The points at which drills can stop a conversion or a rebuild. They exist only in builds with debug assertions.
//!
//! A drill arms a point by creating a file with its name in the directory `QUARRY_TEST_FAULT_POINTS`.

use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

static DIRECTORY: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| std::env::var_os("QUARRY_TEST_FAULT_POINTS").map(PathBuf::from));

/// How often a held task checks whether it is released.
const RELEASE_POLL: Duration = Duration::from_millis(20);

fn file_of(point: &str) -> Option<PathBuf> {
    if !cfg!(debug_assertions) {
        return None;
    }
    Some(DIRECTORY.as_ref()?.join(point))
}

/// Whether a point is armed. It stays so until the drill removes its file.
pub fn is_armed(point: &str) -> bool {
    file_of(point).is_some_and(|file| file.exists())
}

/// Holds the first task that reaches an armed point. The task renames the file to `POINT.held`, writes its process id
/// into it, and waits until it is removed.
pub async fn hold(point: &str) {
    let Some(armed) = file_of(point) else { return };
    let (held, pid) = (armed.with_extension("held"), std::process::id().to_string());
    if std::fs::rename(armed, &held).is_ok() && std::fs::write(&held, pid).is_ok() {
        tracing::warn!(point, "a test holds this dataserver");
        while held.exists() {
            tokio::time::sleep(RELEASE_POLL).await;
        }
    }
}
