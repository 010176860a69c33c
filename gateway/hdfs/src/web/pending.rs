//! Makes a request wait for a file that is about to be created.
//!
//! Java's `create` returns once it has sent the head of its second request. Programs then expect the file to exist.

use quarry_common::sync::lock;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// A client need not follow its redirect, so requests wait only this long after it.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// The table is emptied at this size. It fills up with redirects that no client has followed.
const PATHS_MAX: usize = 256;

/// The paths whose creation was redirected.
#[derive(Default)]
pub(super) struct PendingFiles(Mutex<HashMap<String, (Instant, CancellationToken)>>);

impl PendingFiles {
    pub fn announce(&self, path: &str) {
        let mut paths = lock(&self.0);
        if paths.len() >= PATHS_MAX {
            paths.clear();
        }
        paths.insert(
            path.to_owned(),
            (Instant::now() + WAIT_MAX, CancellationToken::new()),
        );
    }

    pub fn finish(&self, path: &str) {
        if let Some((_, done)) = lock(&self.0).remove(path) {
            done.cancel();
        }
    }

    pub async fn wait(&self, path: &str) {
        let pending = lock(&self.0).get(path).cloned();
        if let Some((deadline, done)) = pending {
            let _created = timeout_at(deadline, done.cancelled()).await;
        }
    }
}
