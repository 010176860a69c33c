//! Code shared by all of Quarry's roles: ids, limits, errors, the codec and wire messages, the cluster map
//! and placement, capabilities and receipts, identities, retries and the QUIC transport.
//!
//! The modules are layered: `ids, limits, error` ← `version, locks, codec, checksum, acl` ← `erasure` ←
//! `wire, map, token` ← `input_file, retry, upgrade` ← `identity, net`, `config`, `telemetry`, `task`,
//! `read_buffers`, `size`.

pub mod acl;
pub mod checksum;
pub mod codec;
pub mod config;
pub mod counter;
mod deprecated;
pub mod durable;
pub mod duration;
pub mod erasure;
pub mod error;
pub mod fair_queue;
pub mod identity;
pub mod ids;
pub mod input_file;
pub mod limits;
pub mod locks;
pub mod map;
pub mod net;
pub mod permissions;
pub mod predict;
pub mod read_buffers;
pub mod retention;
pub mod retry;
pub mod size;
pub mod task;
pub mod telemetry;
pub mod time;
pub mod token;
pub mod trace;
pub mod typed;
pub mod upgrade;
pub mod version;
pub mod wire;
pub mod worker;

#[allow(deprecated)]
pub use deprecated::given_file;
pub use error::{Code, Error, Kind, Result};
