//! Requests about users, groups, access keys and revocation, and their replies.

use super::machines::{Machine, MachineChange};
use super::roles::{ProxyRule, Registry};
use crate::identity::Revocations;
use crate::ids::{Gid, InodeId, ServerId, Uid};
use crate::time::Nanos;
use crate::version::FeatureLevel;
use crate::wire::meta::admin::User;
use serde::{Deserialize, Serialize};

/// The built-in group of admins. It has no gid.
pub const ADMIN_GROUP: &str = "quarry-admin";

/// The built-in group of gateways, which may act for ordinary users. It has no gid.
pub const GATEWAY_GROUP: &str = "quarry-gateway";

/// The access keys of a cluster. A [`Keyring`] with all of them fits in one message.
pub const ACCESS_KEYS_MAX: usize = 10_000;

/// The length of an access key's id, which consists of capital letters and digits.
pub const ACCESS_KEY_ID_LEN: usize = 20;

/// A request about users, groups, access keys and revocation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum AccountOp {
    /// The named groups. Open to all users. → `Groups`
    Groups,
    /// Everything about users and groups. Open to all users. → `Accounts`
    Accounts,
    /// Makes a change once, however often it is sent. For admins. → `Done`
    Change {
        /// A random number that retries of the request share.
        request: u64,
        /// The change.
        change: AccountChange,
    },
    /// From a dataserver: which peers it must refuse. → `Admission`
    Admission {
        /// The `changes` of the last reply, if there was one.
        known: Option<u64>,
    },
    /// The access keys of one user or of all, without their secrets. Only admins see those of others. → `AccessKeys`
    AccessKeys(Option<String>),
    /// The users and keys needed to verify signatures. For gateways and admins. → `Keyring`
    Keyring {
        /// The `changes` of the last reply, if there was one.
        known: Option<u64>,
    },
    /// The accounts and roles, with the users from this index on. Open to all users. → `Page`
    #[doc(hidden)]
    Page { known: Option<u64>, from: u32 },
    /// `AccessKeys` with their limits. → `LimitedKeys`
    #[doc(hidden)]
    LimitedKeys(Option<String>),
    /// `Keyring` for a gateway that enforces limits. Others do not learn of limited keys. → `LimitedKeyring`
    #[doc(hidden)]
    LimitedKeyring { known: Option<u64> },
    /// Whether a setting is on. → `Switch`
    #[doc(hidden)]
    Switch(Switch),
    /// All machines for an admin, and for a machine itself. → `Machines`
    #[doc(hidden)]
    Machines,
    /// The directories that are granted to machines and superusers. Open to all users. → `GrantedDirectories`
    #[doc(hidden)]
    GrantedDirectories,
}

/// A setting of the cluster that is on or off.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Switch {
    /// New buckets are closed to other users.
    PrivateBuckets,
    /// Servers refuse directories that are not encrypted.
    RequireEncryption,
    /// Hard links follow the rule of Linux's `fs.protected_hardlinks`.
    ProtectedHardlinks,
    /// New home directories are closed to other users.
    PrivateHomes,
}

/// The restrictions of an access key, in addition to the permissions of its user.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyLimits {
    pub read_only: bool,
    /// `BUCKET` or `BUCKET/PATH`, without a final slash.
    pub prefix: Option<String>,
    pub expires: Option<Nanos>,
}

/// The limits of those access keys that have any, by id.
#[doc(hidden)]
pub type LimitsByKey = std::collections::BTreeMap<String, KeyLimits>;

/// A change to users, groups, access keys or revocations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccountChange {
    /// Adds a user and creates `/home/NAME`. The uid may be that of a removed user.
    AddUser {
        /// The user.
        user: User,
        /// Further groups by name, including the built-in ones.
        groups: Vec<String>,
    },
    /// Revokes all certificates that a user has now, and removes the user's access keys.
    RevokeUser {
        /// The user.
        name: String,
        /// Whether admins may revoke their own certificates.
        force: bool,
    },
    /// Removes a user with the user's access keys, and revokes the user's certificates. The files stay.
    RemoveUser(String),
    /// Gives a gid a name.
    AddGroup {
        /// The name.
        name: String,
        /// `None` takes a gid that was never used.
        gid: Option<Gid>,
    },
    /// Removes a group and all memberships in it. Files keep its gid.
    RemoveGroup(String),
    /// Adds users to a group.
    AddMembers {
        /// The group, which may be a built-in one.
        group: String,
        /// The users.
        users: Vec<String>,
    },
    /// Removes users from a group.
    RemoveMembers {
        /// The group, which may be a built-in one.
        group: String,
        /// The users.
        users: Vec<String>,
    },
    /// Revokes all certificates that a dataserver has now.
    RevokeDataserver {
        /// The dataserver.
        id: ServerId,
        /// Revoke it even if it never registered, or if some data would have no replica that is up.
        force: bool,
    },
    /// Revokes all certificates of a metaserver that is not in the Raft group.
    RevokeMetaserver {
        /// The metaserver.
        id: ServerId,
        /// Revoke it even if the cluster never had that id.
        force: bool,
    },
    /// Gives a user an access key.
    AddAccessKey {
        /// The user.
        user: String,
        /// A random id of [`ACCESS_KEY_ID_LEN`] characters.
        id: String,
    },
    /// Removes an access key.
    RemoveAccessKey {
        /// The user who has it.
        user: String,
        /// The access key's id.
        id: String,
    },
    /// Replaces the directories in which a user is a superuser.
    #[doc(hidden)]
    SetSuperuser { user: String, dirs: Vec<InodeId> },
    /// Replaces or removes the rule by which a user may impersonate others.
    #[doc(hidden)]
    SetProxy {
        user: String,
        rule: Option<ProxyRule>,
    },
    /// Adds groups, and adds or updates ordinary users.
    #[doc(hidden)]
    Import {
        groups: Vec<Group>,
        users: Vec<User>,
    },
    /// `AddAccessKey` with limits.
    #[doc(hidden)]
    AddLimitedKey {
        user: String,
        id: String,
        limits: KeyLimits,
    },
    /// Turns a setting on or off.
    #[doc(hidden)]
    SetSwitch { switch: Switch, on: bool },
    /// Adds a key of another cluster. The leader masks the secret before it enters the log.
    #[doc(hidden)]
    ImportKey {
        user: String,
        id: String,
        limits: KeyLimits,
        secret: SecretKey,
    },
    /// Repeats another cluster's revocation of a user. It keeps its time, so that it is not copied back as a newer one.
    #[doc(hidden)]
    ImportRevocation { name: String, until: Nanos },
    /// Changes a client machine.
    #[doc(hidden)]
    Machine { name: String, change: MachineChange },
}

impl AccountChange {
    /// The feature level that introduced this change.
    #[doc(hidden)]
    pub fn level(&self) -> FeatureLevel {
        match self {
            Self::SetSwitch {
                switch: Switch::PrivateHomes,
                ..
            }
            | Self::Machine { .. } => FeatureLevel::V5,
            Self::SetSwitch {
                switch: Switch::ProtectedHardlinks,
                ..
            }
            | Self::ImportRevocation { .. } => FeatureLevel::V4,
            Self::SetSuperuser { .. }
            | Self::SetProxy { .. }
            | Self::Import { .. }
            | Self::AddLimitedKey { .. }
            | Self::ImportKey { .. }
            | Self::SetSwitch { .. } => FeatureLevel::V3,
            _ => FeatureLevel::V2,
        }
    }
}

/// The reply to an [`AccountOp`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum AccountReply {
    /// The named groups, sorted by name.
    Groups(Vec<Group>),
    /// Everything about users and groups.
    Accounts(Box<Accounts>),
    /// The change is in effect on the leader.
    Done,
    /// Which peers to refuse.
    Admission {
        /// The number of account changes so far. It never decreases.
        changes: u64,
        /// The feature level that servers must support.
        level: FeatureLevel,
        /// `None` if the list that the dataserver knows is current.
        revocations: Option<Revocations>,
    },
    /// Access keys, sorted by user and age.
    AccessKeys(Vec<AccessKey>),
    /// `None` if the keyring that the gateway knows is current.
    Keyring(Option<Keyring>),
    /// `page` is `None` if the accounts that the client knows are current.
    #[doc(hidden)]
    Page {
        page: Option<Box<Registry>>,
        more: bool,
    },
    #[doc(hidden)]
    LimitedKeys(Vec<(AccessKey, KeyLimits)>),
    #[doc(hidden)]
    LimitedKeyring(Option<(Keyring, LimitsByKey)>),
    #[doc(hidden)]
    Switch(bool),
    #[doc(hidden)]
    Machines(Vec<Machine>),
    #[doc(hidden)]
    GrantedDirectories(Vec<InodeId>),
}

/// The public half of the credentials with which a user signs S3 requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessKey {
    /// The S3 access key id.
    pub id: String,
    /// The user as whom signed requests act.
    pub user: String,
    /// When it was added.
    pub created: Nanos,
}

/// The secret half of an [`AccessKey`]. Its `Debug` output does not show it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretKey(pub String);

impl std::fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SecretKey(..)")
    }
}

/// All users and access keys at one moment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keyring {
    /// The number of account changes so far.
    pub changes: u64,
    /// The users, sorted by name.
    pub users: Vec<User>,
    /// The keys. A secret is left out if the receiver may not act as the key's user.
    pub keys: Vec<(AccessKey, Option<SecretKey>)>,
}

/// The name of a gid. Its members are the users that have the gid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// The group's name.
    pub name: String,
    /// The group's gid.
    pub gid: Gid,
}

/// A removed user, who may still own files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedUser {
    /// The name that the user had.
    pub name: String,
    /// The uid, which is not given to other users by default.
    pub uid: Uid,
    /// When the user was removed.
    pub at: Nanos,
}

/// All users and groups at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accounts {
    /// The users, sorted by name.
    pub users: Vec<User>,
    /// The named groups, sorted by name, without the built-in ones.
    pub groups: Vec<Group>,
    /// The names of the users that are gateways.
    pub gateways: Vec<String>,
    /// Removed users whose uid has not been used again.
    pub removed_users: Vec<RemovedUser>,
    /// The gids of removed groups that have not been used again.
    pub removed_gids: Vec<Gid>,
    /// The revoked certificates.
    pub revocations: Revocations,
}

impl Accounts {
    /// The user with that name.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.iter().find(|user| user.name == name)
    }

    /// The named group with that gid.
    pub fn group_of(&self, gid: Gid) -> Option<&Group> {
        self.groups.iter().find(|group| group.gid == gid)
    }

    /// Whether the user with that name is a gateway.
    pub fn is_gateway(&self, name: &str) -> bool {
        self.gateways.iter().any(|gateway| gateway == name)
    }

    /// Whether a gid is, or was, that of a named group.
    pub fn was_named(&self, gid: Gid) -> bool {
        self.group_of(gid).is_some() || self.removed_gids.contains(&gid)
    }

    /// Whether no present or removed user or group has this gid. A user's own group has the number of the uid.
    pub fn is_unused(&self, gid: Gid) -> bool {
        let has = |user: &User| user.uid.0 == gid.0 || user.gids.contains(&gid);
        !self.was_named(gid)
            && !self.users.iter().any(has)
            && !self.removed_users.iter().any(|user| user.uid.0 == gid.0)
    }
}
