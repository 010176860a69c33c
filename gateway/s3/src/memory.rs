//! The memory that all transfers share.
//!
//! Every transfer can proceed in pieces without it. A transfer reserves more to go faster, and a slow one gives that
//! back when memory is short.

use crate::turns::Turns;
use bytes::Bytes;
use quarry_common::ids::Uid;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The bytes that a transfer handles at a time without a reservation.
pub(crate) const PIECE_LEN: usize = 128 << 10;

/// A client is fast if it transfers a block within [`BLOCK_TIME`].
pub(crate) const BLOCK_LEN: usize = 1 << 20;
pub(crate) const BLOCK_TIME: Duration = Duration::from_millis(250);

/// Reserved memory. It is released when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Reservation {
    _permit: Arc<OwnedSemaphorePermit>,
}

impl Reservation {
    /// Makes the reservation last as long as any part of `bytes`.
    pub fn attach(self, bytes: Bytes) -> Bytes {
        struct Reserved {
            bytes: Bytes,
            _reservation: Reservation,
        }
        impl AsRef<[u8]> for Reserved {
            fn as_ref(&self) -> &[u8] {
                &self.bytes
            }
        }
        Bytes::from_owner(Reserved {
            bytes,
            _reservation: self,
        })
    }
}

/// The budget, in bytes.
#[derive(Clone)]
pub(crate) struct Memory {
    free: Arc<Semaphore>,
    total: usize,
    /// Only one transfer waits at the semaphore, so users get freed memory in turns.
    next: Turns,
}

impl Memory {
    pub fn new(total: u64) -> Memory {
        let total = total as usize;
        Memory {
            free: Arc::new(Semaphore::new(total)),
            total,
            next: Turns::new(1),
        }
    }

    /// Whether slow transfers must do without reservations.
    pub fn is_short(&self) -> bool {
        self.free.available_permits() < self.total / 2
    }

    pub fn try_reserve(&self, len: usize) -> Option<Reservation> {
        let permit = Arc::clone(&self.free)
            .try_acquire_many_owned(len as u32)
            .ok()?;
        Some(Reservation {
            _permit: permit.into(),
        })
    }

    /// Reserves memory for a download, which may keep it for long. The last quarter is left to uploads.
    pub fn try_reserve_for_long(&self, len: usize) -> Option<Reservation> {
        (self.free.available_permits() >= self.total / 4 + len).then(|| self.try_reserve(len))?
    }

    /// Waits for memory. The caller must hold none, or transfers could wait for each other.
    pub async fn reserve(&self, user: Uid, len: usize) -> Option<Reservation> {
        // Neither wait can fail: the first has no timeout, and the semaphore is never closed.
        let _next = self.next.take(Some(user), Duration::MAX).await.ok()?;
        let permit = Arc::clone(&self.free)
            .acquire_many_owned(len as u32)
            .await
            .ok()?;
        Some(Reservation {
            _permit: permit.into(),
        })
    }
}
