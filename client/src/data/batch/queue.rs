//! Forms batches from waiting requests. It performs no IO and uses no timer.
//!
//! A *sender* has one batch in flight at a time. A request to an idle queue starts a sender at once. Requests that
//! arrive during a flight wait and leave together, and only a full batch starts a further sender.

use quarry_common::wire::data::batch::{BATCH_CHUNKS_MAX, BATCH_LEN_MAX};
use std::collections::VecDeque;

/// Limit on batches in flight: 1 MiB, which is what a disk writes with one sync.
const SENDERS_MAX: usize = 4;

/// The requests of one kind that wait for one disk. Each belongs to a waiting caller, which bounds their number.
#[derive(Debug)]
pub struct Queue<T> {
    /// The requests, each with its length in bytes.
    waiting: VecDeque<(usize, T)>,
    waiting_len: usize,
    senders: usize,
}

impl<T> Default for Queue<T> {
    fn default() -> Queue<T> {
        Queue {
            waiting: VecDeque::new(),
            waiting_len: 0,
            senders: 0,
        }
    }
}

impl<T> Queue<T> {
    /// Adds a request of `len` bytes, and returns whether the caller must start a sender.
    #[must_use]
    pub fn push(&mut self, len: usize, request: T) -> bool {
        self.waiting.push_back((len, request));
        self.waiting_len += len;
        let starts = self.senders == 0 || (self.senders < SENDERS_MAX && self.fills_batch());
        self.senders += usize::from(starts);
        starts
    }

    /// Returns a sender's next batch, without the requests that were cancelled. After `None` the sender must end.
    pub fn next_batch(&mut self, is_cancelled: impl Fn(&T) -> bool) -> Option<Vec<T>> {
        let mut batch = Vec::new();
        let mut batch_len = 0;
        // The last sender takes whatever waits, so no request is left behind.
        if self.senders == 1 || self.fills_batch() {
            while let Some((len, request)) = self.waiting.pop_front() {
                if batch.len() == BATCH_CHUNKS_MAX || batch_len + len > BATCH_LEN_MAX {
                    self.waiting.push_front((len, request));
                    break;
                }
                self.waiting_len -= len;
                if !is_cancelled(&request) {
                    batch.push(request);
                    batch_len += len;
                }
            }
        }
        self.senders -= usize::from(batch.is_empty());
        (!batch.is_empty()).then_some(batch)
    }

    /// Removes all waiting requests.
    pub fn take_all(&mut self) -> Vec<T> {
        self.waiting_len = 0;
        self.waiting.drain(..).map(|(_, request)| request).collect()
    }

    fn fills_batch(&self) -> bool {
        self.waiting.len() >= BATCH_CHUNKS_MAX || self.waiting_len >= BATCH_LEN_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use quarry_common::limits::SMALL_CHUNK_LEN_MAX;

    fn next(queue: &mut Queue<usize>) -> Option<Vec<usize>> {
        queue.next_batch(|_| false)
    }

    #[test]
    fn a_lone_request_leaves_at_once_and_later_ones_leave_together() {
        let mut queue = Queue::default();
        assert!(queue.push(100, 1));
        assert_eq!(next(&mut queue), Some(vec![1]));
        assert!(!queue.push(100, 2) && !queue.push(100, 3));
        assert_eq!(next(&mut queue), Some(vec![2, 3]));
        assert_eq!(next(&mut queue), None);
        assert!(queue.push(100, 4));
    }

    #[test]
    fn a_full_batch_does_not_wait_for_the_one_in_flight() {
        let mut queue = Queue::default();
        assert!(queue.push(1, 0));
        next(&mut queue).unwrap();
        for request in 1..=BATCH_CHUNKS_MAX {
            assert_eq!(queue.push(1, request), request == BATCH_CHUNKS_MAX);
        }
        assert_eq!(next(&mut queue).unwrap().len(), BATCH_CHUNKS_MAX);
    }

    #[test]
    fn cancelled_requests_are_not_sent() {
        let mut queue = Queue::default();
        assert!(queue.push(1, 1) && !queue.push(1, 2));
        assert_eq!(queue.next_batch(|request| *request == 1), Some(vec![2]));
        assert!(!queue.push(1, 3));
        assert_eq!(queue.next_batch(|_| true), None);
        assert!(queue.push(1, 4), "the sender has ended");
    }

    proptest! {
        /// `None` is a sender that asks for its next batch.
        #[test]
        fn every_request_leaves_once_in_order_and_within_the_limits(
            events in prop::collection::vec(
                prop::option::weighted(0.95, prop_oneof![9 => 1..1_000usize, 1 => 1..=SMALL_CHUNK_LEN_MAX]),
                0..600,
            ),
        ) {
            let (mut queue, mut senders) = (Queue::default(), 0);
            let (mut lens, mut sent) = (Vec::new(), Vec::new());
            for event in events.into_iter().chain([None; 700]) {
                match event {
                    Some(len) => {
                        senders += usize::from(queue.push(len, lens.len()));
                        lens.push(len);
                    }
                    None if senders == 0 => prop_assert_eq!(sent.len(), lens.len()),
                    None => match next(&mut queue) {
                        Some(batch) => {
                            let len: usize = batch.iter().map(|request| lens[*request]).sum();
                            prop_assert!(batch.len() <= BATCH_CHUNKS_MAX && len <= BATCH_LEN_MAX);
                            sent.extend(batch);
                        }
                        None => senders -= 1,
                    },
                }
                prop_assert!(senders <= SENDERS_MAX);
            }
            prop_assert_eq!(sent, (0..lens.len()).collect::<Vec<_>>());
        }
    }
}
