//! Lets tasks wait for the core's verdicts. The mount and its model share this code.

use crate::coherence::call::{CallId, Verdict};
use crate::coherence::file::{Current, Event};
use quarry_common::sync::lock;
use quarry_common::task::poll_once;
use std::collections::HashMap;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};

/// The calls in progress.
#[derive(Default)]
pub struct Calls {
    next_id: AtomicU64,
    slots: Mutex<HashMap<CallId, Slot>>,
}

/// The core gives a call at most one verdict before its next event.
#[derive(Default)]
struct Slot {
    verdict: Option<Verdict>,
    waker: Option<Waker>,
}

/// A call, which receives verdicts until it is dropped.
pub struct Call {
    pub id: CallId,
    calls: Arc<Calls>,
}

impl Calls {
    /// Starts a call.
    pub fn begin(self: &Arc<Self>) -> Call {
        let id = CallId(self.next_id.fetch_add(1, Ordering::Relaxed));
        lock(&self.slots).insert(id, Slot::default());
        Call {
            id,
            calls: self.clone(),
        }
    }

    /// Delivers a verdict, unless its call has ended.
    pub fn answer(&self, id: CallId, verdict: Verdict) {
        let waker = lock(&self.slots).get_mut(&id).and_then(|slot| {
            debug_assert_eq!(slot.verdict, None, "{verdict:?} is the second verdict");
            slot.verdict = Some(verdict);
            slot.waker.take()
        });
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl Call {
    /// Waits for the next verdict. Cancel-safe.
    pub fn verdict(&self) -> impl Future<Output = Verdict> {
        poll_fn(|context| {
            let mut slots = lock(&self.calls.slots);
            let slot = slots.entry(self.id).or_default();
            slot.waker = slot.verdict.is_none().then(|| context.waker().clone());
            slot.verdict.take().map_or(Poll::Pending, Poll::Ready)
        })
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        lock(&self.calls.slots).remove(&self.id);
    }
}

/// Runs the core of one file.
pub trait FileHost: Clone {
    /// The calls that its actions answer.
    fn calls(&self) -> &Arc<Calls>;

    /// Passes an event to the core, and starts its actions. Returns false if the kernel does not have the file.
    fn step(&self, event: Event<'_>) -> bool;

    /// Starts a call on the file.
    fn begin(&self) -> FileCall<Self> {
        FileCall {
            call: self.calls().begin(),
            host: self.clone(),
        }
    }
}

/// A call on a file. That of a request must be kept until the reply is sent.
pub struct FileCall<H: FileHost> {
    call: Call,
    host: H,
}

impl<H: FileHost> FileCall<H> {
    /// Reports an event of this call. Returns false if the kernel does not have the file.
    pub fn report<'a>(&self, event: impl FnOnce(CallId) -> Event<'a>) -> bool {
        self.host.step(event(self.call.id))
    }

    /// Reports an event of this call, and waits for the verdict.
    pub async fn ask<'a>(&self, event: impl FnOnce(CallId) -> Event<'a>) -> Verdict {
        if self.report(event) { self.call.verdict().await } else { Verdict::Proceed }
    }

    /// Reports the result of a `setattr`, and returns the size with which it must reply now.
    pub fn size_for_reply(&self, result: Current) -> u64 {
        match poll_once(pin!(self.ask(|call| Event::AttributesSet(call, result)))) {
            Poll::Ready(Verdict::ReplyWithSize(size)) => size,
            _ => result.size,
        }
    }

    /// Repeats an attempt to read pages until the core accepts its data, or refuses the read with `None`.
    ///
    /// `attempt` learns whether it is a retry, and returns the data and the offset of its end.
    pub async fn read<T, E, F>(
        &self,
        range: Range<u64>,
        attempt: impl Fn(bool) -> F,
    ) -> Result<Option<T>, E>
    where
        F: Future<Output = Result<(T, u64), E>>,
    {
        let mut is_retry = false;
        loop {
            self.report(|call| Event::ReadBegun(call, range.clone()));
            let (verdict, data) = tokio::select! {
                biased;
                found = attempt(is_retry) => {
                    let (data, end) = found?;
                    (self.ask(|call| Event::ReadFinished(call, end)).await, Some(data))
                }
                verdict = self.call.verdict() => (verdict, None),
            };
            if verdict != Verdict::Retry {
                return Ok(data.filter(|_| verdict == Verdict::Proceed));
            }
            is_retry = true;
        }
    }
}

impl<H: FileHost> Drop for FileCall<H> {
    fn drop(&mut self) {
        self.report(Event::Ended);
    }
}
