//! The S3 gateway. A bucket is a directory and a key is a path.
//!
//! A [`Server`] serves S3 over HTTP or HTTPS through a [`Client`](quarry_client::Client). Each request is signed with a
//! user's access key, and acts with that user's permissions. A gateway holds only caches, so a cluster can have any number
//! of them, all active.
//!
//! A request passes through these modules:
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `listener` | Connections, TLS, and the bounds on bodies and time |
//! | `auth` | Access keys, and the rules around the signature check of the s3s crate |
//! | `dispatch` | The table of operations |
//! | `buckets`, `listing`, `multipart`, `object` | The operations |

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
mod listener;
mod listing;
mod multipart;
mod object;
mod server;

pub use config::{CertificateFiles, Config, Limits};
pub use server::Server;
