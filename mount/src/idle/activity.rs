//! Counts FUSE requests, and holds them back while the invalidation stream is suspended.

use std::sync::Arc;
use tokio::sync::watch;

/// A request's dependence on the invalidation stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamUse {
    /// The kernel may cache the reply, so the request resumes the stream and waits for it.
    Required,
    /// The reply is cached only if the stream is running. For the root's attributes, which `df` and
    /// monitoring agents poll on idle mounts.
    Optional,
    /// The reply is never cached.
    None,
}

/// The requests of a mount, and the state of its stream.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// The number of requests so far whose replies the kernel may have cached.
    pub requests: u64,
    /// How many of them are in flight.
    pub in_flight: u32,
    /// The number of all requests so far.
    pub probes: u64,
    is_suspended: bool,
    /// A request is waiting for the stream.
    is_wanted: bool,
}

/// Coordinates requests with suspending and resuming the stream.
#[derive(Debug)]
pub struct Activity(watch::Sender<Counts>);

/// A request in flight. The stream is not suspended until it is dropped.
#[derive(Debug)]
pub struct ActiveRequest {
    activity: Arc<Activity>,
    is_counted: bool,
    must_wait: bool,
}

impl Default for Activity {
    fn default() -> Activity {
        Activity(watch::Sender::new(Counts::default()))
    }
}

impl Activity {
    /// Records the start of a request.
    pub fn begin(self: &Arc<Self>, stream: StreamUse) -> ActiveRequest {
        let is_counted = stream != StreamUse::None;
        let mut must_wait = false;
        self.0.send_if_modified(|counts| {
            counts.probes += 1;
            counts.requests += u64::from(is_counted);
            counts.in_flight += u32::from(is_counted);
            must_wait = counts.is_suspended && stream == StreamUse::Required;
            counts.is_wanted |= must_wait;
            must_wait
        });
        ActiveRequest {
            activity: self.clone(),
            is_counted,
            must_wait,
        }
    }

    /// The current counts.
    pub fn counts(&self) -> Counts {
        *self.0.borrow()
    }

    /// Whether the stream is suspended, so that the kernel must not cache replies.
    pub fn is_suspended(&self) -> bool {
        self.counts().is_suspended
    }

    /// Holds back further requests, unless one is in flight or the count is no longer `requests`.
    /// Returns whether the stream may now be suspended.
    pub fn try_suspend(&self, requests: u64) -> bool {
        self.0.send_if_modified(|counts| {
            counts.is_suspended = counts.requests == requests && counts.in_flight == 0;
            counts.is_suspended
        })
    }

    /// Waits until a request needs the stream. Cancel-safe.
    pub async fn wanted(&self) {
        self.wait_for(|counts| counts.is_wanted).await;
    }

    /// Releases the requests that wait for the stream.
    pub fn handle_resumed(&self) {
        self.0
            .send_modify(|counts| (counts.is_suspended, counts.is_wanted) = (false, false));
    }

    async fn wait_for(&self, is_so: fn(&Counts) -> bool) {
        // This cannot fail, because `self` holds the sender.
        self.0.subscribe().wait_for(is_so).await.ok();
    }
}

impl ActiveRequest {
    /// Waits until the request may run.
    pub async fn admitted(&self) {
        if self.must_wait {
            // Boxed, because this is part of the future of every request.
            Box::pin(self.activity.wait_for(|counts| !counts.is_suspended)).await;
        }
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        if self.is_counted {
            self.activity.0.send_if_modified(|counts| {
                counts.in_flight -= 1;
                false
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::task::poll_once;
    use std::pin::pin;

    #[test]
    fn a_reply_that_the_kernel_may_have_cached_cancels_the_suspension() {
        let activity = Arc::<Activity>::default();
        for stream in [StreamUse::Required, StreamUse::Optional] {
            let before = activity.counts().requests;
            let request = activity.begin(stream);
            assert!(!activity.try_suspend(activity.counts().requests));
            drop(request);
            assert!(!activity.try_suspend(before));
        }
        let before = activity.counts().requests;
        let _statfs = activity.begin(StreamUse::None);
        assert!(activity.try_suspend(before));
    }

    #[test]
    fn only_a_request_that_requires_the_stream_resumes_it_and_waits() {
        let activity = Arc::<Activity>::default();
        assert!(activity.try_suspend(0));
        for stream in [StreamUse::None, StreamUse::Optional] {
            let request = activity.begin(stream);
            assert!(poll_once(pin!(request.admitted())).is_ready());
        }
        let mut wanted = pin!(activity.wanted());
        assert!(poll_once(wanted.as_mut()).is_pending());
        let request = activity.begin(StreamUse::Required);
        let mut admitted = pin!(request.admitted());
        assert!(poll_once(admitted.as_mut()).is_pending());
        assert!(poll_once(wanted).is_ready());
        activity.handle_resumed();
        assert!(poll_once(admitted).is_ready());
    }
}
