//! Code shared by all of Quarry's roles: ids, limits, errors, the codec and wire messages, the cluster map
//! and placement, capabilities and receipts, identities, retries and the QUIC transport.
//!
//! The folders `values`, `posix`, `runtime` and `local` group small modules, which are exported at the top
//! level. Hidden items serve the other crates of the workspace, and are not part of the stable API.

pub mod checksum;
pub mod codec;
mod deprecated;
pub mod erasure;
pub mod error;
pub mod identity;
pub mod ids;
pub mod limits;
mod local;
pub mod map;
pub mod net;
mod posix;
pub mod retry;
mod runtime;
pub mod token;
pub mod upgrade;
mod values;
pub mod version;
pub mod wire;

pub use local::{config, durable, input_file};
pub use posix::{acl, locks, permissions, predict};
pub use runtime::{fair_queue, read_buffers, task, telemetry, trace, worker};
pub use values::{counter, duration, retention, size, time, typed};

#[allow(deprecated)]
pub use deprecated::given_file;
pub use error::{Code, Error, Kind, Result};
#[doc(hidden)]
pub use runtime::{computer, invariant, memory, sync, test_hooks, threads};
#[doc(hidden)]
pub use values::{filter, pattern, repository};
#[doc(hidden)]
pub use {local::encryption, local::mounts, posix::byte_path};
