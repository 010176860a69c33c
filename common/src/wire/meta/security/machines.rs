//! The identities of client machines, which serve their local users within granted directories. They need feature level 5.
//!
//! A machine has a user's certificate, so machines and users share one set of names.

use super::account::Accounts;
use super::roles::Claim;
use crate::ids::{Gid, InodeId, Uid};
use crate::wire::meta::Caller;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The limit on machines. A list of all fits in one message.
pub const MACHINES_MAX: usize = 10_000;

/// The limit on the directories of a [`Grant`] and their ancestors together. Each request in the log carries them.
pub const GRANT_INODES_MAX: usize = 64;

/// The user that a squashed root becomes.
pub const NOBODY: (Uid, Gid) = (Uid(65_534), Gid(65_534));

/// The ids that count as [`NOBODY`] on a machine without `--root`. The metaservers and the mount both decide with this.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Squashed {
    /// Root and the admins.
    admin_uids: BTreeSet<Uid>,
    removed_uids: BTreeSet<Uid>,
    /// Root's group, and the admins' personal ones. A machine may know members of any other group that the cluster does not.
    gids: BTreeSet<Gid>,
}

impl Squashed {
    pub fn of(accounts: &Accounts) -> Squashed {
        let (admins, others): (Vec<_>, Vec<_>) = accounts.users.iter().partition(|user| user.admin);
        let mut gids: BTreeSet<Gid> = (admins.iter())
            .filter_map(|admin| admin.gids.first().copied())
            .collect();
        let named = accounts.groups.iter().map(|group| &group.gid);
        for shared in others.iter().flat_map(|user| &user.gids).chain(named) {
            gids.remove(shared);
        }
        gids.insert(Gid(0));
        Squashed {
            admin_uids: admins.iter().map(|user| user.uid).chain([Uid(0)]).collect(),
            removed_uids: accounts.removed_users.iter().map(|user| user.uid).collect(),
            gids,
        }
    }

    fn has_user(&self, uid: Uid) -> bool {
        self.admin_uids.contains(&uid) || self.removed_uids.contains(&uid)
    }

    /// Whether [`Squashed::apply`] changes a caller.
    pub fn affects(&self, caller: &Caller) -> bool {
        self.has_user(caller.uid) || caller.gids.iter().any(|gid| self.gids.contains(gid))
    }

    /// Turns root, an admin and a removed user into `nobody` without groups, and takes the admins' groups from others.
    pub fn apply(&self, caller: &mut Caller) {
        if self.has_user(caller.uid) {
            (caller.uid, caller.gids) = (NOBODY.0, vec![NOBODY.1]);
        }
        for gid in &mut caller.gids {
            if self.gids.contains(gid) {
                *gid = NOBODY.1;
            }
        }
    }

    /// Whether [`Claim::AnyUser`] excludes a user, whose files a mount then reaches only as their modes allow.
    pub fn spares(&self, uid: Uid) -> bool {
        self.admin_uids.contains(&uid)
    }

    /// The claims that limit [`Claim::AnyUser`].
    pub fn spared(&self) -> impl Iterator<Item = Claim> {
        let users = self.admin_uids.iter().copied().map(Claim::SparesUser);
        users.chain(self.gids.iter().copied().map(Claim::SparesGroup))
    }
}

/// The directories and rights of a machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The directories in and below which the machine may act for any ordinary user.
    pub dirs: Vec<InodeId>,
    /// The ancestors of `dirs`, through which the machine may resolve paths. No single shard could find them.
    pub above: Vec<InodeId>,
    pub read_only: bool,
    /// Whether the machine's root is a superuser of `dirs`, instead of being squashed.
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
