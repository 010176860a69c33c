//! `quarry metaserver checkpoint`: writes a checkpoint of the metadata, or changes their schedule.

use crate::commands::history::backup::password::trimmed_first_line;
use crate::context::Context;
use crate::error::UsageError;
use crate::output::format::{counted, exactly, human, local};
use crate::parse::value;
use anyhow::{Result, bail, ensure};
use quarry_admin::subsystems::protection;
use quarry_admin::subsystems::recovery::{checkpoint_json, schedule_json};
use quarry_client::Client;
use quarry_common::retention::Retention;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::protection::{ProtectionOp, PublicKey};
use quarry_common::wire::meta::recovery::{self, CheckpointSchedule, ScheduleStatus};
use quarry_common::{Code, Error};
use quarry_metaserver::recovery::{Keyring, NewCheckpoint, Summary, public_key};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::task::block_in_place;

/// The rule of a schedule without `--keep`.
pub const KEEP: &str = "last=3,24h,7d";

const PASSWORD_VARIABLE: &str = "QUARRY_CHECKPOINT_PASSWORD";

/// How often a checkpoint is begun if leader changes interrupt it.
const ATTEMPTS: u32 = 5;

/// The interval between checks for the first run of a schedule.
const CHECK_EVERY: Duration = Duration::from_millis(250);

#[derive(Debug, clap::Args)]
pub struct Checkpoint {
    /// Directory for the checkpoint; created if it is missing
    #[arg(value_name = "TARGET", value_parser = crate::parse::local::parser(), required_unless_present = "unschedule")]
    target: Option<PathBuf>,
    /// Have the leader write a checkpoint now and at this interval, such as 1h. TARGET is then an absolute path on
    /// the metaservers. Replaces an earlier schedule
    #[arg(long, value_name = "DURATION", value_parser = value::whole_seconds)]
    every: Option<u32>,
    /// Scheduled checkpoints to keep. The default keeps the newest 3, and the newest in each of the last 24 hours and
    /// 7 days [default: last=3,24h,7d]
    #[arg(long, value_name = "RULE", value_parser = value::retention, requires = "every")]
    keep: Option<Retention>,
    #[command(flatten)]
    password: Password,
    /// Do not encrypt. Without this flag or a password, the password of the last schedule stays in use
    #[arg(long, conflicts_with = "password_file")]
    no_encryption: bool,
    /// Afterwards, free the old copies of converted and merged files. Restoring an older checkpoint may then lose
    /// those files
    #[arg(long)]
    release_older: bool,
    /// Remove the schedule and keep its checkpoints
    #[arg(long, conflicts_with_all = ["target", "every", "password_file", "no_encryption", "release_older"])]
    unschedule: bool,
}

#[derive(Debug, clap::Args)]
pub struct Password {
    /// File whose first line is the password that encrypts checkpoints and the archive [default:
    /// $QUARRY_CHECKPOINT_PASSWORD]
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
}

/// How new checkpoints are encrypted.
#[derive(Clone, Copy)]
pub enum Encryption {
    /// With the cluster's key, if it has one.
    Unchanged,
    /// Not at all.
    Off,
    /// With this key.
    Key(PublicKey),
}

impl Password {
    /// Whether the command line names a file with a password.
    pub fn is_given(&self) -> bool {
        self.password_file.is_some()
    }

    fn read(&self) -> Result<Option<Vec<u8>>> {
        let (password, source) = match (&self.password_file, std::env::var_os(PASSWORD_VARIABLE)) {
            (Some(path), _) => (
                trimmed_first_line(path)?,
                format!("the first line of {}", path.display()),
            ),
            (None, Some(value)) => (
                value.as_encoded_bytes().trim_ascii().to_vec(),
                format!("${PASSWORD_VARIABLE}"),
            ),
            (None, None) => return Ok(None),
        };
        ensure!(
            !password.is_empty(),
            "the password cannot be empty ({source})"
        );
        Ok(Some(password))
    }

    /// The keys for reading checkpoints.
    ///
    /// # Errors
    /// The password is empty, or its file cannot be read.
    pub fn keyring(&self) -> Result<Keyring> {
        Ok(self.read()?.map(Keyring::with_password).unwrap_or_default())
    }

    /// The encryption of new checkpoints.
    ///
    /// # Errors
    /// As [`Password::keyring`].
    pub fn encryption(&self) -> Result<Encryption> {
        Ok(match self.read()? {
            Some(password) => Encryption::Key(public_key(&password)?),
            None => Encryption::Unchanged,
        })
    }
}

impl Checkpoint {
    /// Runs the command.
    ///
    /// # Errors
    /// A request fails, or the checkpoint cannot be written.
    pub async fn run(self, context: &Context) -> Result<()> {
        let encryption = if self.no_encryption || self.unschedule {
            Encryption::Off
        } else {
            self.password.encryption()?
        };
        match (self.target, self.every) {
            (Some(dir), None) => {
                Box::pin(write(context, &dir, encryption, self.release_older)).await
            }
            (Some(dir), Some(every_seconds)) => {
                let new = CheckpointSchedule {
                    dir: scheduled_dir(&dir)?,
                    every_seconds,
                    keep: self.keep.map_or(KEEP.into(), |keep| keep.to_string()),
                };
                Box::pin(schedule(context, new, encryption, self.release_older)).await
            }
            (None, _) => {
                let ask = async |client: &Client| Ok(client.set_checkpoint_schedule(None).await?);
                context.with_client(ask).await?;
                if context.json {
                    context.print_json(&json!({ "schedule": null }))
                } else {
                    context.print("no checkpoints are scheduled; existing ones are kept\n")
                }
            }
        }
    }
}

/// Validates the directory of a schedule.
///
/// # Errors
/// It is relative, or not UTF-8.
pub fn scheduled_dir(dir: &Path) -> Result<String> {
    if !dir.is_absolute() {
        let text = format!(
            "a schedule needs an absolute path on the metaservers, not '{}'",
            dir.display()
        );
        return Err(UsageError::new(text).into());
    }
    quarry_deploy::server::text(dir)
}

/// The time up to which `--release-older` releases. It is taken before the new checkpoint, which thus stays protected.
struct Release(Option<Nanos>);

impl Release {
    async fn prepare(client: &Client, is_wanted: bool) -> Result<Release> {
        Ok(Release(if is_wanted {
            Some(protection::request(client, ProtectionOp::Status).await?.now)
        } else {
            None
        }))
    }

    async fn commit(self, client: &Client) -> Result<()> {
        if let Some(time) = self.0 {
            protection::request(client, ProtectionOp::Release(time)).await?;
        }
        Ok(())
    }
}

async fn cluster_key(client: &Client) -> Result<Option<PublicKey>> {
    Ok(protection::status(client)
        .await?
        .and_then(|protection| protection.key))
}

fn secrecy_note(is_encrypted: bool) -> &'static str {
    if is_encrypted {
        "it is encrypted, and cannot be restored without the password\n"
    } else {
        "it contains the private key of the cluster's CA: keep it secret, or use --password-file\n"
    }
}

async fn write(
    context: &Context,
    dir: &Path,
    encryption: Encryption,
    release_older: bool,
) -> Result<()> {
    let dir = std::path::absolute(dir)?;
    if dir.is_file() {
        bail!(
            "{} is a file: name a directory for the checkpoint",
            dir.display()
        );
    }
    let ask = async |client: &Client| {
        let release = Release::prepare(client, release_older).await?;
        let key = match encryption {
            Encryption::Unchanged => cluster_key(client).await?,
            Encryption::Off => None,
            Encryption::Key(key) => Some(key),
        };
        let mut attempts = 1;
        let summary = loop {
            match download(client, &dir, key.as_ref()).await {
                Err(error) if error.code == Code::Changed && attempts < ATTEMPTS => attempts += 1,
                downloaded => break downloaded?,
            }
        };
        let checkpoint = recovery::Checkpoint {
            taken_at: summary.header.taken_at,
            server: None,
            path: summary.path.display().to_string(),
            bytes: summary.bytes,
        };
        if let Err(error) = client.note_checkpoint(checkpoint.clone()).await {
            tracing::warn!(
                "the checkpoint is complete, but 'quarry status' will not show it: {error}"
            );
        }
        release.commit(client).await?;
        Ok((checkpoint, summary.records, key.is_some()))
    };
    let (checkpoint, records, is_encrypted) = context.with_client(ask).await?;
    if context.json {
        let mut value = checkpoint_json(&checkpoint);
        value["records"] = records.into();
        value["encrypted"] = is_encrypted.into();
        return context.print_json(&value);
    }
    context.print(&format!(
        "wrote and verified {} ({}, {}, as of {})\n{}",
        checkpoint.path,
        human(checkpoint.bytes),
        counted(records, "record", "records"),
        local(checkpoint.taken_at),
        secrecy_note(is_encrypted)
    ))
}

async fn download(client: &Client, dir: &Path, key: Option<&PublicKey>) -> Result<Summary, Error> {
    let (first, mut next) = client.checkpoint_frame(None).await?;
    let mut file = block_in_place(|| NewCheckpoint::begin_with_key(dir, &first, false, key))?;
    while next.is_some() {
        let payload;
        (payload, next) = client.checkpoint_frame(next).await?;
        block_in_place(|| file.append(&payload))?;
    }
    block_in_place(|| file.finish())
}

/// Sets the schedule and waits for its first run, so that a wrong path is noticed now.
///
/// # Errors
/// A request or the first checkpoint fails.
pub async fn set_schedule(
    client: &Client,
    new: CheckpointSchedule,
    encryption: Encryption,
) -> Result<ScheduleStatus> {
    match encryption {
        Encryption::Key(key) => {
            protection::request(client, ProtectionOp::Schedule(new, Some(key))).await?;
        }
        Encryption::Off if cluster_key(client).await?.is_some() => {
            protection::request(client, ProtectionOp::Schedule(new, None)).await?;
        }
        Encryption::Off | Encryption::Unchanged => {
            client.set_checkpoint_schedule(Some(new)).await?
        }
    }
    let status = loop {
        match client.recovery_status().await?.schedule {
            Some(status) if status.last.is_some() || status.failure.is_some() => break status,
            Some(_) => tokio::time::sleep(CHECK_EVERY).await,
            None => bail!("another admin has removed the schedule"),
        }
    };
    if let Some((_, why)) = &status.failure {
        bail!(
            "the schedule is set, but its first checkpoint failed ({why}): correct that and the leader tries again, or \
             run this command with another directory"
        );
    }
    Ok(status)
}

async fn schedule(
    context: &Context,
    new: CheckpointSchedule,
    encryption: Encryption,
    release_older: bool,
) -> Result<()> {
    let ask = async |client: &Client| -> Result<(ScheduleStatus, bool)> {
        let release = Release::prepare(client, release_older).await?;
        let status = set_schedule(client, new.clone(), encryption).await?;
        release.commit(client).await?;
        Ok((status, cluster_key(client).await?.is_some()))
    };
    let (status, is_encrypted) = context.with_client(ask).await?;
    if context.json {
        return context
            .print_json(&json!({ "schedule": schedule_json(&status), "encrypted": is_encrypted }));
    }
    let CheckpointSchedule {
        dir,
        every_seconds,
        keep,
    } = &status.schedule;
    let mut text = format!(
        "the leader writes a checkpoint to {dir} every {}, and keeps {keep}\n",
        exactly(*every_seconds)
    );
    if let Some(recovery::Checkpoint {
        server: Some(server),
        path,
        bytes,
        ..
    }) = &status.last
    {
        text.push_str(&format!(
            "metaserver {server} wrote and verified {path} ({})\n",
            human(*bytes)
        ));
    }
    context.print(&(text + secrecy_note(is_encrypted)))
}
