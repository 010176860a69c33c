//! The memory that all data streams of a gateway share.
//!
//! It has three parts, so that a slow client cannot hold what others must wait for. Apart from them, a stream has a
//! few buffers of up to [`FREE_LEN`] bytes, with which it always makes progress.

use quarry_common::computer::Computer;
use quarry_common::fair_queue::{Capacity, ClientId, FairQueue, Refusals};
use quarry_common::ids::Uid;
use std::sync::Arc;
use std::time::Duration;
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
    share: ClientId,
    uncommitted: Part,
    read_ahead: Arc<Semaphore>,
    large_packets: Part,
    uploads: Part,
}

impl Default for Budget {
    fn default() -> Budget {
        let scale = Computer::current().scale();
        Budget {
            share: ClientId::unique(),
            uncommitted: Part::new(UNCOMMITTED_LEN * scale),
            read_ahead: Arc::new(Semaphore::new(READ_AHEAD_LEN * scale)),
            large_packets: Part::new(LARGE_PACKETS_LEN),
            uploads: Part::new(UPLOADS_MAX),
        }
    }
}

impl Budget {
    /// The handle for one stream of a user.
    pub fn of_user(&self, uid: Uid) -> Budget {
        Budget {
            share: ClientId::unique().of_user(uid),
            ..self.clone()
        }
    }

    /// Waits for memory for the data of one commit.
    pub async fn for_commit(&self, len: usize) -> Permit {
        self.uncommitted.acquire(self.share, len).await
    }

    /// Waits for memory for a packet, if it needs a permit.
    pub async fn for_packet(&self, len: usize) -> Option<Permit> {
        if len > FREE_LEN {
            Some(self.large_packets.acquire(self.share, len).await)
        } else {
            None
        }
    }

    /// Waits until a commit of `len` bytes may start. Small ones, such as the flushes of a log, never wait.
    pub async fn for_upload(&self, len: usize) -> Option<Permit> {
        if len > FREE_LEN {
            Some(self.uploads.acquire(self.share, 1).await)
        } else {
            None
        }
    }

    /// Returns memory for read-ahead, if there is any.
    pub fn for_read_ahead(&self, len: usize) -> Option<Permit> {
        let part = self.read_ahead.clone();
        part.try_acquire_many_owned(len as u32).ok()
    }
}

/// A part of the budget for which users wait in turns.
#[derive(Clone)]
struct Part {
    free: Arc<Semaphore>,
    /// Lets one stream at a time wait for `free`.
    turns: FairQueue,
}

impl Part {
    fn new(size: usize) -> Part {
        let capacity = Capacity {
            slots: 1,
            waiting: usize::MAX,
        };
        Part {
            free: Arc::new(Semaphore::new(size)),
            turns: FairQueue::new("the gateway", "writes", capacity, &Refusals::default()),
        }
    }

    async fn acquire(&self, share: ClientId, len: usize) -> Permit {
        // Never refused, because neither the queue nor the time is limited.
        let _turn = self.turns.admit(share, 1, Duration::MAX).await;
        let permit = self.free.clone().acquire_many_owned(len as u32).await;
        permit.expect("the semaphore is never closed")
    }
}
