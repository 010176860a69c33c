//! Peer authentication: names in certificates, the cluster's certificate authority, and the checks that both
//! ends of a handshake make.

mod authority;
mod certificate;
mod credential;
mod join_token;
mod name;
pub mod renewal;
mod revocation;
pub mod tls;
mod validity;
mod verify;

#[cfg(test)]
mod tests;

pub use authority::{Authority, JOIN_VALID, SERVER_VALID, USER_VALID};
pub use certificate::Identity;
pub use credential::{Credential, hash_of};
pub use join_token::{JoinToken, NEW_TOKEN_ADVICE};
pub use name::{PeerName, Role};
pub use revocation::{Revocations, removed_dataserver};
pub use validity::{Stage, Validity};
pub use verify::{Refusal, name_in, verify};
