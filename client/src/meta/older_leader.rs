//! Remembers that the leader has refused a newer request, so that not every file pays for finding that out.

use quarry_common::sync::lock;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// After this long the newer request is tried again, because the cluster may have been upgraded.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);

/// Whether the leader supports a kind of request that has a slower equivalent in release 0.1.0.
#[derive(Debug, Default)]
pub(crate) struct Support {
    refused_at: Mutex<Option<Instant>>,
}

impl Support {
    /// Whether the request is worth trying.
    pub fn is_likely(&self) -> bool {
        let refused_at = *lock(&self.refused_at);
        refused_at.is_none_or(|at| at.elapsed() >= REMEMBERED_FOR)
    }

    /// Records that the leader answered `NotSupported`.
    pub fn handle_refused(&self) {
        *lock(&self.refused_at) = Some(Instant::now());
    }
}
