//! The memory that all data streams of a gateway share.
//!
//! It has three parts, so that a slow client cannot hold what others must wait for. Apart from them, a stream has a
//! few buffers of up to [`FREE_LEN`] bytes, with which it always makes progress.

use quarry_common::machine::Machine;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The largest buffer that needs no permit. It holds a packet of the usual size.
pub(crate) const FREE_LEN: usize = 128 << 10;

/// For data that is not committed yet. It is returned at the cluster's pace, not the client's, so writers wait for it.
const UNCOMMITTED_LEN: usize = 128 << 20;

/// For read-ahead. A reader can hold it for minutes, so readers do without it rather than wait.
const READ_AHEAD_LEN: usize = 64 << 20;

/// For packets above [`FREE_LEN`], which only clients with unusual settings send.
const LARGE_PACKETS_LEN: usize = 48 << 20;

/// Large commits in flight. Their chunks share a few connections, and dozens of them would starve each other.
pub(crate) const UPLOADS_MAX: usize = 8;

/// A share of the budget, which is returned on drop.
pub(crate) type Permit = OwnedSemaphorePermit;

/// A handle to the budget.
#[derive(Clone)]
pub(crate) struct Budget {
    uncommitted: Arc<Semaphore>,
    read_ahead: Arc<Semaphore>,
    large_packets: Arc<Semaphore>,
    uploads: Arc<Semaphore>,
}

impl Default for Budget {
    fn default() -> Budget {
        let scale = Machine::current().scale();
        Budget {
            uncommitted: Arc::new(Semaphore::new(UNCOMMITTED_LEN * scale)),
            read_ahead: Arc::new(Semaphore::new(READ_AHEAD_LEN * scale)),
            large_packets: Arc::new(Semaphore::new(LARGE_PACKETS_LEN)),
            uploads: Arc::new(Semaphore::new(UPLOADS_MAX)),
        }
    }
}

impl Budget {
    /// Waits for memory for the data of one commit.
    pub async fn for_commit(&self, len: usize) -> Permit {
        acquire(&self.uncommitted, len).await
    }

    /// Waits for memory for a packet, if it needs a permit.
    pub async fn for_packet(&self, len: usize) -> Option<Permit> {
        match len > FREE_LEN {
            true => Some(acquire(&self.large_packets, len).await),
            false => None,
        }
    }

    /// Waits until a commit of `len` bytes may start. Small ones, such as the flushes of a log, never wait.
    pub async fn for_upload(&self, len: usize) -> Option<Permit> {
        match len > FREE_LEN {
            true => Some(acquire(&self.uploads, 1).await),
            false => None,
        }
    }

    /// Returns memory for read-ahead, if there is any.
    pub fn for_read_ahead(&self, len: usize) -> Option<Permit> {
        let part = self.read_ahead.clone();
        part.try_acquire_many_owned(len as u32).ok()
    }
}

async fn acquire(part: &Arc<Semaphore>, len: usize) -> Permit {
    let permit = part.clone().acquire_many_owned(len as u32).await;
    permit.expect("the semaphore is never closed")
}
