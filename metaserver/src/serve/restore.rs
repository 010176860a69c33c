//! The restrictions that apply to every shard after a restore of the metadata.

use super::ShardService;
use super::requests::caller::Peer;
use crate::controller::DiskLiveness;
use quarry_common::identity::Role;
use quarry_common::ids::DiskId;
use quarry_common::wire::meta::recovery::RecoveryOp;
use quarry_common::wire::meta::{AdminOp, MetaBody};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::recovery::{self, RestoreRecord};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How long a running dataserver may need to find a restored metaserver. Its connection to the former one at the same
/// address ends only with QUIC's idle timeout of 10 s, because the new one has another key for stateless resets.
const RECONNECT_WITHIN: Duration = Duration::from_secs(20);

impl ShardService {
    /// Whether deletion is suspended until an admin confirms a restore.
    pub(crate) fn is_held(&self) -> Result<bool> {
        recovery::is_held(&*self.kv)
    }

    /// Refuses `what`, such as "removing a disk", while deletion is suspended.
    pub(crate) fn check_not_held(&self, what: &str) -> Result<()> {
        if !self.is_held()? {
            return Ok(());
        }
        let text = format!(
            "{what} must wait until the restore of the metadata is confirmed: see 'quarry metaserver restore-status'"
        );
        Err(Error::new(Code::Busy, text))
    }

    pub(super) fn last_restore(&self) -> Result<RestoreRecord> {
        recovery::last_restore(&*self.kv)?.ok_or_else(recovery::never_restored)
    }

    /// Whether a disk that may be running has not reported its chunks yet. Dataservers that the restored state does not know
    /// get as long to connect as the others.
    pub(super) fn is_searching(&self, restore: &RestoreRecord) -> bool {
        let unsearched = restore.unsearched(&self.map().topology);
        let health = self.health();
        let may_run = |disk: &DiskId| health.liveness(*disk) != DiskLiveness::Down;
        let wait = if unsearched.is_empty() {
            self.settings.down_after
        } else {
            self.settings.down_after.max(RECONNECT_WITHIN)
        };
        restore.held
            && (health.listens_for(Instant::now()) < wait || unsearched.iter().any(may_run))
    }

    /// After a restore, refuses a dataserver's request until it knows of the restore, and so of the hold on deletion.
    pub(super) fn check_follows(&self, peer: &Peer, body: &MetaBody) -> Result<()> {
        if peer.name.role != Role::Dataserver {
            return Ok(());
        }
        let number = self.map().epoch.incarnation();
        if number == 0
            || matches!(
                body,
                MetaBody::Admin(AdminOp::Recovery(RecoveryOp::Follow(_)))
            )
        {
            return Ok(());
        }
        if peer.incarnation.load(Ordering::Acquire) != number {
            let text = format!(
                "the metadata was restored: this dataserver must follow incarnation {number} first"
            );
            return Err(Error::new(Code::NoLease, text));
        }
        // A member that compared its chunks now would miss the holders that are still to come, and count chunks as lost.
        let is_listing = matches!(
            body,
            MetaBody::GroupChunks { .. } | MetaBody::GroupCodedChunks { .. }
        );
        if is_listing && self.is_searching(&self.last_restore()?) {
            let text = "the disks are still being searched after a restore of the metadata";
            return Err(Error::new(Code::Busy, text));
        }
        Ok(())
    }
}
