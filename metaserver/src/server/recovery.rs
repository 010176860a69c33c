//! Gets the directory of a replica ready for a start: waits for space, checks the files, and gives up damaged ones.

use super::group::Replica;
use super::standby::Standby;
use super::{Setup, check_cluster, has_state};
use quarry_common::ids::ShardId;
use quarry_common::net::Endpoint;
use quarry_common::task::Stop;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_raft::{
    Decision, Finding, Inspection, RESTORE, Rebuilder, SYNCED, set_snapshots_aside,
};
use quarry_metaserver_state::cluster::map_state;
use quarry_metaserver_state::engine::level;
use quarry_metaserver_store::{DiskSpace, KvRead, blocking};
use std::ops::ControlFlow;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// An ordinary start verifies this many bytes of the state, and leaves the rest to the background.
const VERIFIED_AT_START: usize = 64 << 20;

/// A metaserver whose disk was full starts again when this much is free. RocksDB writes its recovered log out first.
const RESUME_LEN: u64 = 16 << 20;

/// The time after which a metaserver with a full disk tries to start anyway, because the free space that it sees may not
/// be what it can use.
const RESUME_AFTER: Duration = Duration::from_secs(60);

/// The interval between checks of the free space, and between questions to the other members.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// The file with which an operator lets a sole metaserver start on damaged files.
const ACCEPT_DAMAGE: &str = "accept-damage";

/// Why a metaserver starts.
pub(super) enum Cause {
    /// The process has started.
    Start,
    /// A write failed for lack of space.
    DiskFull(Error),
    /// A read or a write failed, perhaps because of damage.
    Failed,
    /// Files that had passed the check could not be opened.
    Damaged(Error),
}

/// The preparation of one start.
pub(super) struct Recovery<'a> {
    pub(super) setup: &'a Setup,
    pub(super) replica: &'a Replica,
    pub(super) endpoint: &'a Endpoint,
    /// Takes the reason for a wait in a shard other than shard 0. For shard 0, a standby answers on the endpoint.
    pub(super) reason: Option<&'a watch::Sender<String>>,
    pub(super) stop: &'a Stop,
    /// Called when the wait may be long.
    pub(super) waiting: &'a mut (dyn FnMut() + Send),
}

impl Recovery<'_> {
    /// Returns when the directory is usable, or the metaserver is to stop. `delay` spaces out repeated attempts.
    ///
    /// # Errors
    /// The files are damaged and there is no other metaserver, or the directory is not this metaserver's.
    pub(super) async fn run(mut self, cause: Cause, delay: Duration) -> Result<()> {
        // Locked files look lost, and would be rebuilt.
        quarry_common::encryption::check_unlocked(
            &self.setup.config.dir,
            quarry_common::Code::Configuration,
        )?;
        let verified_len = match &cause {
            Cause::DiskFull(error) => {
                self.wait_for_space(error, delay).await;
                VERIFIED_AT_START
            }
            Cause::Start => VERIFIED_AT_START,
            Cause::Failed | Cause::Damaged(_) => {
                self.stop.sleep(delay).await;
                usize::MAX
            }
        };
        if self.stop.is_stopped() {
            return Ok(());
        }
        let damage = match cause {
            Cause::Damaged(damage) => damage,
            _ if self.accepts_damage() => return Ok(()),
            _ => match blocking(|| self.find_damage(verified_len))? {
                Some(damage) => damage,
                None => return Ok(()),
            },
        };
        self.rebuild(&damage).await
    }

    fn standby(&self, reason: String) -> Standby {
        match self.reason {
            Some(sender) => Standby::of_shard(sender.clone()),
            None => Standby::start(self.endpoint, reason),
        }
    }

    async fn wait_for_space(&mut self, error: &Error, delay: Duration) {
        let dir = &self.replica.dir;
        let server = self.setup.server;
        let space = DiskSpace::of(dir).map_or(String::new(), |space| format!(" ({space})"));
        let reason = format!(
            "metaserver {server} is out of space: {error}{space}; it resumes by itself when {} MiB are free",
            RESUME_LEN >> 20
        );
        let mut standby = self.standby(reason.clone());
        standby.explain(reason);
        (self.waiting)();
        let began = Instant::now();
        while self.stop.sleep(CHECK_EVERY).await && began.elapsed() < RESUME_AFTER {
            let is_full = DiskSpace::of(dir).is_ok_and(|space| space.free < RESUME_LEN);
            if !is_full && began.elapsed() >= delay {
                break;
            }
        }
        standby.end().await;
    }

    /// Whether the operator has allowed a sole metaserver to start on damaged files.
    fn accepts_damage(&self) -> bool {
        let dir = &self.replica.dir;
        let accepts = dir.join(ACCEPT_DAMAGE).exists() && self.rebuilder().is_alone();
        if accepts {
            tracing::warn!(
                "starting without checking the files, because {} exists: acknowledged changes may be missing",
                dir.join(ACCEPT_DAMAGE).display()
            );
            // The permission counts once. If `synced` stays, the start fails with the damage that it records.
            for name in [SYNCED, ACCEPT_DAMAGE] {
                if let Err(error) = std::fs::remove_file(dir.join(name)) {
                    tracing::warn!(%error, "cannot remove {}", dir.join(name).display());
                }
            }
        }
        accepts
    }

    /// Checks the files, and sets a damaged snapshot aside if the rest is intact.
    fn find_damage(&self, verified_len: usize) -> Result<Option<Error>> {
        let dir = &self.replica.dir;
        let identity = &self.setup.identity;
        // Another shard may be new to a metaserver that has run. Its empty log does not vote either way.
        if self.replica.shard == ShardId::FIRST && self.setup.has_run && !has_state(dir) {
            let text = format!("the files in {} have disappeared", dir.display());
            return Ok(Some(Error::new(Code::ChecksumMismatch, text)));
        }
        let mut left = verified_len;
        let inspection = Inspection {
            dir,
            server: self.setup.server,
            shard: self.replica.shard,
            is_running: false,
            check_state: &|state: &dyn KvRead| {
                level::check_supported(state, dir)?;
                check_cluster(&map_state::load(state)?, identity, dir)
            },
            pace: &mut |len| {
                left = left.saturating_sub(len);
                if left == 0 || self.stop.is_stopped() {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            },
        };
        match inspection.run()? {
            _ if self.stop.is_stopped() => Ok(None),
            Finding::Intact => Ok(None),
            Finding::Damaged(damage) => Ok(Some(damage)),
            // The snapshot goes only after the whole state has been verified.
            Finding::DamagedSnapshot(_) if left == 0 => self.find_damage(usize::MAX),
            Finding::DamagedSnapshot(damage) => {
                let to = set_snapshots_aside(dir)?;
                tracing::error!(
                    "the Raft snapshot is damaged ({damage}), but the state is intact: moved the snapshot to {}",
                    to.display()
                );
                Ok(None)
            }
        }
    }

    fn rebuilder(&self) -> Rebuilder {
        let Replica {
            shard,
            dir,
            members,
        } = self.replica;
        Rebuilder::new(dir, (self.setup.server, *shard), members.clone())
    }

    /// Waits until the other members can supply the state, and then sets the damaged files aside.
    async fn rebuild(&mut self, damage: &Error) -> Result<()> {
        let dir = &self.replica.dir;
        let server = self.setup.server;
        let owner = match self.replica.shard {
            ShardId::FIRST => format!("metaserver {server}"),
            shard => format!("shard {shard} on metaserver {server}"),
        };
        let damaged = format!("the files of {owner} are damaged ({})", damage.clone());
        let mut rebuilder = self.rebuilder();
        if !rebuilder.is_alone() && self.replica.shard == ShardId::FIRST {
            // The certificate may have expired while the server was off.
            self.setup.renewer(self.endpoint)?.renew_if_due().await;
        }
        let network = self.setup.network(self.endpoint);
        let mut standby = self.standby(damaged.clone());
        let decision = loop {
            let decision = rebuilder.ask(&network).await;
            let Decision::Wait(why) = &decision else {
                break decision;
            };
            standby.explain(format!(
                "{damaged}, so it refuses to vote and has left them as they are; {why}"
            ));
            (self.waiting)();
            if !self.stop.sleep(CHECK_EVERY).await {
                break decision;
            }
        };
        standby.end().await;
        match decision {
            Decision::Wait(_) => Ok(()),
            Decision::Alone => {
                let text = format!(
                    "{damaged}, and there is no other metaserver to rebuild them from; they were \
                     left as they are: {RESTORE}. Without a checkpoint, copy the directory, and \
                     create the file {} to try serving what is still readable",
                    dir.join(ACCEPT_DAMAGE).display()
                );
                Err(Error::new(Code::ChecksumMismatch, text))
            }
            Decision::Rebuild => {
                let to = rebuilder.begin()?;
                tracing::error!(
                    "{damaged}: moved them to {}, and rebuilding from the other metaservers; check the disk",
                    to.display()
                );
                Ok(())
            }
        }
    }
}
