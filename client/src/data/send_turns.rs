//! Limits how many chunks a client sends to one dataserver at once.
//!
//! The streams of a connection share its send window, and QUIC does not divide it evenly: among dozens of streams, some
//! get nothing until their stall timeout. A few streams fill the window just as well, so the others wait here, where no
//! timeout runs.

use quarry_common::fair_queue::{Capacity, ClientId, FairQueue, Permit, Refusals};
use quarry_common::ids::{ServerId, Uid};
use quarry_common::limits::{FRAME_LEN_MAX, STREAM_SILENCE_MAX};
use quarry_common::sync::lock;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

/// Five long chunks are sent at once, and a short one beside them.
const CAPACITY: Capacity = Capacity {
    slots: 6,
    waiting: usize::MAX,
};

/// A stream sends without a turn after this long, before the dataserver would close it as idle.
const WAIT_MAX: Duration = Duration::from_secs(STREAM_SILENCE_MAX.as_secs() / 2);

/// A stream whose frame is not accepted within this time gives up its turn, because its pipeline may hang.
const BLOCKED_AFTER: Duration = Duration::from_secs(2);

/// The turns of one client.
pub struct SendTurns {
    heads: Mutex<HashMap<ServerId, FairQueue>>,
    /// Chunks of one frame queue separately, so that a small file does not wait behind large ones.
    short: ClientId,
    long: ClientId,
}

impl Default for SendTurns {
    fn default() -> SendTurns {
        SendTurns {
            heads: Mutex::default(),
            short: ClientId::unique(),
            long: ClientId::unique(),
        }
    }
}

impl SendTurns {
    /// The turn of a stream of up to `capacity` bytes to `head`. It is not held yet.
    pub fn of(&self, head: ServerId, capacity: u32) -> SendTurn {
        let mut heads = lock(&self.heads);
        let new = || FairQueue::new("the client", "chunks", CAPACITY, &Refusals::default());
        SendTurn {
            queue: heads.entry(head).or_insert_with(new).clone(),
            class: if capacity as usize <= FRAME_LEN_MAX { self.short } else { self.long },
            permit: None,
        }
    }
}

/// One stream's right to send.
pub struct SendTurn {
    queue: FairQueue,
    class: ClientId,
    permit: Option<Permit>,
}

impl SendTurn {
    /// Makes the stream wait within the share of `user`.
    pub fn on_behalf_of(mut self, user: Option<Uid>) -> SendTurn {
        self.class = user.map_or(self.class, |uid| self.class.of_user(uid));
        self
    }

    /// Waits for the turn, unless the stream has it.
    pub async fn take(&mut self) {
        if self.permit.is_none() {
            let admitted = self.queue.admit(self.class, 1, WAIT_MAX).await;
            self.permit = Some(admitted.unwrap_or_else(|_| self.queue.resume(self.class, 1)));
        }
    }

    /// Passes the turn on, because the stream has nothing to send.
    pub fn release(&mut self) {
        self.permit = None;
    }

    /// Waits for a frame to be sent, and passes the turn on if that takes long.
    pub async fn sending<F: Future + Unpin>(&mut self, mut send: F) -> F::Output {
        if let Ok(sent) = tokio::time::timeout(BLOCKED_AFTER, &mut send).await {
            return sent;
        }
        self.release();
        send.await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::limits::CHUNK_LEN_MAX;

    async fn gets_turn(turn: &mut SendTurn) -> bool {
        let taking = tokio::time::timeout(Duration::from_secs(1), turn.take());
        taking.await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn one_user_of_a_gateway_cannot_take_all_turns() {
        let turns = SendTurns::default();
        let of = |uid| {
            turns
                .of(ServerId(1), CHUNK_LEN_MAX)
                .on_behalf_of(Some(Uid(uid)))
        };
        let mut greedy = [1; 6].map(of);
        for (at, turn) in greedy.iter_mut().enumerate() {
            assert_eq!(gets_turn(turn).await, at < 5);
        }
        assert!(gets_turn(&mut of(2)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn long_chunks_wait_for_each_other_but_not_for_one_that_hangs() {
        let (turns, head) = (SendTurns::default(), ServerId(1));
        let mut long: Vec<SendTurn> = (0..6).map(|_| turns.of(head, CHUNK_LEN_MAX)).collect();
        for (at, turn) in long.iter_mut().enumerate() {
            assert_eq!(gets_turn(turn).await, at < 5);
        }
        assert!(gets_turn(&mut turns.of(head, 100_000)).await);
        assert!(gets_turn(&mut turns.of(ServerId(2), CHUNK_LEN_MAX)).await);
        let blocked = Box::pin(tokio::time::sleep(2 * BLOCKED_AFTER));
        long[0].sending(blocked).await;
        assert!(gets_turn(&mut long[5]).await);
    }
}
