//! Lets drills hold a coordinator between the steps of a commit. Release builds omit this module.

use crate::shards::commit::FaultPoint;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

/// The directory in which drills arm fault points. The first coordinator that reaches a point with a file there renames
/// the file to `POINT.held`, writes its process id into it, and waits until it is removed.
static FAULT_POINTS: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| std::env::var_os("QUARRY_TEST_FAULT_POINTS").map(PathBuf::from));

/// How often a held coordinator checks whether it is released.
const RELEASE_POLL: Duration = Duration::from_millis(20);

/// Waits for the drill if it has armed `point`.
pub(super) async fn reach(point: FaultPoint) {
    let Some(dir) = &*FAULT_POINTS else { return };
    let (armed, held) = (
        dir.join(point.to_string()),
        dir.join(format!("{point}.held")),
    );
    let pid = std::process::id().to_string();
    if std::fs::rename(armed, &held).is_ok() && std::fs::write(&held, pid).is_ok() {
        tracing::warn!(%point, "a test holds this coordinator");
        while held.exists() {
            tokio::time::sleep(RELEASE_POLL).await;
        }
    }
}
