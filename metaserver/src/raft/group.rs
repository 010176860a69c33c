//! This metaserver's member of a Raft group: openraft combined with the log, state machine, batcher and read barrier.

use super::acknowledged::Acknowledged;
use super::barrier::{Barrier, pass_barrier};
use super::batcher::{Batcher, Clock, Propose};
use super::election::{
    ElectionTimer, LeaderContact, Leadership, LeadershipMonitor, Loss, MembershipCache, Peers,
    Rebuild, TermRecovery, VoteEligibility, is_serving_leader, not_leader, redirect,
};
use super::log::{Flushed, Growth, LogStore, Synced};
use super::machine::Machine;
use super::network::{Members, Network};
use super::recovery::{Roster, check_ends};
use super::retention::Retention;
use super::snapshot::Snapshots;
use super::timing::Timing;
use super::transfer::Arrivals;
use super::types::{
    Fatal, LogId, NodeId, Pending, Types, blocking, end_process, node_id, server_id,
};
use super::{Apply, Consensus, GroupMember, Leader, Metrics};
use crate::kv::Kv;
use bytes::Bytes;
use openraft::error::{ClientWriteError, InitializeError, RaftError};
use openraft::storage::RaftLogStorage;
use openraft::{BasicNode, RaftMetrics, SnapshotPolicy, Vote};
use quarry_common::ids::{ServerId, ShardId};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::RaftProgress;
use quarry_common::{Code, Error, Result};
use rand::seq::IndexedRandom;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

/// The options of this metaserver's member of a Raft group.
#[derive(Clone)]
pub struct RaftOptions {
    /// Directory of the log and of the snapshots; the state is where its [`Kv`] is, best
    /// on the same file system, since snapshots link its files.
    pub dir: PathBuf,
    /// This metaserver.
    pub server: ServerId,
    /// The shard of this group.
    pub shard: ShardId,
    /// The way to the other members.
    pub network: Network,
    /// Who is heard while this metaserver is in no group yet: those of whom it was told, and their addresses.
    pub told_of: BTreeMap<ServerId, String>,
    /// A snapshot is made after this many entries: what a restart replays at most.
    pub snapshot_entries: u64,
    /// A snapshot is made after this many bytes of log, if that comes first.
    pub snapshot_len: u64,
    /// Entries kept in the log before a snapshot, for members that are a little behind.
    pub kept_entries: u64,
    /// The log may grow by this many bytes while it is kept for a member that is catching up.
    pub kept_len_max: u64,
    /// The heartbeat interval and the election timeout.
    pub timing: Timing,
    /// The time for new entries, in microseconds since 1970.
    pub clock: Clock,
    /// What to do when the log can not be written or the state not be applied.
    pub fatal: Fatal,
}

impl RaftOptions {
    /// The usual way, alone: a snapshot every 20,000 entries or 256 MiB, so that a restart replays for a few
    /// seconds at most; the system's clock; a failure of the log ends the process.
    pub fn new(dir: &Path, server: ServerId, shard: ShardId) -> RaftOptions {
        RaftOptions {
            dir: dir.to_owned(),
            server,
            shard,
            network: Network::none(),
            told_of: BTreeMap::new(),
            snapshot_entries: 20_000,
            snapshot_len: 256 << 20,
            kept_entries: 1_000,
            kept_len_max: 16 << 30,
            timing: Timing::default(),
            clock: Arc::new(|| Nanos::now().micros()),
            fatal: end_process(dir),
        }
    }
}

type Inner = openraft::Raft<Types>;

/// A running member of a Raft group.
pub struct Raft {
    pub(super) inner: Inner,
    pub(super) network: Network,
    pub(super) shard: ShardId,
    pub(super) told_of: BTreeMap<ServerId, String>,
    pub(super) eligibility: Arc<VoteEligibility>,
    pub(super) membership_cache: MembershipCache,
    pub(super) term_recovery: TermRecovery,
    pub(super) timer: Arc<ElectionTimer>,
    pub(super) arrivals: Arrivals,
    pub(super) retention: Arc<Retention>,
    pub(super) acknowledged: Arc<Acknowledged>,
    pub(super) peers: Peers,
    pub(super) leadership: Weak<Leadership>,
    /// The term in which this metaserver leads, while it does.
    leading: watch::Receiver<Option<u64>>,
    /// Taken away by `stop`.
    batcher: Mutex<Option<Arc<Batcher>>>,
    barrier: Barrier,
    growth: Arc<Growth>,
    pub(super) server: ServerId,
    /// The last entry of the log when it was opened.
    end_at_start: Option<LogId>,
    stopped: CancellationToken,
    /// Taken away by `stop`.
    machine: Mutex<Option<Machine>>,
    /// Ends when openraft's tasks have let go of log and state; taken away by `stop`.
    closed: Mutex<Option<mpsc::Receiver<()>>>,
}

impl Raft {
    /// Opens log and snapshots, and takes part in the group if it was initialised before.
    ///
    /// `kv` was just opened: what it holds is durable. Fails with `ChecksumMismatch` when the log is
    /// damaged or ends before what the state holds, with `Configuration` when the directory
    /// belongs to another metaserver or shard.
    pub async fn start(
        options: RaftOptions,
        kv: Arc<dyn Kv>,
        apply: Arc<dyn Apply>,
    ) -> Result<Raft> {
        Raft::open(options, kv, apply, false).await
    }

    /// Like [`Raft::start`], for files that may have been rolled back unnoticed: this member does not resume its last
    /// leadership, and does not vote before [`Raft::watch_peers`] has asked the others about its log.
    pub(crate) async fn rejoin(
        options: RaftOptions,
        kv: Arc<dyn Kv>,
        apply: Arc<dyn Apply>,
    ) -> Result<Raft> {
        Raft::open(options, kv, apply, true).await
    }

    async fn open(
        options: RaftOptions,
        kv: Arc<dyn Kv>,
        apply: Arc<dyn Apply>,
        rejoins: bool,
    ) -> Result<Raft> {
        let flushed = Arc::new(Flushed::default());
        let growth = Arc::new(Growth::new(options.snapshot_len));
        let (open, closed) = mpsc::channel(1);
        let (mut log, machine) = blocking(|| {
            let snapshots = Snapshots::open(&options.dir.join("snapshots"))?;
            let machine = Machine::open(
                kv,
                apply,
                snapshots,
                Arc::clone(&flushed),
                Arc::clone(&growth),
                Arc::clone(&options.fatal),
                open.clone(),
            )?;
            let log = LogStore::open(
                &options.dir.join("log"),
                (options.server, options.shard),
                flushed,
                Arc::clone(&growth),
                Arc::clone(&options.fatal),
                open,
            )?;
            Ok::<_, Error>((log, machine))
        })?;
        let end_at_start = log.last();
        let eligibility = Arc::new(blocking(|| check_log(&log, &machine, &options.dir))?);
        if rejoins && !eligibility.is_new() {
            eligibility.await_check();
        }
        // openraft would lead again in the stored term. With an older copy of the log, it would then give the ids of
        // entries that the others hold to different entries.
        if (rejoins || eligibility.rebuild().is_some())
            && let Some(vote) = log.vote()
            && vote.committed
            && vote.leader_id.node_id == node_id(options.server)
        {
            let candidate = Vote::new(vote.leader_id.term, vote.leader_id.node_id);
            let saved = log.save_vote(&candidate).await;
            saved.map_err(|error| failed(error.into()))?;
        }

        let config = openraft_config(&options)?;
        let (id, timing) = (node_id(options.server), options.timing);
        let network = options.network.with_timing(timing);
        let acknowledged = Arc::new(Acknowledged::default());
        let members = Members::new(
            network.clone(),
            options.shard,
            id,
            Arc::clone(&acknowledged),
        );
        let end = log.end();
        let inner = Inner::new(id, Arc::new(config), members, log, machine.clone())
            .await
            .map_err(failed)?;
        // Until it has done something openraft says of itself that it has seen no term: others would take that for an answer.
        let is_sole_voter = is_sole_voter(&inner, id).await?;
        if is_sole_voter && !eligibility.has_lost_entries() {
            // Nobody else can lead: there is no need to wait for a timeout.
            inner.trigger().elect().await.map_err(failed)?;
        }
        let stopped = CancellationToken::new();
        let (leads, leading) = watch::channel(None);
        let leads = Arc::new(Leadership::new(leads));
        let leadership = Arc::downgrade(&leads);
        // A new log is no reason to ask for votes either. But who begins a group may be restarted before the others were
        // there: its log then names the members, and only those whose log is as short vote for it.
        let is_founder =
            eligibility.rebuild().is_none() && end_at_start.is_some_and(|last| last.index == 0);
        let may_campaign = !eligibility.is_new() || is_founder;
        let timer = Arc::new(ElectionTimer {
            inner: inner.clone(),
            network: network.clone(),
            timing,
            shard: options.shard,
            eligibility: Arc::clone(&eligibility),
            end,
            may_campaign: AtomicBool::new(may_campaign),
            contact: Mutex::new(LeaderContact::new(timing)),
        });
        tokio::spawn(Arc::clone(&timer).run(stopped.clone()));
        let retention = Retention::new(
            inner.clone(),
            Arc::clone(&acknowledged),
            Arc::clone(&growth),
            &options,
        );
        let retention = Arc::new(retention);
        let purging = Arc::clone(&retention).run();
        tokio::spawn(stopped.clone().run_until_cancelled_owned(purging));
        tokio::spawn(
            LeadershipMonitor {
                inner: inner.clone(),
                growth: Arc::clone(&growth),
                eligibility: Arc::clone(&eligibility),
                timer: Arc::clone(&timer),
                end_at_start,
                leads,
                fatal: options.fatal,
                stopped: stopped.clone(),
            }
            .run(),
        );
        let proposals = Arc::new(Proposals {
            inner: inner.clone(),
            leading: leading.clone(),
        });
        let barrier = {
            let (inner, leading) = (inner.clone(), leading.clone());
            Barrier::start(move || {
                Box::pin(pass_barrier(
                    inner.clone(),
                    leading.clone(),
                    timing.barrier_timeout(),
                ))
            })
        };
        Ok(Raft {
            batcher: Mutex::new(Some(Arc::new(Batcher::start(proposals, options.clock)))),
            barrier,
            growth,
            server: options.server,
            network,
            shard: options.shard,
            told_of: options.told_of,
            eligibility,
            membership_cache: MembershipCache::default(),
            term_recovery: TermRecovery::default(),
            timer,
            arrivals: Arrivals::default(),
            retention,
            acknowledged,
            peers: Peers::new(options.dir),
            leadership,
            leading,
            end_at_start,
            stopped,
            machine: Mutex::new(Some(machine)),
            closed: Mutex::new(Some(closed)),
            inner,
        })
    }

    /// Makes a group of these members, of which this metaserver is one: the others wait to be called.
    /// Fails with `Exists` when it is in a group already.
    pub async fn init(&self, members: &[(ServerId, String)]) -> Result<()> {
        let members: BTreeMap<NodeId, BasicNode> = members
            .iter()
            .map(|(id, address)| (node_id(*id), BasicNode::new(address)))
            .collect();
        self.inner
            .initialize(members)
            .await
            .map_err(|error| match error {
                RaftError::APIError(InitializeError::NotAllowed(_)) => Error::new(
                    Code::Exists,
                    format!(
                        "cannot initialize metaserver {}: it already belongs to a Raft group",
                        self.server
                    ),
                ),
                RaftError::APIError(error) => {
                    Error::bug(format!("cannot initialize the Raft group: {error}"))
                }
                RaftError::Fatal(error) => failed(error),
            })?;
        // Who begins a group has nothing to catch up with.
        self.timer.allow(true);
        Ok(())
    }

    /// Whether this metaserver is a member of a group, or has been asked for a vote by one.
    pub async fn is_initialised(&self) -> Result<bool> {
        self.inner.is_initialized().await.map_err(failed)
    }

    /// As `is_alone`, asked through Raft's own queue: right even before it has said anything of itself.
    pub async fn is_sole_voter(&self) -> Result<bool> {
        let is_sole_voter = is_sole_voter(&self.inner, node_id(self.server)).await?;
        Ok(is_sole_voter && !self.is_rebuilding())
    }

    /// Whether this member has lost entries and has not caught up yet. The members in its log may be outdated.
    pub(crate) fn is_rebuilding(&self) -> bool {
        self.eligibility.has_lost_entries()
    }

    /// What openraft says now. Cheap.
    pub(super) fn metrics_now(&self) -> RaftMetrics<NodeId, BasicNode> {
        self.inner.metrics().borrow().clone()
    }

    /// Whether this metaserver is the only one that votes. One that votes can only be added by it, and can only
    /// lead without it after two more changes of members, which it has seen by then.
    pub(crate) fn is_alone(&self) -> bool {
        let metrics = self.inner.metrics();
        let metrics = metrics.borrow();
        let mut voters = metrics.membership_config.membership().voter_ids();
        voters.next() == Some(node_id(self.server)) && voters.next().is_none()
    }

    /// The state machine.
    ///
    /// # Errors
    /// `Stopping`.
    pub(super) fn machine(&self) -> Result<Machine> {
        let machine = self.machine.lock().unwrap_or_else(PoisonError::into_inner);
        machine.clone().ok_or_else(stopping)
    }

    /// Returns when this metaserver can serve as the leader; `Unreachable` after `timeout`.
    pub async fn wait_until_leading(&self, timeout: Duration) -> Result<()> {
        let mut leading = self.leading.clone();
        let leads = leading.wait_for(Option::is_some);
        match tokio::time::timeout(timeout, leads).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(stopping()),
            Err(_) => Err(Error::new(
                Code::Unreachable,
                format!(
                    "metaserver {} did not become the leader within {timeout:?}",
                    self.server
                ),
            )),
        }
    }

    async fn make_snapshot(&self) -> Result<()> {
        let wanted = self.inner.metrics().borrow().last_applied;
        let mut metrics = self.inner.metrics();
        loop {
            if metrics.borrow_and_update().snapshot >= wanted {
                return self.retention.purge().await;
            }
            // Asked again after each change, since one that runs already may not hold `wanted`.
            self.inner.trigger().snapshot().await.map_err(failed)?;
            metrics.changed().await.map_err(|_| stopping())?;
        }
    }

    /// Stops after a failure of the storage, without writing the state.
    pub(crate) async fn halt(&self) -> Result<()> {
        take(&self.machine);
        self.shut_down().await
    }

    async fn shut_down(&self) -> Result<()> {
        self.stopped.cancel();
        take(&self.batcher);
        let joined = self.inner.shutdown().await;
        joined.map_err(|error| Error::bug(format!("Raft panicked: {error}")))?;
        if let Some(machine) = take(&self.machine) {
            blocking(|| machine.flush())?;
        }
        let closed = take(&self.closed);
        if let Some(mut closed) = closed {
            // Nothing is ever sent.
            closed.recv().await;
        }
        Ok(())
    }
}

fn openraft_config(options: &RaftOptions) -> Result<openraft::Config> {
    let millis = |time: Duration| time.as_millis() as u64;
    let timing = options.timing;
    let config = openraft::Config {
        cluster_name: format!("shard-{}", options.shard),
        heartbeat_interval: millis(timing.heartbeat()),
        // With its election timer off, openraft uses these two only as the vote timeout and the lease.
        election_timeout_min: millis(timing.vote_timeout()),
        election_timeout_max: millis(timing.vote_lease()),
        enable_elect: false,
        enable_heartbeat: false,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(options.snapshot_entries),
        // `Retention` purges instead.
        max_in_snapshot_log_to_keep: u64::MAX,
        ..openraft::Config::default()
    };
    let mut config = config.validate().map_err(|error| {
        let text = format!("invalid Raft options: {error}");
        Error::new(Code::Configuration, text)
    })?;
    // openraft also uses its heartbeat interval as the timeout of every append, which a distant member cannot meet.
    // `ElectionTimer` triggers the heartbeats instead, so the validation's bound on the interval does not apply.
    config.heartbeat_interval = millis(timing.append_timeout());
    Ok(config)
}

fn take<T>(mutex: &Mutex<Option<T>>) -> Option<T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner).take()
}

async fn is_sole_voter(inner: &Inner, own: NodeId) -> Result<bool> {
    let asked = inner.with_raft_state(move |state| {
        let members = state.membership_state.effective().membership();
        members.voter_ids().eq([own])
    });
    asked.await.map_err(failed)
}

/// Checks that the log is complete, finds out whether it may vote, and starts to record its syncs.
fn check_log(log: &LogStore, machine: &Machine, dir: &Path) -> Result<VoteEligibility> {
    let applied = machine.applied()?;
    check_ends((log.purged(), log.last()), applied, machine.snapshot_end())?;
    let synced = Synced::read(dir)?;
    synced.check(log.last(), log.vote())?;
    let eligibility = VoteEligibility::open(dir, log.last().is_none() && applied.is_none())?;
    if synced.is_copy() && !eligibility.is_new() {
        tracing::warn!(
            "the files in {} are a copy and may be outdated: this metaserver votes after it has \
             compared its log with the others",
            dir.display()
        );
        eligibility.begin_rebuild(Rebuild {
            loss: Loss::Copied,
            roster: Roster::default(),
        })?;
    }
    // After the marker, because this replaces the evidence of a copy.
    log.record_syncs(dir)?;
    Ok(eligibility)
}

/// Submits entries to openraft.
struct Proposals {
    inner: Inner,
    leading: watch::Receiver<Option<u64>>,
}

impl Propose for Proposals {
    fn propose(&self, entry: Bytes) -> Pending<'_, Pending<'static, Bytes>> {
        Box::pin(async move {
            let mut leading = self.leading.clone();
            let Some(term) = *leading.borrow_and_update() else {
                return Err(redirect(&self.inner));
            };
            let own = self.inner.metrics().borrow().id;
            let answer = self.inner.client_write_ff(entry).await.map_err(failed)?;
            let answer: Pending<'static, Bytes> = Box::pin(async move {
                let answered = async {
                    match answer.await {
                        Ok(Ok(response)) => Ok(response.data),
                        Ok(Err(ClientWriteError::ForwardToLeader(leader))) => Err(not_leader(
                            own,
                            leader.leader_id,
                            leader.leader_node.as_ref(),
                        )),
                        Ok(Err(ClientWriteError::ChangeMembershipError(error))) => Err(Error::bug(
                            format!("a command was treated as a membership change: {error}"),
                        )),
                        Err(_) => Err(stopping()),
                    }
                };
                // An entry of a leader that was deposed may be agreed on by others, and be lost, and be answered by
                // nobody here: for example when a snapshot brings its effects.
                tokio::select! {
                    biased;
                    answer = answered => answer,
                    _ = leading.wait_for(|now| *now != Some(term)) => Err(Error::new(
                        Code::Disconnected,
                        "this metaserver is no longer the leader: the request may or may not have been applied",
                    )),
                }
            });
            Ok(answer)
        })
    }
}

pub(super) fn failed(error: openraft::error::Fatal<NodeId>) -> Error {
    match error {
        openraft::error::Fatal::Stopped => stopping(),
        openraft::error::Fatal::Panicked => Error::bug("Raft panicked"),
        // The metaserver restarts, so its clients should retry.
        openraft::error::Fatal::StorageError(error) => Error::new(
            Code::Stopping,
            format!("Raft stopped after a fatal error: {error}"),
        )
        .with_source(error),
    }
}

pub(super) fn stopping() -> Error {
    Error::new(
        Code::Stopping,
        "this metaserver is stopping: the request may or may not have been applied",
    )
}

impl Consensus for Raft {
    fn propose(&self, command: Bytes) -> Pending<'_, Bytes> {
        let batcher = self
            .batcher
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        Box::pin(async move { batcher.ok_or_else(stopping)?.propose(command).await })
    }

    fn read_barrier(&self) -> Pending<'_, ()> {
        if self.stopped.is_cancelled() {
            return Box::pin(std::future::ready(Err(stopping())));
        }
        // The only member can not lose its lead, and answers only what is applied: there is
        // nothing to wait for, least of all for the sync that openraft may be awaiting.
        if self.is_alone() && self.is_leader() {
            return Box::pin(std::future::ready(Ok(())));
        }
        Box::pin(self.barrier.wait())
    }

    fn leader(&self) -> Option<Leader> {
        // Who was removed hears of no leader any more: it names now one and now another, who send on whom it sends to them.
        let others = self.left_to();
        if let Some(other) = others.choose(&mut rand::rng()) {
            return Some(other.clone());
        }
        let metrics = self.metrics_now();
        let id = metrics.current_leader?;
        if id == metrics.id && !is_serving_leader(&metrics, self.end_at_start, self.timer.timing) {
            return None;
        }
        let node = metrics.membership_config.membership().get_node(&id)?;
        Some(Leader {
            id: server_id(id),
            address: node.addr.clone(),
        })
    }

    fn election_obstacle(&self) -> Option<String> {
        self.timer.obstacle().or_else(|| self.unfit_members())
    }

    fn warnings(&self) -> Vec<String> {
        self.member_warnings()
    }

    fn transfer_leader(&self, to: ServerId) -> Pending<'_, ()> {
        Box::pin(self.hand_over(to))
    }

    fn leading(&self) -> watch::Receiver<Option<u64>> {
        self.leading.clone()
    }

    fn members(&self) -> Vec<GroupMember> {
        self.members_now()
    }

    fn members_at(&self) -> Option<u64> {
        self.members_at_now()
    }

    fn add_member(&self, id: ServerId, address: String) -> Pending<'_, ()> {
        Box::pin(self.add(id, address))
    }

    fn announce<'a>(&'a self, address: &'a str) -> Pending<'a, ()> {
        Box::pin(self.tell_address(address))
    }

    fn remove_member(&self, id: ServerId) -> Pending<'_, ()> {
        Box::pin(self.remove(id))
    }

    fn settle_members(&self) -> Pending<'_, ()> {
        Box::pin(self.settle())
    }

    fn standings(&self) -> Pending<'_, Vec<(ServerId, RaftProgress)>> {
        Box::pin(async { Ok(self.ask_progress().await) })
    }

    fn is_leader(&self) -> bool {
        self.leading.borrow().is_some()
    }

    fn snapshot(&self) -> Pending<'_, ()> {
        Box::pin(self.make_snapshot())
    }

    fn stop(&self) -> Pending<'_, ()> {
        Box::pin(self.shut_down())
    }

    fn metrics(&self) -> Metrics {
        let metrics = self.inner.metrics();
        let metrics = metrics.borrow();
        Metrics {
            term: metrics.current_term,
            leader: metrics.current_leader.map(server_id),
            is_leader: is_serving_leader(&metrics, self.end_at_start, self.timer.timing),
            last_log: metrics.last_log_index,
            applied: metrics.last_applied.map(|id| id.index),
            snapshot: metrics.snapshot.map(|id| id.index),
            purged: metrics.purged.map(|id| id.index),
            log_len: self.growth.len(),
        }
    }
}
