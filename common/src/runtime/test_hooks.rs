//! The hooks with which tests change the behaviour of a process. Each is an environment variable `QUARRY_TEST_NAME`.
//!
//! The only code that reads these variables is compiled with debug assertions alone, so a release has no hooks.
//! `scripts/check.sh` refuses the prefix in any other production source file.

use std::path::{Path, PathBuf};
use std::time::Duration;

/// How often a held task checks whether it is released.
const RELEASE_POLL: Duration = Duration::from_millis(20);

/// The value of the hook `name`.
#[cfg(debug_assertions)]
pub fn value(name: &str) -> Option<String> {
    std::env::var(format!("QUARRY_TEST_{name}")).ok()
}

/// Always `None`: this build has no hooks.
#[cfg(not(debug_assertions))]
#[inline]
pub fn value(_name: &str) -> Option<String> {
    None
}

/// The file that a drill creates to arm a fault point.
fn file_of(point: &str) -> Option<PathBuf> {
    Some(Path::new(&value("FAULT_POINTS")?).join(point))
}

/// Whether a fault point is armed. It stays so until the drill removes its file.
pub fn is_armed(point: &str) -> bool {
    file_of(point).is_some_and(|file| file.exists())
}

/// Holds the first task that reaches an armed fault point. The task renames the file to `POINT.held`, writes its process
/// id into it, and waits until it is removed.
pub async fn hold(point: &str) {
    let Some(armed) = file_of(point) else { return };
    let held = armed.with_extension("held");
    let pid = std::process::id().to_string();
    if std::fs::rename(armed, &held).is_ok() && std::fs::write(&held, pid).is_ok() {
        tracing::warn!(point, "a test holds this task");
        while held.exists() {
            tokio::time::sleep(RELEASE_POLL).await;
        }
    }
}
