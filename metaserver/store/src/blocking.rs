//! Waits for a disk on a thread of the async runtime.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs work that may block. On a multi-threaded runtime, another thread takes over this thread's tasks meanwhile.
pub fn blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}
