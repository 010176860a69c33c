//! Subtree superusers, proxy users and imported accounts. All of them need feature level 3.

use super::account::Accounts;
use crate::ids::{Gid, InodeId, Uid};
use crate::wire::meta::Caller;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// An import is refused if the cluster would have more users.
pub const USERS_MAX: usize = 100_000;

/// The directories in which one user is a superuser.
pub const SUBTREES_MAX: usize = 16;

/// The users that a service may impersonate, and the networks from which it may do so.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyRule {
    /// Every ordinary user.
    pub everyone: bool,
    /// The users that the service may impersonate. A subtree superuser can be impersonated only if it is listed here.
    pub users: Vec<Uid>,
    /// The ordinary members of these groups.
    pub groups: Vec<Gid>,
    /// The networks from which the service may impersonate, such as `10.0.0.0/8`. An empty list allows every address.
    pub networks: Vec<String>,
}

/// The id under which the tokens that a proxy user has obtained are revoked, from feature level 4 on. No user has it.
#[doc(hidden)]
pub fn proxy_revocation_id(service: &str) -> String {
    format!("{service}/proxy")
}

/// The rights that admins have granted to ordinary users.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roles {
    /// The directories in and below which a user passes permission checks.
    pub superusers: BTreeMap<Uid, Vec<InodeId>>,
    /// The users who may impersonate others at an HDFS gateway.
    pub proxies: BTreeMap<Uid, ProxyRule>,
}

impl Roles {
    /// The directories in which a user is a superuser.
    pub fn subtrees(&self, uid: Uid) -> &[InodeId] {
        self.superusers.get(&uid).map_or(&[], Vec::as_slice)
    }
}

/// The accounts that came from a directory service, and that a later import may therefore change or remove.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Imported {
    pub users: BTreeSet<Uid>,
    pub groups: BTreeSet<Gid>,
}

/// All accounts with their roles. On the wire, each page has some of the users, and the first one has the rest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registry {
    /// The number of account changes so far. `None` if the cluster does not report it.
    pub changes: Option<u64>,
    pub accounts: Accounts,
    pub roles: Roles,
    pub imported: Imported,
}

/// A property of a [`Caller`] beyond its ids. The leader removes those to which the sender has no right.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// Passes permission checks in and below this directory.
    SuperuserOf(InodeId),
    /// Is impersonated by this user. It affects only the audit log.
    RealUser(Uid),
    /// Gets the rules of HDFS where they differ from POSIX.
    HdfsRules,
    /// Gives this owner and group to the inodes that it creates in its subtrees.
    CreatesAs(Uid, Gid),
    /// May change the target of the mirror with this fencing token.
    Mirror(u64),
    /// Reaches nothing outside the directories that have this claim.
    Within(InodeId),
    /// May resolve paths through this directory, to those of [`Claim::Within`].
    Through(InodeId),
    /// Is the mount of a machine, whose kernel has checked the real user. It may do what any user may who is not spared.
    AnyUser,
    /// [`Claim::AnyUser`] does not include this user.
    SparesUser(Uid),
    /// [`Claim::AnyUser`] does not include the members of this group.
    SparesGroup(Gid),
}

// The layout of `Caller` is released, so a claim is an entry of `opened` with one of these values, which no open file has.
const MIRROR: u8 = 0x08;
const SUPERUSER_OF: u8 = 0x10;
const REAL_USER: u8 = 0x20;
const HDFS_RULES: u8 = 0x40;
const CREATES_AS: u8 = 0x80;
const WITHIN: u8 = 0x18;
const THROUGH: u8 = 0x28;
const ANY_USER: u8 = 0x38;
const SPARES_USER: u8 = 0x48;
const SPARES_GROUP: u8 = 0x58;

fn claim_of((inode, bits): &(InodeId, u8)) -> Option<Claim> {
    match *bits {
        SUPERUSER_OF => Some(Claim::SuperuserOf(*inode)),
        REAL_USER => Some(Claim::RealUser(Uid(inode.0.try_into().ok()?))),
        MIRROR => Some(Claim::Mirror(inode.0)),
        HDFS_RULES => Some(Claim::HdfsRules),
        CREATES_AS => Some(Claim::CreatesAs(
            Uid((inode.0 >> 32) as u32),
            Gid(inode.0 as u32),
        )),
        WITHIN => Some(Claim::Within(*inode)),
        THROUGH => Some(Claim::Through(*inode)),
        ANY_USER => Some(Claim::AnyUser),
        SPARES_USER => Some(Claim::SparesUser(Uid(inode.0 as u32))),
        SPARES_GROUP => Some(Claim::SparesGroup(Gid(inode.0 as u32))),
        _ => None,
    }
}

impl Caller {
    #[doc(hidden)]
    pub fn claims(&self) -> impl Iterator<Item = Claim> {
        self.opened.iter().filter_map(claim_of)
    }

    #[doc(hidden)]
    pub fn add_claim(&mut self, claim: Claim) {
        self.opened.push(match claim {
            Claim::SuperuserOf(dir) => (dir, SUPERUSER_OF),
            Claim::RealUser(uid) => (InodeId(uid.0.into()), REAL_USER),
            Claim::Mirror(token) => (InodeId(token), MIRROR),
            Claim::HdfsRules => (InodeId(0), HDFS_RULES),
            Claim::CreatesAs(uid, gid) => (
                InodeId(u64::from(uid.0) << 32 | u64::from(gid.0)),
                CREATES_AS,
            ),
            Claim::Within(dir) => (dir, WITHIN),
            Claim::Through(dir) => (dir, THROUGH),
            Claim::AnyUser => (InodeId(0), ANY_USER),
            Claim::SparesUser(uid) => (InodeId(uid.0.into()), SPARES_USER),
            Claim::SparesGroup(gid) => (InodeId(gid.0.into()), SPARES_GROUP),
        });
    }

    #[doc(hidden)]
    pub fn has_claim(&self, claim: Claim) -> bool {
        self.claims().any(|own| own == claim)
    }

    /// Whether the caller is the superuser of any subtree.
    #[doc(hidden)]
    pub fn has_subtrees(&self) -> bool {
        self.claims()
            .any(|claim| matches!(claim, Claim::SuperuserOf(_)))
    }

    /// Whether the caller reaches only some directories.
    #[doc(hidden)]
    pub fn is_confined(&self) -> bool {
        self.claims().any(|claim| matches!(claim, Claim::Within(_)))
    }

    /// An ordinary user with one group.
    #[doc(hidden)]
    pub fn ordinary((uid, gid): (Uid, Gid)) -> Caller {
        Caller {
            uid,
            gids: vec![gid],
            superuser: false,
            opened: Vec::new(),
        }
    }

    /// The user who impersonates the caller.
    #[doc(hidden)]
    pub fn real_user(&self) -> Option<Uid> {
        self.claims().find_map(|claim| match claim {
            Claim::RealUser(uid) => Some(uid),
            _ => None,
        })
    }

    /// The ids of [`Claim::CreatesAs`].
    #[doc(hidden)]
    pub fn creates_as(&self) -> Option<(Uid, Gid)> {
        self.claims().find_map(|claim| match claim {
            Claim::CreatesAs(uid, gid) => Some((uid, gid)),
            _ => None,
        })
    }

    /// Forgets the open files, and keeps the claims.
    #[doc(hidden)]
    pub fn close_files(&mut self) {
        self.opened.retain(|entry| claim_of(entry).is_some());
    }
}
