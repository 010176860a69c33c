//! Authentication: SIMPLE, delegation tokens, and the MAC of block tokens.

mod calls;
mod digest;
mod network;
pub(crate) mod policy;
mod session;
mod signer;
mod token;
mod writable;

pub(crate) use calls::{cancel_delegation_token, get_delegation_token, renew_delegation_token};
#[cfg(test)]
pub(crate) use digest::tests::respond;
pub(crate) use digest::{DigestChallenge, DigestResponse, REALM};
pub use network::Network;
pub(crate) use session::{Proof, Session};
pub(crate) use signer::Signer;
pub use token::{DelegationToken, TOKEN_LIFETIME, TOKEN_LIFETIME_MAX, token_services};
