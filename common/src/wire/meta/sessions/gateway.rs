//! Messages that let several stateless gateways serve one client: write leases, idempotent calls,
//! file layouts, shared secrets and the list of live gateways.
#![expect(
    missing_docs,
    reason = "the doc of a variant or type explains its fields"
)]

use crate::ids::{ChunkId, InodeId, PoolId, Uid, Version};
use crate::limits::EXTENTS_PER_COMMAND_MAX;
use crate::time::Nanos;
use crate::token::Receipt;
use crate::wire::bounds;
use crate::wire::meta::convert::RedundancyPolicy;
use crate::wire::meta::key_listing::{KeyPage, KeyQuery};
use crate::wire::meta::{Attr, Caller, NewExtent, NewMode, Page};
use serde::{Deserialize, Serialize};

/// The longest name of a lease holder, a protocol or a host, in bytes.
pub const LABEL_LEN_MAX: usize = 512;

/// Files or ranges in one [`GatewayRead`].
pub const GATEWAY_READS_MAX: usize = 1_024;

/// Extents that are reported for one range. A longer range is represented by its first ones.
pub const SAMPLED_EXTENTS_MAX: usize = 32;

/// The extended attribute that holds a file's [`Layout`].
pub const LAYOUT_XATTR: &[u8] = b"user.quarry.layout";

/// Identifies a call of a gateway's client across retries. Each user has a key space of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CallKey(pub [u8; 20]);

/// The block size and replication that a file's creator asked for. They are reported back and do not affect storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    pub block_size: u64,
    pub replication: u16,
}

impl Layout {
    /// The value of [`LAYOUT_XATTR`]: both numbers in decimal, with a space between them.
    pub fn to_bytes(self) -> Vec<u8> {
        format!("{} {}", self.block_size, self.replication).into_bytes()
    }

    /// Parses the value of [`LAYOUT_XATTR`], which users can also write.
    pub fn parse(value: &[u8]) -> Option<Layout> {
        let (block_size, replication) = std::str::from_utf8(value).ok()?.split_once(' ')?;
        Some(Layout {
            block_size: block_size.parse().ok().filter(|size| *size > 0)?,
            replication: replication.parse().ok()?,
        })
    }
}

/// The right to be the only leased writer of a file. It belongs to no session, and ends only when it is released or
/// revoked. It does not keep out writers that ask for no lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteLease {
    /// The name under which it is renewed.
    pub holder: String,
    pub uid: Uid,
    /// The fencing number: greater than that of every earlier lease.
    pub generation: Version,
    pub acquired_at: Nanos,
    /// The file's length after the holder's last write.
    pub length: u64,
    /// The call that acquired it. Repeating that call returns this lease.
    pub call: CallKey,
}

/// A change that involves a [`WriteLease`]. Without the lease of that generation, `Write` and `Release` fail with
/// `Stale`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum LeaseOp {
    /// Creates an empty file and leases it. With `replace`, an existing file is unlinked first. → `Leased`
    Create {
        parent: InodeId,
        name: Vec<u8>,
        mode: NewMode,
        replace: bool,
        layout: Option<Layout>,
        holder: String,
        call: CallKey,
    },
    /// Leases an existing file. Fails with `Busy` if it is leased. → `Leased`
    Acquire {
        inode: InodeId,
        holder: String,
        call: CallKey,
    },
    /// Commits consecutive extents that start at or before the end of the file. Fails with `Busy` if the length was
    /// changed without the lease. → `Attr`
    Write {
        inode: InodeId,
        generation: Version,
        #[serde(deserialize_with = "bounds::at_most::<_, _, EXTENTS_PER_COMMAND_MAX>")]
        extents: Vec<NewExtent>,
        #[serde(deserialize_with = "bounds::at_most::<_, _, EXTENTS_PER_COMMAND_MAX>")]
        receipts: Vec<Receipt>,
    },
    /// Ends the lease for its holder. → `Attr`
    Release { inode: InodeId, generation: Version },
    /// Ends the lease of this generation, or any lease for `None`. Needs write permission on the file. → `Attr`
    Revoke {
        inode: InodeId,
        generation: Option<Version>,
    },
    /// Like `Create`, at an absolute path. Fails with `CrossDevice` if its directory is in another shard. → `Leased`
    #[doc(hidden)]
    CreatePath {
        path: Vec<u8>,
        mode: NewMode,
        replace: bool,
        layout: Option<Layout>,
        holder: String,
        call: CallKey,
    },
}

/// A byte range of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileRange {
    pub inode: InodeId,
    pub offset: u64,
    pub len: u64,
}

/// A read for a gateway. Its answer is the [`GatewayAnswer`] of the same name.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum GatewayRead {
    /// The write lease of a file.
    Lease(InodeId),
    /// Whether the caller's [`Op::Once`](crate::wire::meta::Op::Once) with this key was applied.
    Applied(CallKey),
    /// The layouts of files. Like `Stat`, this needs no permission on the file.
    Layouts(#[serde(deserialize_with = "bounds::at_most::<_, _, GATEWAY_READS_MAX>")] Vec<InodeId>),
    /// The chunks of ranges, each with the number of bytes that it contributes. Needs read permission.
    Chunks(
        #[serde(deserialize_with = "bounds::at_most::<_, _, GATEWAY_READS_MAX>")] Vec<FileRange>,
    ),
    /// A page of a tree, in the order of an object store.
    Keys(Box<KeyQuery>),
    /// Like `Lease`, and answered alike, before the holder starts a block. Fails with `QuotaExceeded` unless a whole
    /// block fits. A file without a [`Layout`] has blocks of `default_len` bytes.
    LeaseForBlock { inode: InodeId, default_len: u64 },
    /// Resolves a path, and returns its attributes and layout. Needs protocol revision 3.
    #[doc(hidden)]
    Describe {
        base: InodeId,
        path: Vec<u8>,
        detail: Detail,
    },
    /// Up to [`GATEWAY_READS_MAX`] write leases in the shard of `after`, by inode. Needs protocol revision 3.
    #[doc(hidden)]
    Leases { after: InodeId },
    /// The entries along a relative path, up to one that is missing, is no directory, or leads to another shard. Needs
    /// protocol revision 4.
    #[doc(hidden)]
    Entries { dir: InodeId, path: Vec<u8> },
    /// Resolves a path, and returns a page of the directory. The answer is that of `Describe` for a file, and where
    /// another shard is involved. Needs protocol revision 4.
    #[doc(hidden)]
    Listing {
        base: InodeId,
        path: Vec<u8>,
        after: Option<Vec<u8>>,
        limit: u32,
    },
}

/// A page of a directory, with the layouts of those files that have one.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Listing {
    pub page: Page,
    pub layouts: Vec<(InodeId, Layout)>,
}

/// A directory entry on a path, and how it came there.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PathEntry {
    /// The directory that has the entry.
    pub dir: Attr,
    pub inode: InodeId,
    pub is_directory: bool,
    /// Since when the name refers to this inode.
    pub named_at: Version,
    pub mover: Mover,
}

/// The user who gave an inode one of its names by a move, a link or an undelete.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mover {
    /// The name is older than feature level 4.
    Unknown,
    /// The inode was created with this name, or a superuser has moved it.
    Unrestricted,
    User(Uid),
}

/// The level of detail of [`GatewayRead::Describe`].
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Detail {
    /// The entry itself, even if it is a symbolic link.
    Entry,
    /// The target of any symbolic link.
    Target,
    /// Like `Target`, with the file's blocks.
    Blocks,
}

/// An inode, with where its blocks are stored: `Place` is a chunk and its share on the wire, and a host in the client.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Description<Place> {
    pub attr: Attr,
    pub layout: Option<Layout>,
    /// All blocks, if they were requested, are few, and the caller may read the file. An empty file has one empty block.
    pub blocks: Vec<(FileRange, Vec<Place>)>,
}

/// The answer to a [`GatewayRead`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum GatewayAnswer {
    Lease(Option<WriteLease>),
    Applied(bool),
    Layouts(Vec<Option<Layout>>),
    Chunks(Vec<crate::Result<Vec<(PoolId, ChunkId, u64)>>>),
    Keys(Box<KeyPage>),
    #[doc(hidden)]
    Describe(Box<Description<(PoolId, ChunkId, u64)>>),
    #[doc(hidden)]
    Leases(Vec<(InodeId, WriteLease)>),
    #[doc(hidden)]
    Entries(Vec<PathEntry>),
    #[doc(hidden)]
    Listing(Box<(Attr, Listing)>),
}

/// A running gateway.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GatewayInfo {
    /// The protocol that the gateway serves, such as `hdfs`.
    pub protocol: String,
    /// The `HOST:PORT` at which its clients reach it.
    pub address: String,
    /// The failure domain of the gateway's computer, as dataservers there name it.
    pub host: String,
}

/// A request to the leader of shard 0. Only gateways and admins may send one, except as noted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum GatewayOp {
    /// Reports that a gateway is alive. → `Gateways`
    Announce(GatewayInfo),
    /// Reports that a gateway stops. → `Gateways`
    Withdraw(GatewayInfo),
    /// Lists the gateways that were announced recently; for every user. → `Gateways`
    List,
    /// Reports that a lease holder is alive. → `Done`
    Renew { uid: Uid, holder: String },
    /// How long the holder of a lease has been silent, as far as this leader knows. → `Idle`
    Idle(WriteLease),
    /// The secret that gateways share. It changes when the cluster's keys are rotated. → `Secret`
    Secret,
    /// A MAC of a message for a user, who may also ask for it. It changes when the user is revoked. → `Secret`
    Sign { user: String, message: Vec<u8> },
    /// Reads a renewable token's expiry, after an optional change. → `Expiry`
    #[doc(hidden)]
    Token(TokenId, Option<TokenChange>),
    /// Adds a refusal to the audit log. → `Done`
    #[doc(hidden)]
    Refused(GatewayRefusal),
    /// Sets a directory's redundancy for a user. → `Done`
    #[doc(hidden)]
    SetRedundancy(Caller, InodeId, Option<RedundancyPolicy>),
    /// Publishes the settings that the clients of an announced gateway need. → `Done`
    #[doc(hidden)]
    Publish(GatewayInfo, ClientSettings),
    /// The published settings of the running gateways; for every user. → `Published`
    #[doc(hidden)]
    Published,
    /// Takes, extends or ends a turn at work that only one gateway should do. → `Turn`
    #[doc(hidden)]
    Turn(Turn),
}

/// A request for a turn: a lease from the leader on work that only one gateway should do at a time.
///
/// Turns only avoid duplicate work: a new leader forgets them.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Turn {
    /// Identifies the work among the gateways of one user.
    pub work: Vec<u8>,
    /// A random number for this turn.
    pub holder: u64,
    /// The leader refuses a new turn if the previous one began less than this long ago.
    pub spacing_ms: u32,
    /// How long the turn lasts from now on. 0 ends it.
    pub lease_ms: u32,
}

/// The security settings of an HDFS gateway, and the URL of its WebHDFS. Those that it lacks are empty.
/// An S3 gateway publishes the path of its root as `url`.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientSettings {
    pub principal: String,
    pub protection: String,
    pub url: String,
}

/// Identifies a renewable delegation token.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenId {
    /// The time beyond which it cannot be renewed, in milliseconds since 1970.
    pub ends_at: u64,
    pub uid: Uid,
    pub serial: u32,
}

/// A change to a renewable token. `until` is its expiry, in milliseconds since 1970.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenChange {
    Issue { until: u64 },
    Renew { until: u64 },
    Cancel,
}

/// A login or a call that a gateway has refused. A failed login has no user.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayRefusal {
    pub uid: Option<Uid>,
    pub real_user: Option<Uid>,
    pub call: String,
    pub path: Option<String>,
    pub address: String,
    pub reason: String,
}

/// The reply to a [`GatewayOp`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum GatewayReply {
    Gateways(Vec<GatewayInfo>),
    Done,
    Idle {
        milliseconds: u64,
    },
    Secret([u8; 32]),
    #[doc(hidden)]
    Expiry(Option<u64>),
    #[doc(hidden)]
    Published(Vec<(GatewayInfo, ClientSettings)>),
    /// Whether the caller has the turn.
    #[doc(hidden)]
    Turn(bool),
}
