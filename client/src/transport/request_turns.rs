//! Divides each dataserver's request stream among the users for whom a client acts.
//!
//! A stream delivers its requests in order, so the dataserver cannot prefer one that is behind another user's backlog.

use quarry_common::error::Result;
use quarry_common::fair_queue::{Capacity, ClientId, FairQueue, Permit, Refusals};
use quarry_common::ids::{ServerId, Uid};
use quarry_common::limits::REQUESTS_IN_FLIGHT_MAX;
use quarry_common::sync::lock;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

const CAPACITY: Capacity = Capacity {
    slots: REQUESTS_IN_FLIGHT_MAX,
    waiting: usize::MAX,
};

/// The requests or batches that each of several active users may have in flight to one dataserver.
const CONTENDED_MAX: usize = 32;

/// The queues of one client.
pub(super) struct RequestTurns {
    servers: Mutex<HashMap<ServerId, FairQueue>>,
    client: ClientId,
}

impl Default for RequestTurns {
    fn default() -> RequestTurns {
        RequestTurns {
            servers: Mutex::default(),
            client: ClientId::unique(),
        }
    }
}

impl RequestTurns {
    /// Waits until `user` may send a request to `server`. Fails with `Overloaded` after `wait`.
    pub async fn take(&self, server: ServerId, user: Uid, wait: Duration) -> Result<Permit> {
        let new = || {
            let owner = format!("the connection to dataserver {server}");
            let queue = FairQueue::new(&owner, "requests", CAPACITY, &Refusals::default());
            queue.set_contended_limit(CONTENDED_MAX);
            queue
        };
        let queue = lock(&self.servers)
            .entry(server)
            .or_insert_with(new)
            .clone();
        queue.admit(self.client.of_user(user), 1, wait).await
    }
}
