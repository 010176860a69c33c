//! The S3 gateway. A bucket is a directory and a key is a path.
//!
//! A [`Server`] serves S3 over HTTP or HTTPS through a [`Client`](quarry_client::Client). A request that is signed with a
//! user's access key has that user's permissions. Other requests reach only public buckets and objects. A gateway
//! holds only caches, so a cluster can have any number of them, all active.
//!
//! A request passes through these modules:
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `listener` | Connections, TLS, and the bounds on bodies and time |
//! | `request` | The steps from HTTP to an operation: CORS, forms, health probes, XML bodies, and headers that s3s would refuse |
//! | `auth` | Access keys and signatures |
//! | `access` | The limits of keys, canned ACLs and bucket policies |
//! | `dispatch` | The table of operations |
//! | `buckets`, `settings`, `listing`, `multipart`, `object` | The operations |

mod access;
mod announcement;
mod auth;
mod buckets;
mod config;
mod context;
mod dispatch;
mod error;
mod exchange;
mod gateway;
mod host;
mod key;
mod lifecycle;
mod listener;
mod listing;
mod memory;
mod multipart;
mod object;
mod request;
mod server;
mod settings;
mod turns;
mod xml;

pub use config::{CertificateFiles, Config, Limits, LocalKey};
pub use server::Server;
#[doc(hidden)]
pub use settings::Summary;
