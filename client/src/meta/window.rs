//! Limits a client's metadata requests in flight, and divides them among the users for whom it acts.

use quarry_common::error::{Code, Error, Result};
use quarry_common::fair_queue::{Capacity, ClientId, FairQueue, Permit, Refusals};
use quarry_common::limits::REQUESTS_IN_FLIGHT_MAX;
use quarry_common::wire::meta::Caller;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The limit on reads and mutations in flight. The leader stops reading a request stream that has more than
/// [`REQUESTS_IN_FLIGHT_MAX`], so a session renewal would wait behind them, and attempts would time out unread.
const PLACES: usize = REQUESTS_IN_FLIGHT_MAX - 16;

/// The places for requests. All shards use clones of one window, because those with the same leader share a stream.
#[derive(Clone)]
pub(super) struct Window {
    places: Arc<Semaphore>,
    shares: FairQueue,
    client: ClientId,
}

impl Default for Window {
    fn default() -> Window {
        let capacity = Capacity {
            slots: PLACES,
            waiting: usize::MAX,
        };
        Window {
            places: Arc::new(Semaphore::new(PLACES)),
            shares: FairQueue::new("this client", "requests", capacity, &Refusals::default()),
            client: ClientId::unique(),
        }
    }
}

impl Window {
    /// Waits until a request on behalf of a user fits into that user's share. The client's own requests need none.
    pub async fn take_share(
        &self,
        act_as: Option<&Caller>,
        deadline: Instant,
    ) -> Result<Option<Permit>> {
        let Some(caller) = act_as else {
            return Ok(None);
        };
        let wait = deadline.saturating_duration_since(Instant::now());
        self.shares
            .admit(self.client.of_user(caller.uid), 1, wait)
            .await
            .map(Some)
    }

    /// Waits for a place. A request keeps it while it backs off.
    pub async fn enter(&self, deadline: Instant) -> Result<SemaphorePermit<'_>> {
        if let Ok(place) = self.places.try_acquire() {
            return Ok(place);
        }
        match tokio::time::timeout_at(deadline.into(), self.places.acquire()).await {
            Ok(Ok(place)) => Ok(place),
            _ => {
                let text = "this client has too many requests in flight";
                Err(Error::new(Code::Overloaded, text))
            }
        }
    }
}
