//! Runs blocking work on several threads.

use quarry_common::{Code, Error, Result};
use std::thread;

/// Calls `work` for all items at once, the first on this thread. Returns the results in order, or the first error.
pub fn in_parallel<I: Send, T: Send>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> Result<T> + Sync,
) -> Result<Vec<T>> {
    let mut items = items.into_iter();
    let work = &work;
    let first = items.next();
    thread::scope(|scope| {
        let others =
            items.map(|item| thread::Builder::new().spawn_scoped(scope, move || work(item)));
        let others = others
            .collect::<std::io::Result<Vec<_>>>()
            .map_err(|error| Error::new(Code::Io, format!("cannot start a thread: {error}")))?;
        let others = others.into_iter().map(|other| {
            other
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        first.map(work).into_iter().chain(others).collect()
    })
}
