//! Starts this metaserver's replicas of the shards other than shard 0, and deletes those that have moved away or
//! were cancelled.
//!
//! Each replica is checked and opened by a task of its own, so one that waits for a rebuild does not hold up the others.

use super::Setup;
use super::alarm::Alarm;
use super::directory::{self, has_state, shard_dir};
use super::group::{Group, Replica};
use super::recovery::{Cause, Recovery};
use super::standby::Standby;
use crate::serve::ShardService;
use quarry_common::durable::create_directory;
use quarry_common::ids::{ServerId, ShardId};
use quarry_common::net::Endpoint;
use quarry_common::task::Stop;
use quarry_common::wire::meta::shards::ShardTable;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_raft::{Consensus, GroupMember, MEMBERS, RESTORE};
use quarry_metaserver_state::engine::sharding::cancellation::Step;
use quarry_metaserver_store::{blocking, io_error};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The interval between checks of the shard table, which cost one cached read each.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// The pause after a replica has failed to start.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// How long requests in progress may keep a stopped replica's database open.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The parts of a metaserver that its replicas share.
pub(super) struct Hosting {
    pub(super) setup: Setup,
    pub(super) endpoint: Endpoint,
    /// The service of shard 0.
    pub(super) first: Arc<ShardService>,
    pub(super) alarm: Arc<Alarm>,
    pub(super) stop: Stop,
    /// Whether a start verifies all files, and not only their beginning.
    pub(super) verifies_all: bool,
}

impl Hosting {
    /// Starts the replicas that have files here, and from then on those that the shard table assigns to this metaserver.
    pub(super) fn start(self) -> Result<()> {
        let hosting = Arc::new(self);
        for shard in directory::stored_shards(&hosting.setup.config.dir)? {
            hosting.spawn(shard);
        }
        let stop = hosting.stop.clone();
        stop.spawn_cancellable("shards", hosting.follow_table());
        Ok(())
    }

    async fn follow_table(self: Arc<Self>) {
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            // A failed read has raised the alarm.
            let Ok(table) = self.first.local_shard_table() else {
                continue;
            };
            for (shard, info) in table.with_pending() {
                if info.is_on(self.setup.server) && !self.first.has_replica(shard) {
                    self.spawn(shard);
                }
            }
            if let Err(error) = Box::pin(self.report_deleted()).await {
                tracing::debug!(%error, "cannot report a deleted replica; will retry");
            }
        }
    }

    /// Tells shard 0 which cancelled shards have left nothing here.
    async fn report_deleted(&self) -> Result<()> {
        let cancellations = self.first.local_cancellations()?;
        let count = cancellations.count;
        for (shard, server) in cancellations.leftovers {
            if server == self.setup.server
                && !self.first.has_replica(shard)
                && !shard_dir(&self.setup.config.dir, shard).exists()
            {
                self.first
                    .report_step(Step::Deleted {
                        shard,
                        server,
                        count,
                    })
                    .await?;
            }
        }
        Ok(())
    }

    fn spawn(self: &Arc<Self>, shard: ShardId) {
        let (reason, reasons) = watch::channel(String::new());
        self.first.add_waiting_replica(shard, reasons);
        let hosted = Hosted {
            hosting: Arc::clone(self),
            shard,
            dir: shard_dir(&self.setup.config.dir, shard),
            reason,
            stop: self.stop.part(),
        };
        self.stop.spawn("shard", hosted.run());
    }
}

/// One replica, from its start to its end.
struct Hosted {
    hosting: Arc<Hosting>,
    shard: ShardId,
    dir: PathBuf,
    /// Why it does not run, for clients and the other members.
    reason: watch::Sender<String>,
    stop: Stop,
}

impl Hosted {
    async fn run(self) {
        let leaving = async {
            let has_left = tokio::select! {
                () = Box::pin(self.wait_until_left()) => true,
                () = self.stop.stopped() => false,
            };
            self.stop.cancel();
            has_left
        };
        let (has_left, ()) = tokio::join!(leaving, Box::pin(self.serve()));
        if has_left {
            match blocking(|| directory::remove_replica(&self.dir)) {
                Ok(()) => {
                    tracing::info!(shard = %self.shard, "the shard has moved away or was cancelled: deleted its files")
                }
                Err(error) => tracing::warn!(%error, "cannot delete {}", self.dir.display()),
            }
        }
        self.hosting.first.remove_replica(self.shard);
    }

    fn is_assigned(&self, table: &ShardTable) -> bool {
        let own = self.hosting.setup.server;
        table
            .with_pending()
            .any(|(shard, info)| shard == self.shard && info.is_on(own))
    }

    /// Returns when the leader of shard 0 says that this metaserver is not a member, and the replica is not needed.
    async fn wait_until_left(&self) {
        let first = &self.hosting.first;
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            if first
                .local_shard_table()
                .is_ok_and(|table| !self.is_assigned(&table))
                && let Ok((table, _)) = first.current_shard_table().await
                && !self.is_assigned(&table)
                && self.is_unneeded().await
            {
                return;
            }
        }
    }

    /// Whether the replica has no files, belongs to a cancelled shard, or is no member according to the shard's leader.
    async fn is_unneeded(&self) -> bool {
        let first = &self.hosting.first;
        let own = self.hosting.setup.server;
        if !self.dir.exists() {
            return true;
        }
        if first
            .local_cancellations()
            .is_ok_and(|local| local.has_leftover(self.shard, own))
        {
            let current = first.current_cancellations().await;
            return current.is_ok_and(|current| current.has_leftover(self.shard, own));
        }
        let members = first.current_members(self.shard).await;
        members.is_ok_and(|members| members.iter().all(|member| member.id != own))
    }

    /// Runs the replica until it is to stop, and returns when its files are closed.
    async fn serve(&self) {
        let Some(group) = Box::pin(self.start()).await else {
            return;
        };
        self.stop.stopped().await;
        let Hosting { alarm, stop, .. } = &*self.hosting;
        let stopped = match alarm.failure() {
            // A task may be waiting for the write that failed.
            Some(_) => tokio::join!(self.stop.stop(), group.raft.halt()).1,
            None => {
                self.stop.stop().await;
                group.raft.stop().await
            }
        };
        if let Err(error) = stopped {
            tracing::warn!(shard = %self.shard, %error, "the replica did not stop cleanly");
        }
        let service = Arc::downgrade(&group.service);
        let began = Instant::now();
        drop(group);
        while service.strong_count() > 0 && began.elapsed() < CLOSE_TIMEOUT {
            if !stop.sleep(CHECK_EVERY).await {
                return;
            }
        }
    }

    /// Tries until the replica runs. Returns `None` if it is to stop first.
    async fn start(&self) -> Option<Group> {
        let mut standby = Standby::of_shard(self.reason.clone());
        let mut cause = if self.hosting.verifies_all { Cause::Failed } else { Cause::Start };
        loop {
            let (replica, founds) = tokio::select! {
                found = Box::pin(self.find_members()) => found,
                () = self.stop.stopped() => return None,
            };
            let prepared = Box::pin(self.prepare(&replica, founds, cause)).await;
            if self.stop.is_stopped() {
                return None;
            }
            let (was_prepared, opened) = match prepared {
                Ok(()) => (true, Box::pin(self.open(&replica, founds)).await),
                Err(error) => (false, Err(error)),
            };
            let error = match opened {
                Ok(group) => return Some(group),
                Err(error) => error,
            };
            let server = self.hosting.setup.server;
            let shard = self.shard;
            standby.explain(format!(
                "metaserver {server} cannot start shard {shard}: {error}"
            ));
            cause = match error.code {
                Code::ChecksumMismatch if was_prepared => Cause::Damaged(error),
                // Damage that only a full check finds must not be missed by the next one.
                Code::ChecksumMismatch => Cause::Failed,
                _ => Cause::Start,
            };
            if !self.stop.sleep(RETRY_AFTER).await {
                return None;
            }
        }
    }

    /// The replica with the shard's voters, and whether this metaserver is to start the Raft group.
    ///
    /// A replica that has been a member knows the others from its own files. Any other needs the current table: by an
    /// outdated one, a metaserver that has lost its disk would start the shard a second time, empty.
    async fn find_members(&self) -> (Replica, bool) {
        let first = &self.hosting.first;
        if self.dir.join(MEMBERS).exists()
            && let Ok(table) = first.local_shard_table()
        {
            return (self.replica(&table, &first.known_metaservers()), false);
        }
        loop {
            if let Ok((table, metaservers)) = first.current_shard_table().await
                && self.is_assigned(&table)
            {
                let pending = table
                    .pending
                    .as_ref()
                    .filter(|_| self.shard.0 == table.count());
                let founder = pending.and_then(|info| info.members.first());
                let founds = founder == Some(&self.hosting.setup.server);
                return (self.replica(&table, &metaservers), founds);
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    fn replica(&self, table: &ShardTable, metaservers: &[GroupMember]) -> Replica {
        let info = table.with_pending().find(|(shard, _)| *shard == self.shard);
        let voters = info.map_or(&[][..], |(_, info)| info.members.as_slice());
        let members = metaservers
            .iter()
            .filter(|server| voters.contains(&server.id));
        Replica {
            shard: self.shard,
            dir: self.dir.clone(),
            members: members
                .map(|server| (server.id, server.address.clone()))
                .collect(),
        }
    }

    /// Creates the directory, or checks its files and waits for a rebuild.
    async fn prepare(&self, replica: &Replica, founds: bool, cause: Cause) -> Result<()> {
        let Hosting {
            setup, endpoint, ..
        } = &*self.hosting;
        if !founds && !has_state(&self.dir) && replica.members.keys().eq([&setup.server]) {
            let text = format!(
                "its only replica is missing from {}: put the files back, or {RESTORE}",
                self.dir.display()
            );
            return Err(Error::new(Code::NotFound, text));
        }
        create_directory(&self.dir)
            .map_err(|error| io_error(&self.dir, "cannot be created", error))?;
        let recovery = Recovery {
            setup,
            replica,
            endpoint,
            reason: Some(&self.reason),
            stop: &self.stop,
            waiting: &mut || {},
        };
        recovery.run(cause, Duration::ZERO).await
    }

    async fn open(&self, replica: &Replica, founds: bool) -> Result<Group> {
        let Hosting {
            setup,
            endpoint,
            first,
            ..
        } = &*self.hosting;
        let alarm = Arc::new(self.hosting.alarm.for_other_shard());
        let kv = blocking(|| replica.open_state(setup, &alarm))?;
        let group = Group::open(setup, endpoint, replica, kv, &alarm, Some(first)).await?;
        let joining = async {
            let raft = &group.raft;
            if founds
                && !raft.is_initialised().await?
                && !raft.is_rebuilding()
                && raft.find_group().await.is_none()
            {
                let members: Vec<(ServerId, String)> =
                    replica.members.clone().into_iter().collect();
                raft.init(&members).await?;
            }
            group.spawn_tasks(setup, &self.stop)
        };
        if let Err(error) = joining.await {
            // The first failure is the one to report.
            group.raft.halt().await.ok();
            return Err(error);
        }
        first.add_running_replica(&group.service, &group.raft);
        tracing::info!(shard = %self.shard, "started the replica");
        Ok(group)
    }
}
