//! The NBD gateway. It serves volumes as block devices to QEMU, the Linux kernel and other NBD clients.
//!
//! A [`Server`] listens on one socket, and opens a [`Volume`](quarry_client::Volume) for each connection. The name of an
//! export is the volume's path. All clients act as the user of the gateway's [`Client`](quarry_client::Client), so the
//! server accepts connections from other machines only with [TLS client certificates](TlsFiles).
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `server` | Start and shutdown |
//! | `connection` | Admission of a peer, and the life of its connection |
//! | `handshake`, `transmission` | The two phases of the protocol, over any stream |
//! | `exports` | The devices that those phases use, and their implementation by a cluster |
//! | `listener`, `tls` | Sockets and certificates |
//! | `protocol` | The wire format, without IO |

mod config;
mod connection;
mod exports;
mod gateway;
mod handshake;
mod listener;
mod protocol;
mod server;
#[cfg(test)]
mod tests;
mod tls;
mod transmission;

pub use config::{Config, Listen, PORT};
pub use server::Server;
pub use tls::TlsFiles;
