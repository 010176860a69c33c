//! The identities of client machines, which serve their local users within granted directories. They need feature level 5.
//!
//! A machine has a user's certificate, so machines and users share one set of names.

use crate::ids::{Gid, InodeId, Uid};
use serde::{Deserialize, Serialize};

/// The limit on machines. A list of all fits in one message.
pub const MACHINES_MAX: usize = 10_000;

/// The limit on the directories of a [`Grant`] and their ancestors together. Each request in the log carries them.
pub const GRANT_INODES_MAX: usize = 64;

/// The user that a squashed root becomes.
pub const NOBODY: (Uid, Gid) = (Uid(65_534), Gid(65_534));

/// The directories and rights of a machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// It may act for any ordinary user in and below these directories.
    pub dirs: Vec<InodeId>,
    /// Their ancestors, through which it may resolve paths. No single shard could find them.
    pub above: Vec<InodeId>,
    pub read_only: bool,
    /// Its root is a superuser of `dirs`, instead of being squashed.
    pub root: bool,
}

/// A client machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    pub name: String,
    pub grant: Grant,
    /// The id of the only token that can enrol it.
    pub token: Option<String>,
    /// The claim with which that token was spent.
    pub claim: Option<[u8; 16]>,
    /// Whether it has joined since it was added or revoked.
    pub is_enrolled: bool,
}

/// A change to one machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachineChange {
    Add(Grant),
    SetGrant(Grant),
    /// Replaces its token.
    SetToken(String),
    /// Spends its token. Does nothing when repeated with the same claim.
    Redeem {
        token: String,
        claim: [u8; 16],
    },
    /// Ends its certificates and its token.
    Revoke,
    Remove,
}
