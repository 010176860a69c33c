//! Every condition that the health of a cluster can list, with its verdict and its message.

#![allow(missing_docs, reason = "the messages describe the variants and fields")]

use super::verdict::{Severity, Verdict};
use crate::text::format::{counted, exactly, grouped, human, joined, local};
use indicatif::HumanDuration;
use quarry_client::escaped;
use quarry_common::ids::{DiskId, PoolId, ServerId, ShardId};
use quarry_common::limits::{CLIENT_FREE_PERCENT, FREED_AFTER};
use quarry_common::map::Redundancy;
use quarry_common::time::rounded;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::backups::{Cause, Gap};
use quarry_common::wire::meta::balance::BalanceLimit;
use quarry_common::wire::meta::faults::{Fault, FaultKind};
use quarry_common::wire::meta::retirement::Maintenance;
use quarry_common::wire::meta::servers::ServerRole;
use quarry_common::wire::meta::workers::{ServerDirectory, SlowDisk};
use std::fmt;
use std::time::Duration;

/// The limit on the disks that one message names.
const DISKS_MAX: usize = 8;

/// The limit on the servers that one message names.
const SERVERS_MAX: usize = 5;

pub const READ_ENCRYPTION_OFF: &str =
    "read encryption is off: large reads cross the network unencrypted";

const RESTORE_UNCONFIRMED: &str = "the metadata was restored, and no space is freed until that is confirmed: check it \
     with 'quarry metaserver restore-status', then run 'quarry metaserver confirm-restore'";

/// A problem, or a notice.
#[derive(Clone, Debug, PartialEq)]
pub enum Condition {
    MetaserverDown {
        server: ServerId,
        address: String,
    },
    /// A warning that the leader has worded.
    LeaderWarning {
        text: String,
    },
    NoDataservers,
    DataserverDown {
        server: Dataserver,
        heard_ms_ago: Option<u64>,
    },
    DataserverOut {
        server: Dataserver,
        is_rebuilt: bool,
    },
    AwaitingHeartbeats {
        leader: ServerId,
        leads_for_ms: u64,
        silent: usize,
        all: usize,
    },
    Disk {
        disk: DiskId,
        path: String,
        host: String,
        fault: DiskFault,
    },
    /// `count` of the placement groups of a pool have a fault.
    Pgs {
        pool: PoolId,
        name: String,
        redundancy: Redundancy,
        count: u32,
        all: u32,
        fault: PgFault,
    },
    SlowDisk(SlowDisk),
    RebuildHeldBack,
    /// A pool has fewer replicas than its hosts allow.
    FewReplicas {
        name: String,
        replicas: usize,
        advised: usize,
    },
    /// Too few hosts of a pool have space for another chunk.
    PoolFull {
        name: String,
    },
    PoolNearlyFull {
        name: String,
        available: u64,
        host: String,
    },
    HostLossWouldNotFit {
        name: String,
        host: String,
        lacking: u64,
    },
    ShardDown {
        shard: ShardId,
        cause: String,
    },
    ShardMemberDown {
        shard: ShardId,
        server: ServerId,
    },
    ShardMoving {
        shard: ShardId,
        target: Vec<ServerId>,
    },
    CheckpointFailed {
        dir: String,
        cause: String,
    },
    CheckpointOverdue {
        dir: String,
        waited: Duration,
    },
    CheckpointPredatesConversion {
        age: Duration,
    },
    ArchiveBehind {
        lag: Duration,
        cause: String,
    },
    MirrorBehind {
        path: String,
        lag: Duration,
        cause: String,
    },
    Locked(ServerDirectory),
    Unencrypted(ServerDirectory),
    RestoreUnconfirmed,
    Draining {
        disk: DiskId,
        progress: String,
    },
    DrainBlocked {
        disk: DiskId,
        obstacle: String,
    },
    Maintenance {
        window: Maintenance,
    },
    BalancingPaused,
    Uneven {
        pool: PoolId,
        limit: BalanceLimit,
    },
    ConversionFailed {
        chunks: u64,
    },
    BadReplicas {
        disks: Vec<DiskId>,
        bad: u64,
    },
    /// Scrubbing found bad replicas, of which `lost` cannot be repaired.
    LostReplicas {
        disks: Vec<DiskId>,
        bad: u64,
        lost: u64,
    },
    /// Bad replicas and down disks together leave too few copies of `chunks`.
    UnreadableChunks {
        chunks: u64,
    },
    /// Bad replicas and down disks may leave too few copies of a chunk, but the leader does not know which replicas are bad.
    MaybeUnreadable,
    /// No disk makes progress with a rebuild, a drain or a move.
    BackfillStalled {
        cause: String,
    },
    ScrubOverdue {
        disks: Vec<DiskId>,
        interval_seconds: u32,
    },
    /// A background worker keeps failing, as do `others` of the same name.
    WorkerFailing {
        name: String,
        server: (ServerRole, ServerId),
        disk: Option<DiskId>,
        lasted: Duration,
        cause: String,
        others: usize,
    },
    Overloaded {
        servers: Vec<(ServerRole, ServerId)>,
    },
    ReadEncryptionOff,
    /// The request for a subsystem's state failed.
    StateUnknown {
        subject: &'static str,
        cause: String,
    },
    MixedVersions {
        versions: Vec<String>,
    },
    UpgradePending {
        target: FeatureLevel,
    },
    /// A directory should have a recent whole backup, and has none.
    BackupOverdue(Gap),
    /// A finding of the leader's probes, or a failure that clients report.
    Fault(Fault),
}

impl Condition {
    /// The least that this condition means for the cluster as a whole.
    pub fn verdict(&self) -> Verdict {
        self.class().1
    }

    /// The condition's label in the metrics. These values are a stable interface.
    pub fn kind(&self) -> &'static str {
        self.class().0
    }

    fn class(&self) -> (&'static str, Verdict) {
        match self {
            Condition::Disk { fault, .. } => fault.class(),
            Condition::Pgs { fault, .. } => fault.class(),
            Condition::Fault(fault) => match fault.kind {
                FaultKind::WritesFail => ("writes_fail", Verdict::WritesFail),
                FaultKind::Evicted => ("dataserver_evicted", Verdict::Problem),
                FaultKind::BrokenLink => ("broken_link", Verdict::Problem),
                FaultKind::SlowLink => ("slow_link", Verdict::Problem),
                FaultKind::SharedMachine => ("shared_machine", Verdict::Problem),
                FaultKind::FragileMetadata => ("fragile_metadata", Verdict::Problem),
                FaultKind::ClientLink => ("client_link", Verdict::Notice),
                FaultKind::TooFewMachines => ("too_few_machines", Verdict::Notice),
            },
            Condition::NoDataservers => ("no_dataservers", Verdict::NoDataservers),
            Condition::LostReplicas { .. } => ("lost_replicas", Verdict::DataLost),
            Condition::UnreadableChunks { .. } => ("unreadable_chunks", Verdict::Unreadable),
            Condition::MaybeUnreadable => ("unreadable_chunks", Verdict::MaybeUnreadable),
            Condition::ShardDown { .. } => ("shard_down", Verdict::ShardDown),
            Condition::PoolFull { .. } => ("pool_full", Verdict::Full),
            Condition::PoolNearlyFull { .. } => ("pool_nearly_full", Verdict::Full),
            Condition::RebuildHeldBack => ("rebuild_held_back", Verdict::AtRisk),
            Condition::WorkerFailing { name, .. } if name == "audit log" => {
                ("worker_failing", Verdict::Unaudited)
            }
            Condition::FewReplicas { replicas: 1, .. } => ("single_replica", Verdict::Problem),
            Condition::MetaserverDown { .. } => ("metaserver_down", Verdict::Problem),
            Condition::ShardMemberDown { .. } => ("shard_member_down", Verdict::Problem),
            Condition::LeaderWarning { .. } => ("leader_warning", Verdict::Problem),
            Condition::DataserverDown { .. } => ("dataserver_down", Verdict::Problem),
            Condition::SlowDisk(_) => ("slow_disk", Verdict::Problem),
            Condition::HostLossWouldNotFit { .. } => ("host_loss", Verdict::Problem),
            Condition::CheckpointFailed { .. } => ("checkpoint_failed", Verdict::Problem),
            Condition::CheckpointOverdue { .. } => ("checkpoint_overdue", Verdict::Problem),
            Condition::CheckpointPredatesConversion { .. } => ("checkpoint_old", Verdict::Problem),
            Condition::ArchiveBehind { .. } => ("archive_behind", Verdict::Problem),
            Condition::MirrorBehind { .. } => ("mirror_behind", Verdict::Problem),
            Condition::BackupOverdue(_) => ("backup_overdue", Verdict::Problem),
            Condition::Locked(_) => ("directory_locked", Verdict::Problem),
            Condition::Unencrypted(_) => ("unencrypted", Verdict::Problem),
            Condition::RestoreUnconfirmed => ("restore_unconfirmed", Verdict::Problem),
            Condition::DrainBlocked { .. } => ("drain_blocked", Verdict::Problem),
            Condition::BadReplicas { .. } => ("bad_replicas", Verdict::Problem),
            Condition::ScrubOverdue { .. } => ("scrub_overdue", Verdict::Problem),
            Condition::WorkerFailing { .. } => ("worker_failing", Verdict::Problem),
            Condition::AwaitingHeartbeats { .. } => ("awaiting_heartbeats", Verdict::NewLeader),
            Condition::FewReplicas { .. } => ("few_replicas", Verdict::Notice),
            Condition::DataserverOut { .. } => ("dataserver_out", Verdict::Notice),
            Condition::ShardMoving { .. } => ("shard_moving", Verdict::Notice),
            Condition::BackfillStalled { .. } => ("backfill_stalled", Verdict::Notice),
            Condition::Draining { .. } => ("draining", Verdict::Notice),
            Condition::Maintenance { .. } => ("maintenance", Verdict::Notice),
            Condition::BalancingPaused => ("balancing_paused", Verdict::Notice),
            Condition::Uneven { .. } => ("uneven", Verdict::Notice),
            Condition::ConversionFailed { .. } => ("conversion_failed", Verdict::Notice),
            Condition::Overloaded { .. } => ("overloaded", Verdict::Notice),
            Condition::ReadEncryptionOff => ("read_encryption_off", Verdict::Notice),
            Condition::StateUnknown { .. } => ("state_unknown", Verdict::Notice),
            Condition::MixedVersions { .. } => ("mixed_versions", Verdict::Notice),
            Condition::UpgradePending { .. } => ("upgrade_pending", Verdict::Notice),
        }
    }

    /// Whether an operator should act on it.
    pub fn is_problem(&self) -> bool {
        self.verdict().severity() >= Severity::Warning
    }

    /// One line for people, with the remedy.
    pub fn message(&self) -> String {
        match self {
            Condition::MetaserverDown { server, address } => format!(
                "metaserver {server} ({address}) is not responding: start it, or check its log"
            ),
            Condition::LeaderWarning { text } | Condition::Fault(Fault { text, .. }) => text.clone(),
            Condition::NoDataservers => {
                "no dataserver has registered: start them with 'quarry dataserver run'".to_owned()
            }
            Condition::DataserverDown {
                server,
                heard_ms_ago,
            } => format!(
                "{server} is down, {}: start it, or check its log",
                heard(*heard_ms_ago)
            ),
            Condition::DataserverOut { server, is_rebuilt } => format!(
                "{server} is out: {}; restart or replace it",
                whereabouts(*is_rebuilt)
            ),
            Condition::AwaitingHeartbeats {
                leader,
                leads_for_ms,
                silent,
                all,
            } => format!(
                "metaserver {leader} became leader {:.1} s ago: no heartbeat yet from {silent} of {}",
                *leads_for_ms as f64 / 1000.0,
                counted(*all as u64, "dataserver", "dataservers")
            ),
            Condition::Disk {
                disk,
                path,
                host,
                fault,
            } => format!("disk {disk} ({path} on {host}) {}", fault.text()),
            Condition::Pgs {
                pool,
                name,
                redundancy,
                count,
                all,
                fault,
            } => format!(
                "pool {pool} '{name}': {} of {} PGs {}",
                grouped((*count).into()),
                grouped((*all).into()),
                fault.text(*redundancy)
            ),
            Condition::SlowDisk(SlowDisk { disk, sync_ms, peers_ms, is_avoided }) => format!(
                "disk {disk} is slow: a sync takes {sync_ms} ms, and {peers_ms} ms on other disks{}: check the \
                 drive, or remove it with 'quarry disk remove {disk}'",
                if *is_avoided { "; new data avoids it" } else { "" }
            ),
            Condition::RebuildHeldBack => {
                "so many disks are down that no rebuild starts: restart their servers, or remove them".to_owned()
            }
            Condition::FewReplicas { name, replicas, advised } => format!(
                "pool '{name}' keeps only {} although there are more hosts: run 'quarry pool set {name} \
                 --replicas {advised}'",
                counted(*replicas as u64, "replica", "replicas")
            ),
            Condition::PoolFull { name } => format!(
                "writes to pool '{name}' fail or wait, because too few hosts have space: add disks or remove files"
            ),
            Condition::PoolNearlyFull { name, available, host } => format!(
                "pool '{name}' has space for only {} more, and host {host} fills first: add disks or free space",
                human(*available)
            ),
            Condition::HostLossWouldNotFit { name, host, lacking } => format!(
                "the loss of host {host} would not fit: the other hosts lack {} to rebuild its part of pool \
                 '{name}'; add disks or free space",
                human(*lacking)
            ),
            Condition::ShardDown { shard, cause } => format!(
                "the files of shard {shard} are unavailable, and its totals are outdated: {cause}"
            ),
            Condition::ShardMemberDown { shard, server } => format!(
                "metaserver {server} is running, but does not respond in shard {shard}: check its log"
            ),
            Condition::ShardMoving { shard, target } => {
                format!("shard {shard} is moving to metaservers {}", joined(target))
            }
            Condition::CheckpointFailed { dir, cause } => format!(
                "the scheduled checkpoint failed ({cause}): every metaserver must be able to write to {dir}"
            ),
            Condition::CheckpointOverdue { dir, waited } => format!(
                "no scheduled checkpoint has finished for {}: check that {dir} responds on the leader",
                rounded(*waited)
            ),
            Condition::CheckpointPredatesConversion { age } => format!(
                "the newest checkpoint is {} old, and restoring it may lose files that were converted to or from \
                 erasure coding since: schedule checkpoints with 'quarry metaserver checkpoint DIR --every 1h'",
                rounded(*age)
            ),
            Condition::ArchiveBehind { lag, cause } => format!(
                "the metadata archive is {} behind, so a restore would lose those changes: {cause}",
                rounded(*lag)
            ),
            Condition::MirrorBehind { path, lag, cause } => {
                format!("the mirror of {path} is {} behind: {cause}", rounded(*lag))
            }
            Condition::BackupOverdue(gap) => gap_text(gap),
            Condition::Locked(directory) => {
                format!("{directory} is locked: unlock it with fscrypt, or open and mount its LUKS volume")
            }
            Condition::Unencrypted(directory) => format!(
                "{directory} is not encrypted although the cluster requires it: replace it before the server restarts"
            ),
            Condition::RestoreUnconfirmed => RESTORE_UNCONFIRMED.to_owned(),
            Condition::Draining { progress, .. } => progress.clone(),
            Condition::DrainBlocked { disk, obstacle } => {
                format!("the drain of disk {disk} is waiting: {obstacle}")
            }
            Condition::Maintenance { window } => format!(
                "dataserver {} is in maintenance for {}, until {}: no rebuild starts while it is down",
                window.server,
                rounded(Duration::from_millis(window.left_ms)),
                local(window.until)
            ),
            Condition::BalancingPaused => {
                "balancing is paused: 'quarry balance resume' continues it".to_owned()
            }
            Condition::Uneven {
                pool,
                limit: limit @ BalanceLimit::TooManyGroups,
            } => format!("balancing is off for pool {pool}: {}", limit_text(limit)),
            Condition::Uneven { limit, .. } => {
                format!("the disks cannot fill evenly: {}", limit_text(limit))
            }
            Condition::ConversionFailed { chunks } => format!(
                "{} could not be converted: 'quarry convert status' has the cause",
                counted(*chunks, "chunk", "chunks")
            ),
            Condition::BadReplicas { disks, bad } => format!(
                "{} on {}: repair is automatic, and 'quarry scrub status' shows what remains",
                bad_replicas(*bad),
                named(disks)
            ),
            Condition::LostReplicas { disks, bad, lost } => format!(
                "{} on {}: no disk has a good replica for {lost} of them, and 'quarry fsck' names the files",
                bad_replicas(*bad),
                named(disks)
            ),
            Condition::UnreadableChunks { chunks } => format!(
                "{} cannot be read, with too many replicas or fragments bad or down: restart the servers that are \
                 down; 'quarry fsck' names the files",
                counted(*chunks, "chunk", "chunks")
            ),
            Condition::MaybeUnreadable => {
                "some data depends on disks with bad replicas: restart the servers that are down; 'quarry fsck' \
                 names the files that cannot be read".to_owned()
            }
            Condition::BackfillStalled { cause } => {
                format!("rebuilds and moves of data are stalled: {cause}")
            }
            Condition::ScrubOverdue {
                disks,
                interval_seconds,
            } => format!(
                "some data on {} was not verified within {}: scrubbing catches up by itself, unless 'quarry scrub \
                 status' shows an error",
                named(disks),
                exactly(*interval_seconds)
            ),
            Condition::WorkerFailing {
                name,
                server,
                disk,
                lasted,
                cause,
                others,
            } => {
                let (role, id) = server;
                let disk = disk.map(|disk| format!("disk {disk} on "));
                let remedy = match others {
                    0 => "check that server's log".to_owned(),
                    _ => format!("'quarry status --workers' lists {others} more"),
                };
                format!(
                    "worker '{name}' of {}{role} {id} has been failing for {}: {cause}; {remedy}",
                    disk.unwrap_or_default(),
                    HumanDuration(*lasted)
                )
            }
            Condition::Overloaded { servers } => format!(
                "overloaded in the last minute: {}; clients back off and retry",
                named_servers(servers)
            ),
            Condition::ReadEncryptionOff => {
                format!("{READ_ENCRYPTION_OFF} (to undo: 'quarry cluster read-encryption on')")
            }
            Condition::StateUnknown { subject, cause } => {
                format!("the state of {subject} is unknown: {cause}")
            }
            Condition::MixedVersions { versions } => format!(
                "the servers run different versions ({}): see 'quarry upgrade status'",
                versions.join(", ")
            ),
            Condition::UpgradePending { target } => format!(
                "the upgrade to feature level {target} is not finalized: see 'quarry upgrade status'"
            ),
        }
    }
}

/// The dataserver that a condition is about.
#[derive(Clone, Debug, PartialEq)]
pub struct Dataserver {
    pub id: ServerId,
    pub host: String,
    pub address: String,
}

impl fmt::Display for Dataserver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "dataserver {} ({}, {})",
            self.id, self.host, self.address
        )
    }
}

/// A fault of a disk.
#[derive(Clone, Debug, PartialEq)]
pub enum DiskFault {
    Failed {
        cause: String,
    },
    Flapping {
        returns_in_ms: u64,
    },
    Down,
    Full {
        available: u64,
        chunk_len: u64,
    },
    NearlyFull {
        percent: u64,
    },
    LostChunks {
        count: u64,
    },
    Out {
        cause: Option<String>,
        is_rebuilt: bool,
    },
}

impl DiskFault {
    fn class(&self) -> (&'static str, Verdict) {
        match self {
            DiskFault::LostChunks { .. } => ("lost_chunks", Verdict::DataLost),
            DiskFault::Failed { .. } | DiskFault::Flapping { .. } | DiskFault::Down => {
                ("disk_down", Verdict::Problem)
            }
            DiskFault::Full { .. } => ("disk_full", Verdict::Problem),
            DiskFault::NearlyFull { .. } => ("disk_nearly_full", Verdict::Problem),
            DiskFault::Out { .. } => ("disk_out", Verdict::Notice),
        }
    }

    fn text(&self) -> String {
        match self {
            DiskFault::Failed { cause } => format!("has failed: {cause}"),
            DiskFault::Flapping { returns_in_ms } => format!(
                "is flapping (it went down repeatedly) and will rejoin in {} s: check the server's log",
                returns_in_ms.div_ceil(1000)
            ),
            DiskFault::Down => {
                "is down although its server is up: check the server's log".to_owned()
            }
            DiskFault::Full {
                available,
                chunk_len,
            } => format!(
                "is full: {} available for files ({CLIENT_FREE_PERCENT}% is reserved for \
                 repair), less than one {} chunk: add disks, or remove files that are in no \
                 snapshot (their space is freed within about {} minutes)",
                human(*available),
                human(*chunk_len),
                FREED_AFTER.as_secs() / 60
            ),
            DiskFault::NearlyFull { percent } => {
                format!("is {percent}% full: add disks or remove files")
            }
            DiskFault::LostChunks { count } => format!(
                "is missing {count} chunks that no other disk has: its server's log lists them; \
                 restore the affected files from a backup"
            ),
            DiskFault::Out { cause, is_rebuilt } => {
                let cause = cause.as_ref().map(|cause| format!(" ({cause})"));
                format!(
                    "is out{}: {}; repair or replace it",
                    cause.unwrap_or_default(),
                    whereabouts(*is_rebuilt)
                )
            }
        }
    }
}

/// A fault of a placement group.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum PgFault {
    Unwritable,
    Unavailable,
    LastReplica,
    Reduced,
    TooFewDisks,
    Crowded,
}

impl PgFault {
    fn class(self) -> (&'static str, Verdict) {
        match self {
            PgFault::Unavailable => ("unavailable", Verdict::Unreadable),
            PgFault::Unwritable => ("unwritable", Verdict::Unwritable),
            PgFault::LastReplica => ("last_replica", Verdict::AtRisk),
            PgFault::Reduced => ("under_replicated", Verdict::UnderReplicated),
            PgFault::TooFewDisks => ("too_few_disks", Verdict::Problem),
            PgFault::Crowded => ("crowded", Verdict::Problem),
        }
    }

    fn text(self, redundancy: Redundancy) -> String {
        let restart = "restart the servers that are down";
        let all = redundancy.members();
        match (self, redundancy.scheme()) {
            (PgFault::Unwritable, _) => {
                format!("accept no writes: too few of their disks are up; {restart}")
            }
            (PgFault::Unavailable, None) => format!("have chunks with no replica up: {restart}"),
            (PgFault::Unavailable, Some(scheme)) => format!(
                "cannot be read, with fewer than {} of {all} fragments up: {restart}",
                scheme.data()
            ),
            (PgFault::LastReplica, None) => {
                format!("have chunks with one replica left: {restart}, and stop no others")
            }
            (PgFault::LastReplica, Some(scheme)) => format!(
                "have only the {} fragments up that a read needs: {restart}, and stop no others",
                scheme.data()
            ),
            (PgFault::Reduced, None) => format!(
                "have chunks with fewer than {all} replicas up: {restart}, or wait for the rebuild"
            ),
            (PgFault::Reduced, Some(_)) => {
                format!("have fewer than {all} fragments up: {restart}, or wait for the rebuild")
            }
            (PgFault::Crowded, _) => {
                "have replicas that share a host or failure domain although other hosts exist: 'quarry balance \
                 status' shows whether they are moving".to_owned()
            }
            (PgFault::TooFewDisks, None) => {
                "are missing a replica: there are too few disks on separate hosts; start or add some".to_owned()
            }
            (PgFault::TooFewDisks, Some(scheme)) => {
                format!("cannot be rebuilt, because {scheme} needs {all} hosts: start or add some")
            }
        }
    }
}

fn gap_text(gap: &Gap) -> String {
    let path = escaped(&gap.path);
    let number = gap.schedule.1;
    let lacks = match gap.age {
        Some(age) => format!("the newest whole backup of {path} is {} old", rounded(age)),
        None => format!("the schedule has made no whole backup of {path}"),
    };
    match &gap.cause {
        Cause::Failed => format!(
            "{lacks}: fix the error that 'quarry schedule list {path}' shows, then run the schedule"
        ),
        Cause::Late => format!(
            "{lacks}, and the one that is due has not ended: check that the target responds on the leader"
        ),
        Cause::Paused => format!(
            "{lacks}, because its schedule is paused: run 'quarry schedule resume {path} {number}'"
        ),
        Cause::Replaced(moved) => {
            let (fate, accept) = match moved.as_deref().map(escaped) {
                Some(to) => (format!("has moved to {to}"), format!("set {to} {number}")),
                None => ("was removed".to_owned(), format!("remove {path}")),
            };
            format!(
                "{path} was replaced and gets no backups, because the directory with the schedule {fate}: add or \
                 resume a schedule for {path}, or accept this with 'quarry schedule {accept}'"
            )
        }
    }
}

fn heard(ms_ago: Option<u64>) -> String {
    match ms_ago {
        None => "no heartbeat since the leader was elected".to_owned(),
        Some(ms) => format!("last heartbeat {:.1} s ago", ms as f64 / 1000.0),
    }
}

fn whereabouts(is_rebuilt: bool) -> &'static str {
    if is_rebuilt {
        "its data is fully replicated elsewhere"
    } else {
        "its data is being rebuilt elsewhere, as far as space allows"
    }
}

fn named_servers(servers: &[(ServerRole, ServerId)]) -> String {
    let first = servers.iter().take(SERVERS_MAX);
    let mut named: Vec<String> = first.map(|(role, id)| format!("{role} {id}")).collect();
    let more = servers.len() - named.len();
    named.extend((more > 0).then(|| format!("{more} more")));
    named.join(", ")
}

/// `disk 3`, or `disks 1, 2, 5`.
pub fn named(disks: &[DiskId]) -> String {
    let ids: Vec<String> = disks
        .iter()
        .take(DISKS_MAX)
        .map(DiskId::to_string)
        .collect();
    match disks.len() {
        1 => format!("disk {}", ids[0]),
        ..=DISKS_MAX => format!("disks {}", ids.join(", ")),
        count => format!("disks {} and {} more", ids.join(", "), count - DISKS_MAX),
    }
}

/// `1 bad replica`, or `5 bad replicas`.
pub fn bad_replicas(count: u64) -> String {
    counted(count, "bad replica", "bad replicas")
}

/// Why a pool cannot be balanced, with the remedy.
pub fn limit_text(limit: &BalanceLimit) -> String {
    match limit {
        BalanceLimit::Host(host) => format!(
            "replicas go to different hosts, so host {} cannot use all its capacity; add disks to other hosts",
            escaped(host.as_bytes())
        ),
        BalanceLimit::Rack(rack) => format!(
            "replicas span two racks, so rack {} cannot use all its capacity; add disks to other racks",
            escaped(rack.as_bytes())
        ),
        BalanceLimit::DiskFull(disk) => format!(
            "disk {disk} is nearly full with less than its share; remove other data from its file system"
        ),
        BalanceLimit::TooFewGroups => {
            "the placement groups are too few for these disks; see 'quarry pg split'".into()
        }
        BalanceLimit::TooManyGroups => {
            "the pool has too many placement groups for the balancer, so hashing alone places them"
                .into()
        }
    }
}
