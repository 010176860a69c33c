//! Divides a number of turns among the gateway's users.

use quarry_common::Result;
use quarry_common::fair_queue::{Capacity, ClientId, FairQueue, Permit, Refusals};
use quarry_common::ids::Uid;
use std::time::Duration;

/// While several users are active, each gets one in this many turns. Those are enough to keep the gateway busy.
const CONTENDED_PART: usize = 4;

/// A fair queue of requests. The limit on connections bounds its length.
#[derive(Clone)]
pub(crate) struct Turns {
    queue: FairQueue,
    /// The share of all unsigned requests.
    anonymous: ClientId,
}

impl Turns {
    pub fn new(slots: usize) -> Turns {
        let capacity = Capacity {
            slots,
            waiting: usize::MAX,
        };
        let queue = FairQueue::new("the gateway", "requests", capacity, &Refusals::default());
        queue.set_contended_limit(slots.div_ceil(CONTENDED_PART));
        Turns {
            queue,
            anonymous: ClientId::unique(),
        }
    }

    /// Waits for a turn of `user`. Fails with `Overloaded` after `wait`.
    pub async fn take(&self, user: Option<Uid>, wait: Duration) -> Result<Permit> {
        let request = match user {
            Some(uid) => ClientId::unique().of_user(uid),
            None => ClientId::unique().sharing_with(self.anonymous),
        };
        self.queue.admit(request, 1, wait).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn neither_a_user_nor_the_public_can_take_every_turn() {
        for greedy in [None, Some(Uid(1))] {
            let (turns, mut held) = (Turns::new(256), Vec::new());
            while let Ok(turn) = turns.take(greedy, Duration::ZERO).await {
                held.push(turn);
            }
            assert_eq!(held.len(), 224);
            assert!(turns.take(Some(Uid(2)), Duration::ZERO).await.is_ok());
        }
    }
}
