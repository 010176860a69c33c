//! The infrastructure of a process: tasks, workers, queues, buffers, logs and request timing.

#[doc(hidden)]
pub mod computer;
pub mod fair_queue;
#[doc(hidden)]
pub mod invariant;
#[doc(hidden)]
pub mod memory;
pub mod read_buffers;
#[doc(hidden)]
pub mod sync;
pub mod task;
pub mod telemetry;
#[doc(hidden)]
pub mod test_hooks;
#[doc(hidden)]
pub mod threads;
pub mod trace;
pub mod worker;
