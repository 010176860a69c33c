//! Authentication: SIMPLE, Kerberos, proxy users, delegation tokens, and the MAC of block tokens.

mod calls;
mod grant;
pub(crate) mod kerberos;
mod network;
pub(crate) mod policy;
pub(crate) mod refusals;
mod session;
mod signer;
mod token;
pub(crate) mod writable;

pub(crate) use calls::{cancel_delegation_token, get_delegation_token, renew_delegation_token};
pub(crate) use grant::{Grant, GrantWatch};
pub use network::Network;
pub(crate) use session::{Proof, Session};
pub(crate) use signer::Signer;
pub use token::{DelegationToken, TOKEN_LIFETIME, TOKEN_LIFETIME_MAX, token_services};
