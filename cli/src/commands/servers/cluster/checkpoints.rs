//! The schedule of checkpoints that `quarry cluster deploy` gives a new cluster.

use crate::commands::servers::metaserver::checkpoint::{self, Encryption, KEEP, Password};
use crate::output::format::exactly;
use anyhow::Result;
use quarry_admin::subsystems::protection::LOCAL_DIR;
use quarry_client::Client;
use quarry_common::note;
use quarry_common::wire::meta::recovery::CheckpointSchedule;
use std::path::PathBuf;

const EVERY_SECONDS: u32 = 3_600;

/// The rule for the default directory, which shares a disk with the metadata.
const KEEP_LOCAL: &str = "last=2";

#[derive(Debug, clap::Args)]
pub struct Checkpoints {
    /// Directory on the metaservers for hourly checkpoints of the metadata, best a network mount [default:
    /// /var/lib/quarry/metaserver/checkpoints]
    #[arg(long, value_name = "DIR")]
    checkpoints: Option<PathBuf>,
    #[command(flatten)]
    password: Password,
    /// Do not schedule checkpoints
    #[arg(long, conflicts_with_all = ["checkpoints", "password_file"])]
    no_checkpoints: bool,
}

/// The validated flags.
pub struct Plan {
    /// The directory, if the admin has named one.
    pub dir: Option<String>,
    encryption: Encryption,
}

impl Checkpoints {
    /// Whether a flag asks for other checkpoints than the present ones.
    pub fn is_given(&self) -> bool {
        self.checkpoints.is_some() || self.password.is_given()
    }

    /// Validates the flags. Returns `None` if no checkpoints are wanted.
    pub fn plan(&self) -> Result<Option<Plan>> {
        if self.no_checkpoints {
            return Ok(None);
        }
        Ok(Some(Plan {
            dir: self
                .checkpoints
                .as_deref()
                .map(checkpoint::scheduled_dir)
                .transpose()?,
            encryption: self.password.encryption()?,
        }))
    }
}

impl Plan {
    /// Sets the schedule, and waits for its first checkpoint.
    pub async fn apply(&self, client: &Client) -> Result<()> {
        let present = client.recovery_status().await?.schedule;
        let new = self.schedule(present.map(|status| status.schedule));
        let schedule = checkpoint::set_schedule(client, new, self.encryption)
            .await?
            .schedule;
        note!(
            "the leader writes a checkpoint to {} every {}",
            schedule.dir,
            exactly(schedule.every_seconds)
        );
        if schedule.dir == LOCAL_DIR {
            note!(
                "to survive the loss of the metaservers' disks, name a network mount with --checkpoints DIR"
            );
        }
        Ok(())
    }

    /// A repeated deployment keeps the present schedule, unless it names another directory.
    fn schedule(&self, present: Option<CheckpointSchedule>) -> CheckpointSchedule {
        let present =
            present.filter(|present| self.dir.as_ref().is_none_or(|dir| *dir == present.dir));
        let (dir, keep) = self
            .dir
            .as_deref()
            .map_or((LOCAL_DIR, KEEP_LOCAL), |dir| (dir, KEEP));
        present.unwrap_or(CheckpointSchedule {
            dir: dir.into(),
            every_seconds: EVERY_SECONDS,
            keep: keep.into(),
        })
    }
}
