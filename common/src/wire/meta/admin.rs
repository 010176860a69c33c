//! Messages that administrators and dataservers exchange with the metaservers.

use super::GatewayOp;
use super::account::{AccountOp, AccountReply};
use super::certificate::{CertificateOp, CertificateReply};
use super::join::{JoinOp, JoinReply};
use super::keys::{KeyStatus, KeysOp};
use super::servers::Servers;
use super::upgrade::{UpgradeOp, UpgradeReply};
use super::workers::WorkersOp;
use crate::ids::{ClusterId, DiskId, Epoch, Gid, OpenNumber, PgId, PoolId, ServerId, Uid};
use crate::limits::REPLICAS_MAX;
use crate::map::{DiskState, Holder, MapUpdate, MemberState, Pool};
use crate::token::Key;
use crate::wire::Revision;
use serde::{Deserialize, Serialize};

pub use crate::deprecated::admin::*;

/// An admin's request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum AdminOp {
    /// A summary of cluster health. Open to all users. → `Status`
    Status,
    /// A page of placement groups. Open to all users. → `Pgs`
    Pgs {
        /// The pool.
        pool: PoolId,
        /// The first group.
        from: PgId,
    },
    /// Adds a user, makes its `/home/NAME` and issues a certificate. → `Identity`
    AddUser(User),
    /// All users. → `Users`
    Users,
    /// Assigns an id and an identity to a new metaserver. It receives the state once it runs at this
    /// `host:port`, and votes once it has caught up. → `NewMetaserver`
    AddMetaserver(String),
    /// Removes a metaserver from the cluster. → `Done`
    RemoveMetaserver(ServerId),
    /// All metaservers with their Raft progress. Open to all users. → `Metaservers`
    Metaservers,
    /// Issues a further certificate to the user of that name. → `Identity`
    RenewUser(String),
    /// Warnings with remedies, such as rejected dataservers or a nearly full disk on the leader. Open to all
    /// users. → `Warnings`
    Warnings,
    /// The leader's settings. Open to all users. → `Settings`
    Settings,
    /// The Raft membership as the receiver knows it; followers reply too. Open to all users. → `Members`
    Members,
    /// The version, certificate and clock of every server. Open to all users. → `Servers`
    Servers,
    /// A request about the feature level. → `Upgrade`
    Upgrade(UpgradeOp),
    /// A request about users, groups or revocation. → `Account`
    Account(AccountOp),
    /// A request about certificates. → `Certificate`
    Certificate(CertificateOp),
    /// A request about join tokens. → `Join`
    Join(JoinOp),
    /// A request about the capability and receipt keys. → `Keys`
    Keys(KeysOp),
    /// A request of a gateway. → `Gateway`
    Gateway(GatewayOp),
    /// A request about checkpoints or a restore. → `Recovery`
    Recovery(super::recovery::RecoveryOp),
    /// A request about taking disks and dataservers out of service. → `Retirement`
    Retirement(super::retirement::RetirementOp),
    /// A request about the balancer. → `Balance`
    Balance(super::balance::BalanceOp),
    /// A request about background work. → `Workers`
    Workers(WorkersOp),
    /// A request about scrubbing. → `Scrub`
    Scrub(super::scrub::ScrubOp),
    /// Makes the leader step down in favour of this metaserver, unless it is that one. → `Done`
    TransferLeader(ServerId),
    /// A request of `quarry fsck`. → `Fsck`
    Fsck(super::fsck::FsckOp),
    /// Doubles the placement groups of a pool, unless it has more than `from` already. → `Done`
    Split {
        /// The pool.
        pool: PoolId,
        /// The `pg_count` that doubles.
        from: u32,
    },
    /// A request about the encryption of reads over TCP. → `ReadEncryption`
    ReadEncryption(super::read_encryption::ReadEncryptionOp),
    /// A request of the web dashboard. → `Dashboard`
    Dashboard(super::dashboard::DashboardOp),
    /// A request about the metadata shards. → `Shards`
    Shards(super::shards::ShardsOp),
    /// The transactions across shards that the receiving shard has not finished. Open to all users. → `InDoubt`
    InDoubt,
    /// Creates an erasure pool, unless it exists. → `Pool`
    CreatePool(super::pools::NewPool),
    /// A request about redundancy policies and conversion. → `Convert`
    Convert(super::convert::ConvertOp),
    /// A request about pools and device classes. → `Pools`
    #[doc(hidden)]
    Pools(super::pools::PoolsOp),
    /// The stored bytes of each pool, by the reason for keeping them. Open to all users. → `Usage`
    #[doc(hidden)]
    Usage,
    /// Whether space is being freed on full disks. Open to all users. → `Reclaiming`
    #[doc(hidden)]
    Reclaiming,
    /// A request about the protection of checkpoints. → `Protection`
    #[doc(hidden)]
    Protection(super::protection::ProtectionOp),
    /// Lists the mirrors. Open to all users. → `Mirrors`
    #[doc(hidden)]
    Mirrors,
    /// Changes the record of a mirror in all shards. → `Done`
    #[doc(hidden)]
    ChangeMirror(Box<super::mirror::MirrorChange>),
    /// A request about the clients of the receiving shard. → `Clients`
    #[doc(hidden)]
    Clients(super::clients::ClientsOp),
    /// One page of the notes with this prefix, from this remainder of the key on. → `PeerNotes`
    #[doc(hidden)]
    PeerNotes { prefix: Vec<u8>, from: Vec<u8> },
    /// Sets or removes notes. → `Done`
    #[doc(hidden)]
    ChangePeerNotes(Vec<(Vec<u8>, Option<super::mirror::PeerNote>)>),
    /// The figures of `df`, in a reply of constant size. Open to all users. → `Space`
    #[doc(hidden)]
    Space,
    /// The state of the scheduled backups. Open to all users. → `Backups`
    #[doc(hidden)]
    Backups,
    /// A request about partial failures. → `Faults`
    #[doc(hidden)]
    Faults(super::faults::FaultsOp),
    /// Records to which directory a cursor's path leads. `Stale` if it led to another one. → `Done`
    #[doc(hidden)]
    BindCursor(super::cursor::CursorPath),
}

impl AdminOp {
    /// The oldest protocol revision whose metaservers can decode this request.
    pub fn revision(&self) -> Revision {
        match self {
            AdminOp::Shards(super::shards::ShardsOp::Cancel(_)) => Revision::V3,
            AdminOp::Recovery(super::recovery::RecoveryOp::Archive) => Revision::V3,
            AdminOp::Scrub(
                super::scrub::ScrubOp::BadChunks(_) | super::scrub::ScrubOp::Unreadable,
            ) => Revision::V4,
            AdminOp::Scrub(super::scrub::ScrubOp::UnreadableChunks)
            | AdminOp::Account(AccountOp::GrantedDirectories)
            | AdminOp::BindCursor(_) => Revision::V6,
            AdminOp::Convert(super::convert::ConvertOp::Skipped) => Revision::V3,
            AdminOp::Workers(
                WorkersOp::SyncTimes(_)
                | WorkersOp::SlowDisks
                | WorkersOp::Directories(_)
                | WorkersOp::Encryption,
            ) => Revision::V3,
            AdminOp::Workers(
                WorkersOp::Update(_)
                | WorkersOp::MovesEnd
                | WorkersOp::Identify(_)
                | WorkersOp::UserLoads(_)
                | WorkersOp::BusiestUsers,
            ) => Revision::V4,
            AdminOp::Fsck(super::fsck::FsckOp::Reconciliation) => Revision::V3,
            AdminOp::Account(
                AccountOp::Machines | AccountOp::Switch(super::account::Switch::PrivateHomes),
            )
            | AdminOp::Join(JoinOp::CreateMachineToken(_) | JoinOp::RedeemForMachine { .. }) => {
                Revision::V5
            }
            AdminOp::Account(AccountOp::Change { change, .. })
                if change.level() >= crate::version::FeatureLevel::V5 =>
            {
                Revision::V5
            }
            AdminOp::Account(AccountOp::Switch(super::account::Switch::ProtectedHardlinks)) => {
                Revision::V4
            }
            AdminOp::Account(AccountOp::Change { change, .. })
                if change.level() >= crate::version::FeatureLevel::V4 =>
            {
                Revision::V4
            }
            AdminOp::Account(
                AccountOp::Page { .. }
                | AccountOp::LimitedKeys(_)
                | AccountOp::LimitedKeyring { .. }
                | AccountOp::Switch(_),
            ) => Revision::V3,
            AdminOp::Account(AccountOp::Change { change, .. })
                if change.level() >= crate::version::FeatureLevel::V3 =>
            {
                Revision::V3
            }
            AdminOp::Gateway(GatewayOp::Turn(_)) => Revision::V4,
            AdminOp::Gateway(
                GatewayOp::Token(..)
                | GatewayOp::Refused(_)
                | GatewayOp::SetRedundancy(..)
                | GatewayOp::Publish(..)
                | GatewayOp::Published,
            ) => Revision::V3,
            AdminOp::Servers
            | AdminOp::Upgrade(_)
            | AdminOp::Recovery(_)
            | AdminOp::Account(_)
            | AdminOp::Balance(_)
            | AdminOp::Certificate(_)
            | AdminOp::TransferLeader(_)
            | AdminOp::Keys(_)
            | AdminOp::Retirement(_)
            | AdminOp::Scrub(_)
            | AdminOp::Split { .. }
            | AdminOp::Gateway(_)
            | AdminOp::Workers(_)
            | AdminOp::Fsck(_)
            | AdminOp::CreatePool(_)
            | AdminOp::ReadEncryption(_)
            | AdminOp::Convert(_)
            | AdminOp::Dashboard(_)
            | AdminOp::Shards(_)
            | AdminOp::InDoubt
            | AdminOp::Join(_) => Revision::V2,
            AdminOp::Pools(_) | AdminOp::Reclaiming | AdminOp::Usage => Revision::V3,
            AdminOp::Protection(_) | AdminOp::Mirrors | AdminOp::ChangeMirror(_) => Revision::V3,
            AdminOp::Clients(
                super::clients::ClientsOp::IsHolderSilent(..) | super::clients::ClientsOp::Activity,
            ) => Revision::V5,
            AdminOp::Clients(_) => Revision::V4,
            AdminOp::PeerNotes { .. } | AdminOp::ChangePeerNotes(_) => Revision::V4,
            AdminOp::Space => Revision::V4,
            AdminOp::Backups | AdminOp::Faults(_) => Revision::V5,
            _ => Revision::V1,
        }
    }
}

/// The reply to an admin's request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum AdminReply {
    /// Health.
    Status(Box<Status>),
    /// Placement groups, at most 4,096 from the one asked for.
    Pgs(Vec<PgStatus>),
    /// A user's new certificate, key and CA, in PEM.
    Identity {
        /// The text of an identity file.
        pem: String,
        /// Where the metaservers are.
        metaservers: Vec<(ServerId, String)>,
    },
    /// All users.
    Users(Vec<User>),
    /// The credentials and peers that a new metaserver needs.
    NewMetaserver(Box<NewMetaserver>),
    /// All metaservers.
    Metaservers(Vec<MetaserverStatus>),
    /// The request succeeded.
    Done,
    /// Warnings for the operator.
    Warnings(Vec<String>),
    /// The leader's settings.
    Settings(Settings),
    /// The Raft membership.
    Members(Members),
    /// All servers.
    Servers(Servers),
    /// To `Upgrade`.
    Upgrade(UpgradeReply),
    /// To `Account`.
    Account(AccountReply),
    /// To `Certificate`.
    Certificate(CertificateReply),
    /// To `Join`.
    Join(JoinReply),
    /// To `Keys`.
    Keys(KeyStatus),
    /// The reply to a request of a gateway.
    Gateway(super::GatewayReply),
    /// To `Recovery`.
    Recovery(super::recovery::RecoveryReply),
    /// To `Retirement`.
    Retirement(super::retirement::RetirementReply),
    /// To `Balance`.
    Balance(super::balance::BalanceStatus),
    /// To `Workers`.
    Workers(super::workers::WorkersReply),
    /// To `Scrub`.
    Scrub(super::scrub::ScrubReply),
    /// To `Fsck`.
    Fsck(super::fsck::FsckReply),
    /// Whether reads over TCP are encrypted.
    ReadEncryption(bool),
    /// To `Dashboard`.
    Dashboard(super::dashboard::DashboardReply),
    /// To `Shards`.
    Shards(super::shards::ShardsReply),
    /// To `InDoubt`.
    InDoubt(Vec<super::txn::InDoubt>),
    /// To `CreatePool`.
    Pool(PoolId),
    /// To `Convert`.
    Convert(super::convert::ConvertReply),
    /// To `Pools`.
    #[doc(hidden)]
    Pools(super::pools::Classes),
    /// To `Usage`.
    #[doc(hidden)]
    Usage(super::usage::Usage),
    /// To `Reclaiming`.
    #[doc(hidden)]
    Reclaiming(bool),
    /// To `Protection`.
    #[doc(hidden)]
    Protection(super::protection::Protection),
    /// To `Mirrors`.
    #[doc(hidden)]
    Mirrors(super::mirror::Mirrors),
    /// To `Clients`.
    #[doc(hidden)]
    Clients(super::clients::ClientsReply),
    /// To `PeerNotes`. The keys lack the prefix, and an empty page is the last one.
    #[doc(hidden)]
    PeerNotes(Vec<(Vec<u8>, super::mirror::PeerNote)>),
    /// To `Space`.
    #[doc(hidden)]
    Space(crate::wire::capacity::ClusterSpace),
    /// To `Backups`.
    #[doc(hidden)]
    Backups(super::backups::BackupStatus),
    /// To `Faults`.
    #[doc(hidden)]
    Faults(super::faults::FaultsReply),
}

/// The settings in effect. Each leader applies its own configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The grace period before unreferenced data is deleted, in seconds.
    pub doom_grace_seconds: u64,
    /// A disk is marked out after it has been down for this many seconds.
    pub out_after_seconds: u64,
}

/// The Raft membership as one metaserver knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// The log index of this membership. The highest index is authoritative.
    pub at: Option<u64>,
    /// The voters; during a membership change, those of both configurations.
    pub voters: Vec<(ServerId, String)>,
}

/// The credentials and peers that a new metaserver needs.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewMetaserver {
    /// The new metaserver's id.
    pub id: ServerId,
    /// The text of its identity file.
    pub identity: String,
    /// The text of the file of the cluster's authority, with its private key.
    pub authority: String,
    /// The existing metaservers, from which it initially accepts Raft messages.
    pub metaservers: Vec<(ServerId, String)>,
}

impl std::fmt::Debug for NewMetaserver {
    /// Without the keys.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NewMetaserver")
            .field("id", &self.id)
            .field("metaservers", &self.metaservers)
            .finish_non_exhaustive()
    }
}

/// A metaserver as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaserverStatus {
    /// The metaserver.
    pub id: ServerId,
    /// Where the others reach it.
    pub address: String,
    /// Whether it votes, or is still catching up.
    pub votes: bool,
    /// Whether it leads.
    pub leads: bool,
    /// The metaserver's Raft progress; `None` if it does not respond.
    pub standing: Option<RaftProgress>,
}

/// The Raft progress of a metaserver.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftProgress {
    /// The metaserver's Raft term.
    pub term: u64,
    /// Index of the last entry of its log.
    pub last_log: Option<u64>,
    /// Index of the last entry in its state.
    pub applied: Option<u64>,
    /// Index of the last entry in its newest snapshot.
    pub snapshot: Option<u64>,
    /// Whether the metaserver began with an empty log and does not vote until it has caught up.
    pub is_new: bool,
}

/// A user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The user's name, as in its certificate.
    pub name: String,
    /// The user's uid.
    pub uid: Uid,
    /// The user's groups. The first is the group of new files.
    pub gids: Vec<Gid>,
    /// Whether it is a member of `quarry-admin`.
    pub admin: bool,
}

/// The address, failure domains and disks that a dataserver reports at startup.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Registration {
    /// `host:port` at which it is reached.
    pub address: String,
    /// Failure domains.
    pub host: String,
    /// The rack of the host.
    pub rack: String,
    /// The zone of the rack.
    pub zone: String,
    /// The dataserver's data directories.
    pub disks: Vec<DiskReport>,
}

/// A dataserver's report on one disk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DiskReport {
    /// The disk's id; `None` for an empty directory, which becomes a new disk.
    pub disk: Option<DiskId>,
    /// The directory.
    pub path: String,
    /// The operator has declared the previous disk at this path permanently lost.
    pub replaces_lost: bool,
    /// The open number of the start before this one.
    pub previous_open: OpenNumber,
    /// The open number of this start.
    pub open_number: OpenNumber,
    /// Bytes of its share of the file system.
    pub total: u64,
    /// Bytes free, trash included.
    pub free: u64,
    /// Chunks on it.
    pub chunks: u64,
    /// Why it does not serve, if it does not.
    pub failed: Option<String>,
    /// Bytes of `free` that are in its trash.
    pub trash: u64,
    /// Chunks that are referenced, should be on it, and are on no disk.
    pub lost: u64,
    /// Bytes of chunks that repair has copied to it since its server started.
    pub copied: u64,
}

/// The reply to a registration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Registered {
    /// The cluster.
    pub cluster: ClusterId,
    /// The id of each disk, in the order of the registration.
    pub disks: Vec<DiskId>,
    /// The keys it needs.
    pub keys: Keys,
}

/// The secrets of a dataserver.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Keys {
    /// All capability keys that may be in use.
    pub capability: Vec<Key>,
    /// The newest key with which this dataserver signs receipts.
    pub receipt: Option<Key>,
}

/// A dataserver's periodic heartbeat.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The epoch of its map.
    pub epoch: Epoch,
    /// A report on each of the dataserver's disks.
    pub disks: Vec<DiskReport>,
}

/// The reply to a heartbeat.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HeartbeatReply {
    /// The changes to the map.
    pub map: MapUpdate,
    /// The keys it needs.
    pub keys: Keys,
}

/// A summary of cluster health.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// The cluster.
    pub cluster: ClusterId,
    /// The epoch of the map.
    pub epoch: Epoch,
    /// The leader.
    pub leader: ServerId,
    /// Milliseconds since it became the leader. It knows nothing about servers that have not reported since.
    pub leads_for_ms: u64,
    /// Too many disks are down at once, so none is marked out automatically.
    pub none_goes_out: bool,
    /// All metaservers.
    pub metaservers: Vec<(ServerId, String)>,
    /// Dataservers.
    pub servers: Vec<ServerStatus>,
    /// Pools, with how many groups are clean, crowded, and have empty positions.
    pub pools: Vec<(PoolId, Pool, PgCounts)>,
    /// Bytes, files and directories of the namespace.
    pub bytes: u64,
    /// Everything but directories.
    pub files: u64,
    /// Directories.
    pub directories: u64,
    /// Sessions that are open.
    pub sessions: u64,
    /// Files without a name that wait to be purged.
    pub orphans: u64,
    /// Chunks that lost their last reference and are not pending delete yet.
    pub unreferenced_chunks: u64,
    /// Chunks pending delete on the dataservers.
    pub doomed_chunks: u64,
}

/// Placement groups of a pool by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PgCounts {
    /// Members are the target and all complete.
    pub clean: u32,
    /// Members in different disks of one host.
    pub crowded: u32,
    /// Positions without a disk.
    pub degraded: u32,
    /// Fewer members up than `min_members`: no writes now.
    pub unwritable: u32,
    /// A member is incomplete: it accepts new writes but may lack older chunks.
    pub filling: u32,
    /// A member is backfilling.
    pub rebuilding: u32,
    /// Groups by the minimum number of replicas that their chunks have on disks that are up: 0, 1, … In an erasure
    /// pool, k fragments count as one replica, and each further fragment as another.
    pub copies: [u32; REPLICAS_MAX + 1],
}

/// Whether a server or a disk is up, as far as the leader knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Liveness {
    /// The leader has not heard from it yet and is too new to declare it down. Memberships are left
    /// unchanged.
    Unknown,
    /// In service.
    Up,
    /// Not in service.
    Down,
}

/// A dataserver as the leader sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ServerStatus {
    /// The server.
    pub server: ServerId,
    /// The dataserver's address.
    pub address: String,
    /// The dataserver's `host` label.
    pub host: String,
    /// Whether the server responds. It may be up while its disks are down.
    pub serves: Liveness,
    /// Milliseconds since its last heartbeat, if the leader has seen one.
    pub heard_ms_ago: Option<u64>,
    /// The dataserver's disks.
    pub disks: Vec<DiskStatus>,
}

/// A disk as the leader sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DiskStatus {
    /// The disk.
    pub disk: DiskId,
    /// Whether the disk is up: a server that is up reported it healthy.
    pub serves: Liveness,
    /// The placement groups it is a member of.
    pub groups: u32,
    /// The last report.
    pub report: DiskReport,
    /// Whether it takes part in placement.
    pub state: DiskState,
    /// Milliseconds until a flapping disk that is up again rejoins placement.
    pub returns_in_ms: Option<u64>,
    /// Milliseconds until this down disk is marked out, unless it returns or [`Status::none_goes_out`] is
    /// set.
    pub out_in_ms: Option<u64>,
    /// Bytes per second that repair copies to it, over the last heartbeats.
    pub copies_per_second: u64,
}

/// A placement group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PgStatus {
    /// The group.
    pub pg: PgId,
    /// The epoch of its row.
    pub epoch: Epoch,
    /// The member at each position of the group, if there is one.
    pub members: Vec<Option<(DiskId, MemberState)>>,
    /// Whether members are the target and all complete.
    pub clean: bool,
    /// Disks other than the members that cover epochs of it.
    pub holders: Vec<Holder>,
}
