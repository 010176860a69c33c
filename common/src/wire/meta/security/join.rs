//! Requests about join tokens, and their replies.

use crate::ids::ServerId;
use crate::wire::meta::servers::ServerRole;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A request about join tokens.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum JoinOp {
    /// From an admin: creates a token for a server of this role, or of either. → `Token`
    CreateToken(Option<ServerRole>),
    /// From the holder of a token: spends it on a new server. → `Enrolled`
    Redeem {
        /// A random value that the new server keeps until it is enrolled. A retry with the same value succeeds again.
        claim: [u8; 16],
        /// The server to enrol.
        server: NewServer,
    },
    /// From an admin: creates a token for the client machine of this name, in place of its earlier one. → `Token`
    #[doc(hidden)]
    CreateMachineToken(String),
    /// From the holder of such a token: spends it, as `Redeem` does. → `Enrolled`
    #[doc(hidden)]
    RedeemForMachine { claim: [u8; 16] },
}

/// A server that asks to join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewServer {
    /// A dataserver. It reports its address when it registers.
    Dataserver,
    /// A metaserver at this `host:port`.
    Metaserver(String),
}

/// The reply to a [`JoinOp`].
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub enum JoinReply {
    /// The text of a [`JoinToken`](crate::identity::JoinToken).
    Token(String),
    /// The new server's credentials.
    Enrolled(Box<Enrolment>),
}

impl fmt::Debug for JoinReply {
    /// Without the keys.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            JoinReply::Token(_) => "Token(..)",
            JoinReply::Enrolled(_) => "Enrolled(..)",
        })
    }
}

/// The credentials, peers and settings with which a new server starts.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrolment {
    /// The text of its identity file.
    pub identity: String,
    /// For a metaserver, the text of the CA's file, with its private key.
    pub authority: Option<String>,
    /// The voting metaservers.
    pub metaservers: Vec<(ServerId, String)>,
    /// For a metaserver, the leader's settings by configuration key. Each leader applies its own, so they should agree.
    pub settings: Vec<(String, u64)>,
}
