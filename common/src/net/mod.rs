//! The QUIC transport: link profiles, endpoints, connections, request streams, bulk streams and a connection
//! cache.
//!
//! A connection carries nine types of stream ([`StreamType`]), identified by their first byte. Small
//! requests share one long-lived stream ([`Requests`], [`serve`]), which measured 2.5 times as fast as one
//! stream per request. Each chunk transfer has its own stream ([`BulkReader`], [`BulkWriter`]). While a link is
//! broken, a connection runs through another server.

mod admission;
mod connect;
mod connection;
mod distance;
mod endpoint;
mod liveness;
mod process_limits;
mod profile;
mod relay;
mod reset_key;
mod socket;
mod streams;
pub mod tcp;

#[cfg(test)]
mod tests;

pub use admission::Admission;
pub use connect::dial::Dial;
pub use connect::path_mtu::PathMtu;
pub use connect::peers::{Peer, Peers};
pub use connect::probe::{answers_new_port, nobody_there};
pub use connection::{Connection, StreamType};
pub use endpoint::{CONNECT_TIMEOUT, Endpoint};
pub use process_limits::ProcessLimits;
pub use profile::{BUFFER_LEN, LinkProfile};
pub use quinn::{RecvStream, SendStream};
pub use relay::Relay;
pub use streams::bulk::{BulkReader, BulkWriter, refuse_stream};
pub use streams::meta_call::MetaCall;
pub use streams::request::Requests;
pub use streams::serve::serve;

/// Like [`BoxFuture`](crate::task::BoxFuture), but keeps the public futures that await it `Sync`.
type SyncFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + Sync + 'a>>;
