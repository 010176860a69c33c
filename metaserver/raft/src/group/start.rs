//! Opens a member's log and state, and starts its tasks.

use super::options::{RaftOptions, openraft_config};
use super::proposals::Proposals;
use super::{Inner, Raft, failed, is_sole_voter};
use crate::acknowledged::Acknowledged;
use crate::barrier::{Barrier, Quorum};
use crate::batcher::Batcher;
use crate::election::{
    ElectionTimer, LeaderContact, Leadership, LeadershipMonitor, Loss, MembershipCache, Peers,
    Rebuild, TermRecovery, VoteEligibility,
};
use crate::log::{Flushed, Growth, LogStore, Synced};
use crate::machine::StateMachine;
use crate::recovery::{Roster, check_ends};
use crate::retention::Retention;
use crate::snapshot::Snapshots;
use crate::transport::network::Members;
use crate::transport::transfer::Arrivals;
use crate::types::node_id;
use openraft::Vote;
use openraft::storage::RaftLogStorage;
use quarry_common::task;
use quarry_common::{Error, Result};
use quarry_metaserver_store::{Apply, Kv, blocking};
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

impl Raft {
    /// Opens the log and the snapshots, and joins the group if it was initialised before.
    ///
    /// `kv` must be freshly opened, so that all its contents are durable. Fails with `ChecksumMismatch` if the log is
    /// damaged or ends before the last applied entry, and with `Configuration` if the directory belongs to another
    /// metaserver or shard.
    pub async fn start(
        options: RaftOptions,
        kv: Arc<dyn Kv>,
        apply: Arc<dyn Apply>,
    ) -> Result<Raft> {
        Raft::open(options, kv, apply, false).await
    }

    /// Like [`Raft::start`], for files that may have been rolled back unnoticed: this member does not resume its last
    /// leadership, and does not vote before [`Raft::watch_peers`] has asked the others about its log.
    #[doc(hidden)]
    pub async fn rejoin(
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
            let machine = StateMachine::open(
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
        let id = node_id(options.server);
        let timing = options.timing;
        let network = options.network.with_timing(timing, log.sync_times());
        let acknowledged = Arc::new(Acknowledged::default());
        if rejoins {
            log.allow_head_starts(id);
        }
        let pipeline = log.pipeline();
        let members = Members::new(
            network.clone(),
            options.shard,
            id,
            Arc::clone(&acknowledged),
            Arc::clone(&pipeline),
        );
        let end = log.end();
        let inner = Inner::new(id, Arc::new(config), members, log, machine.clone())
            .await
            .map_err(failed)?;
        // This also waits for openraft's first metrics. Until then it reports term 0, which peers would take for its
        // real term.
        let is_sole_voter = is_sole_voter(&inner, id).await?;
        if is_sole_voter && !eligibility.has_lost_entries() {
            // A sole voter has no competitor, so it need not wait for the election timeout.
            inner.trigger().elect().await.map_err(failed)?;
        }
        let stopped = CancellationToken::new();
        let (leads, leading) = watch::channel(None);
        let leads = Arc::new(Leadership::new(leads));
        let leadership = Arc::downgrade(&leads);
        // A member with a new log does not campaign. The exception is a founder that restarts before the others are
        // up: its log only names the members, and only members with equally short logs vote for it.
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
        task::spawn(Arc::clone(&timer).run(stopped.clone()));
        let retention = Retention::new(
            inner.clone(),
            Arc::clone(&acknowledged),
            Arc::clone(&growth),
            machine.size(),
            &options,
        );
        let retention = Arc::new(retention);
        let purging = Arc::clone(&retention).run();
        task::spawn(stopped.clone().run_until_cancelled_owned(purging));
        task::spawn(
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
            pipeline,
            acknowledged: Arc::clone(&acknowledged),
        });
        let quorum = Quorum::new(
            inner.clone(),
            leading.clone(),
            network.clone(),
            options.shard,
        );
        let barrier = Barrier::start(move || Box::pin(Arc::clone(&quorum).pass()));
        Ok(Raft {
            batcher: Mutex::new(Some(Arc::new(Batcher::start(proposals, options.clock)))),
            barrier,
            growth,
            server: options.server,
            network,
            shard: options.shard,
            seed_peers: options.told_of,
            eligibility,
            membership_cache: MembershipCache::default(),
            term_recovery: TermRecovery::default(),
            timer,
            arrivals: Arrivals::default(),
            changing_members: tokio::sync::Mutex::default(),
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
}

/// Checks that the log is complete, finds out whether it may vote, and starts to record its syncs.
fn check_log(log: &LogStore, machine: &StateMachine, dir: &Path) -> Result<VoteEligibility> {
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
    // This overwrites the evidence that the files are a copy, so the rebuild marker must be durable first.
    log.record_syncs(dir)?;
    Ok(eligibility)
}
