//! The QUIC transport: link profiles, endpoints, connections, request streams, bulk streams and a connection
//! cache.
//!
//! A connection carries eight types of stream ([`StreamType`]), identified by their first byte. Small
//! requests share one long-lived stream ([`Requests`], [`serve`]), which measured 2.5 times as fast as one
//! stream per request. Each chunk transfer has its own stream ([`BulkReader`], [`BulkWriter`]).

mod admission;
mod bulk;
mod connection;
mod dial;
mod distance;
mod endpoint;
mod frames;
mod hello;
mod liveness;
mod message;
mod meta_call;
mod path_mtu;
mod peers;
mod probe;
mod process_limits;
mod profile;
mod race;
mod request;
mod reset_key;
mod resolver;
mod route;
mod serve;
mod socket;
pub mod tcp;

#[cfg(test)]
mod tests;

pub use admission::Admission;
pub use bulk::{BulkReader, BulkWriter, refuse_stream};
pub use connection::{Connection, StreamType};
pub use dial::Dial;
pub use endpoint::{CONNECT_TIMEOUT, Endpoint};
pub use meta_call::MetaCall;
pub use path_mtu::PathMtu;
pub use peers::{Peer, Peers};
pub use probe::nobody_there;
pub use process_limits::ProcessLimits;
pub use profile::{BUFFER_LEN, LinkProfile};
pub use quinn::{RecvStream, SendStream};
pub use request::Requests;
pub use serve::serve;
