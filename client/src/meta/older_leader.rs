//! Remembers that the leader has refused a newer request, so that not every file pays for finding that out.

use std::sync::{Mutex, PoisonError};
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
        let refused_at = self.refused_at.lock();
        let refused_at = *refused_at.unwrap_or_else(PoisonError::into_inner);
        refused_at.is_none_or(|at| at.elapsed() >= REMEMBERED_FOR)
    }

    /// Records that the leader answered `NotSupported`.
    pub fn handle_refused(&self) {
        let refused_at = self.refused_at.lock();
        *refused_at.unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }
}
