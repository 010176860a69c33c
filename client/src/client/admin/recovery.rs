//! Checkpoints of the metadata, and the confirmation of a restore.

use crate::client::Client;
use crate::meta::expect_reply;
use bytes::Bytes;
use quarry_common::error::Result;
use quarry_common::wire::meta::AdminOp;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::recovery::{
    ArchiveStatus, Checkpoint, CheckpointSchedule, ExportCursor, RecoveryOp, RecoveryReply,
    RecoveryStatus,
};

impl Client {
    /// Returns the newest checkpoint, the schedule, and the progress of the last restore.
    ///
    /// # Errors
    /// `NotSupported` if the leader runs the first release; otherwise the same as [`Client::admin`].
    pub async fn recovery_status(&self) -> Result<RecoveryStatus> {
        let reply = self.recovery(RecoveryOp::Status).await?;
        expect_reply!(reply, RecoveryReply::Status(status) => *status, "the status of checkpoints")
    }

    /// Returns the progress of the metadata archive, or `None` if the cluster writes none.
    ///
    /// # Errors
    /// `NotSupported` if the leader runs a release before 0.3.0; otherwise the same as [`Client::admin`].
    #[doc(hidden)]
    pub async fn archive_status(&self) -> Result<Option<ArchiveStatus>> {
        let reply = self.recovery(RecoveryOp::Archive).await?;
        expect_reply!(reply, RecoveryReply::Archive(status) => status, "the status of the archive")
    }

    /// Reads one frame of a checkpoint, and returns it with the position of the next. `None` begins a new checkpoint.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is an admin; `Changed` if the leader has changed, so that the checkpoint must be
    /// begun again.
    pub async fn checkpoint_frame(
        &self,
        at: Option<ExportCursor>,
    ) -> Result<(Bytes, Option<ExportCursor>)> {
        let reply = self.recovery(RecoveryOp::Export(at)).await?;
        expect_reply!(reply, RecoveryReply::Frame { payload, next } => (payload, next), "a part of a checkpoint")
    }

    /// Records a checkpoint for [`Client::recovery_status`]. Does nothing at feature level 1.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is an admin.
    pub async fn note_checkpoint(&self, checkpoint: Checkpoint) -> Result<()> {
        self.recovery(RecoveryOp::NoteCheckpoint(checkpoint))
            .await
            .map(drop)
    }

    /// Replaces or removes the schedule of checkpoints. A new schedule runs at once.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is an admin; `NotSupported` below feature level 2; `Invalid` for a bad schedule.
    pub async fn set_checkpoint_schedule(
        &self,
        schedule: Option<CheckpointSchedule>,
    ) -> Result<()> {
        self.recovery(RecoveryOp::SetSchedule(schedule))
            .await
            .map(drop)
    }

    /// Lets a restored cluster delete data again. This cannot be undone.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is an admin; `Busy` if some disks have not been searched, unless `force` is set.
    pub async fn confirm_restore(&self, force: bool) -> Result<()> {
        self.recovery(RecoveryOp::Confirm { force }).await.map(drop)
    }

    async fn recovery(&self, op: RecoveryOp) -> Result<RecoveryReply> {
        let reply = self.admin(AdminOp::Recovery(op)).await?;
        expect_reply!(reply, AdminReply::Recovery(reply) => reply, "a reply about checkpoints")
    }
}
