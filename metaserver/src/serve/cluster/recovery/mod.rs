//! Serves checkpoints, writes the archive, and leads a restored cluster until an admin confirms the restore.

pub(super) mod archiver;
mod checkpoints;
mod dataservers;
pub(super) mod fencing;
mod share;

use super::ClusterService;
use crate::serve::requests::caller::Peer;
use quarry_common::ids::Version;
use quarry_common::version::Feature;
use quarry_common::wire::meta::recovery::{
    Checkpoint, RecoveryOp, RecoveryReply, RecoveryStatus, RestoreStatus,
};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::recovery::{self, Change};
use quarry_metaserver_state::machine::command::Action;

impl ClusterService {
    pub(super) async fn recovery(&self, peer: &Peer, op: RecoveryOp) -> Result<RecoveryReply> {
        if !matches!(op, RecoveryOp::Supersede(_)) {
            self.consensus.read_barrier().await?;
        }
        match op {
            RecoveryOp::Status => {
                peer.user()?;
                return Ok(RecoveryReply::Status(Box::new(self.recovery_status()?)));
            }
            RecoveryOp::Archive => {
                peer.user()?;
                return self.archive_status().map(RecoveryReply::Archive);
            }
            RecoveryOp::Export(at) => {
                self.check_admin(peer)?;
                return Box::pin(self.export(at, peer.connection.revision())).await;
            }
            RecoveryOp::Follow(known) => {
                return self.follow(peer, known).await.map(RecoveryReply::Follow);
            }
            RecoveryOp::Referenced(chunks) => {
                return self
                    .referenced_of(peer, &chunks)
                    .await
                    .map(RecoveryReply::Referenced);
            }
            RecoveryOp::NoteCheckpoint(checkpoint) => {
                self.check_admin(peer)?;
                checkpoints::check_path(&checkpoint.path)?;
                if self.offers(Feature::Checkpoints)? {
                    let checkpoint = Checkpoint {
                        server: None,
                        ..checkpoint
                    };
                    self.change_recovery(Change::NoteCheckpoint(checkpoint))
                        .await?;
                }
            }
            RecoveryOp::SetSchedule(schedule) => {
                self.check_admin(peer)?;
                self.require(Feature::Checkpoints, "a schedule of checkpoints")?;
                schedule
                    .iter()
                    .try_for_each(|schedule| self.check_checkpoint_schedule(schedule))?;
                self.change_recovery(Change::SetSchedule(schedule)).await?;
            }
            RecoveryOp::Confirm { force } => {
                self.check_admin(peer)?;
                self.confirm_restore(force).await?;
            }
            RecoveryOp::Found {
                disk,
                pool,
                pg_count,
                groups,
            } => {
                self.check_searcher(peer, disk)?;
                let found = Change::Found {
                    disk,
                    pool,
                    pg_count,
                    groups,
                };
                self.change_map(Action::Recovery(found)).await?;
            }
            RecoveryOp::Searched { disk, recovered } => {
                self.check_searcher(peer, disk)?;
                self.change_recovery(Change::Searched { disk, recovered })
                    .await?;
                tracing::info!(recovered, "disk {disk} has been searched after the restore");
            }
            RecoveryOp::Supersede(incarnation) => self.handle_superseded(peer, incarnation)?,
        }
        Ok(RecoveryReply::Done)
    }

    async fn change_recovery(&self, change: Change) -> Result<()> {
        self.propose(Version::default(), Action::Recovery(change))
            .await
            .map(drop)
    }

    fn recovery_status(&self) -> Result<RecoveryStatus> {
        let checkpoints = recovery::checkpoints(&*self.kv)?;
        let restore = recovery::last_restore(&*self.kv)?.map(|restore| RestoreStatus {
            incarnation: restore.incarnation,
            state_at: restore.state_at,
            held: restore.held,
            searching: self.is_searching(&restore),
            searched: restore.searched.len() as u32,
            unsearched: restore.unsearched(&self.map().topology),
            recovered: restore.recovered,
        });
        Ok(RecoveryStatus {
            now: self.clock.now(),
            newest: checkpoints.newest,
            schedule: checkpoints.schedule,
            restore,
        })
    }

    async fn confirm_restore(&self, force: bool) -> Result<()> {
        let restore = self.last_restore()?;
        if !restore.held {
            return Ok(());
        }
        let unsearched = restore.unsearched(&self.map().topology);
        if !force && (self.is_searching(&restore) || !unsearched.is_empty()) {
            let text = "some disks have not been searched for chunks yet: start all dataservers and run 'quarry \
                        metaserver restore-status --wait', or pass --force if those disks are gone for good";
            return Err(Error::new(Code::Busy, text));
        }
        self.change_recovery(Change::Confirm).await?;
        tracing::warn!("the restore is confirmed: unreferenced data will be deleted from now on");
        Ok(())
    }
}
