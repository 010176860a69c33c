//! Boxed futures. The body of an `async fn` is compiled again in every crate that awaits it, and a boxed one only once.

use anyhow::{Error, Result};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

/// A boxed future that need not be `Send`.
pub type LocalFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// Runs `work`, unless `failure` completes first.
pub fn unless<'a, T: 'a>(
    mut work: LocalFuture<'a, Result<T>>,
    mut failure: LocalFuture<'a, Error>,
) -> LocalFuture<'a, Result<T>> {
    Box::pin(poll_fn(move |context| {
        // Polled first, so that a signal handler is installed before the work begins.
        let failed = failure.as_mut().poll(context);
        match work.as_mut().poll(context) {
            Poll::Pending => failed.map(Err),
            done => done,
        }
    }))
}
