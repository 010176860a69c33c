//! `quarry metaserver restore-status` and `confirm-restore`: checks a restored cluster, and lets it delete data again.

use super::reconciled;
use crate::context::Context;
use crate::output::format::{counted, local};
use crate::parse::path::escaped;
use anyhow::{Context as _, Result, bail};
use quarry_admin::subsystems::recovery::restore_json;
use quarry_client::Client;
use quarry_common::ids::DiskId;
use quarry_common::wire::meta::fsck::{FileUse, Kept, Reconciliation};
use quarry_common::wire::meta::recovery;
use serde_json::json;
use std::time::Duration;

/// The interval between checks while waiting.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// The limit on the lost files that are listed. `quarry fsck` lists all of them.
const LISTED_MAX: usize = 1_000;

#[derive(Debug, clap::Args)]
pub struct RestoreStatus {
    /// Wait until every disk that is up has been searched
    #[arg(long)]
    wait: bool,
}

#[derive(Debug, clap::Args)]
pub struct ConfirmRestore {
    /// Confirm although files have lost data, or disks have not been searched
    #[arg(long)]
    force: bool,
}

/// The files that refer to chunks that no disk has, and those that a shard has lost.
#[derive(Default)]
struct Losses {
    count: u64,
    listed: Vec<FileUse>,
    /// Chunks that may be on these disks do not count as lost.
    unreachable: Vec<DiskId>,
    shards: Option<Reconciliation>,
}

impl Losses {
    async fn find(client: &Client) -> Result<Losses> {
        let mut losses = Losses::default();
        let visit = |file: FileUse| {
            // No client can open a file without a name, such as an upload that the loss interrupted.
            if file.kept != Kept::Unnamed {
                losses.count += 1;
                losses
                    .listed
                    .extend((losses.listed.len() < LISTED_MAX).then_some(file));
            }
        };
        losses.unreachable = client.lost_files(visit).await?;
        losses.shards = client.reconciliation().await?;
        Ok(losses)
    }

    fn total(&self) -> u64 {
        self.count + self.shards.as_ref().map_or(0, |report| report.lost)
    }

    fn lost_in_shards(&self) -> impl Iterator<Item = &[u8]> {
        self.shards.iter().flat_map(reconciled::lost)
    }

    fn files_json(&self) -> Vec<serde_json::Value> {
        let in_shards = self.lost_in_shards().map(|path| (path, Kept::Live, 0));
        let on_disks = self
            .listed
            .iter()
            .map(|file| (&file.path[..], file.kept, file.bytes));
        let file = |(path, kept, bytes): (&[u8], Kept, u64)| json!({ "path": String::from_utf8_lossy(path), "kept": kept.name(), "bytes": bytes });
        in_shards.chain(on_disks).map(file).collect()
    }

    fn text(&self) -> String {
        let mut text = self
            .shards
            .as_ref()
            .map(reconciled::text)
            .unwrap_or_default();
        text.push_str(&format!("lost files  {}\n", self.total()));
        for path in self.lost_in_shards() {
            text.push_str(&format!("  {}\n", escaped(path)));
        }
        for file in &self.listed {
            let kept = match file.kept {
                Kept::Removed => " (already deleted)",
                Kept::Live | Kept::Snapshot | Kept::Unnamed => "",
            };
            text.push_str(&format!("  {}{kept}\n", escaped(&file.path)));
        }
        if self.count > self.listed.len() as u64 {
            text.push_str("  and more: 'quarry fsck' lists all of them\n");
        }
        if !self.unreachable.is_empty() {
            text.push_str(&format!(
                "more may be lost, because these disks do not respond: {}\n",
                listed(&self.unreachable)
            ));
        }
        text
    }
}

fn listed(disks: &[DiskId]) -> String {
    disks
        .iter()
        .map(DiskId::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

async fn progress(client: &Client) -> Result<recovery::RestoreStatus> {
    let restore = client.recovery_status().await?.restore;
    restore.context("the metadata of this cluster has never been restored")
}

impl RestoreStatus {
    /// Runs the command.
    ///
    /// # Errors
    /// A request fails, or there has been no restore.
    pub async fn run(self, context: &Context) -> Result<()> {
        let ask = async |client: &Client| {
            let mut restore = progress(client).await?;
            while self.wait && restore.searching {
                tokio::time::sleep(CHECK_EVERY).await;
                restore = progress(client).await?;
            }
            let losses = if restore.searching { None } else { Some(Losses::find(client).await?) };
            Ok((restore, losses))
        };
        let (restore, losses) = Box::pin(context.with_client(ask)).await?;
        if !context.json {
            return context.print(&text(&restore, losses.as_ref()));
        }
        let mut value = restore_json(&restore);
        value["lost_file_count"] = json!(losses.as_ref().map(Losses::total));
        value["lost_files"] = json!(losses.as_ref().map(Losses::files_json));
        let shards = losses.as_ref().and_then(|losses| losses.shards.as_ref());
        value["reconciliation"] = json!(shards.map(reconciled::json));
        value["unreachable_disks"] = json!(losses.as_ref().map(|losses| &losses.unreachable));
        context.print_json(&value)
    }
}

fn text(restore: &recovery::RestoreStatus, losses: Option<&Losses>) -> String {
    let mut text = format!(
        "restored    {}, as incarnation {}\nmetadata    as of {}\ndisks       {} searched, {} recovered\n",
        local(restore.incarnation.restored_at),
        restore.incarnation.number,
        local(restore.state_at),
        restore.searched,
        counted(restore.recovered, "deleted replica", "deleted replicas"),
    );
    if !restore.unsearched.is_empty() {
        text.push_str(&format!(
            "unsearched  {}: their dataservers must run and reach this metaserver\n",
            listed(&restore.unsearched)
        ));
    }
    match losses {
        Some(losses) => text.push_str(&losses.text()),
        None => text.push_str("lost files  not known until the search ends (--wait)\n"),
    }
    text.push_str(if restore.held {
        "nothing is deleted until you run 'quarry metaserver confirm-restore'\n"
    } else {
        "the restore is confirmed\n"
    });
    text
}

impl ConfirmRestore {
    /// Runs the command.
    ///
    /// # Errors
    /// A request fails, or the restore is incomplete and `--force` is not given.
    pub async fn run(self, context: &Context) -> Result<()> {
        let ask = async |client: &Client| {
            let restore = progress(client).await?;
            if restore.held && !self.force && !restore.searching && restore.unsearched.is_empty() {
                let lost = Losses::find(client).await?.total();
                if lost > 0 {
                    bail!(
                        "{} lost data ('quarry metaserver restore-status' lists them): restore a newer checkpoint, or \
                         pass --force to accept the loss",
                        counted(lost, "file has", "files have")
                    );
                }
            } else if restore.held && !self.force {
                bail!(
                    "some disks have not been searched for chunks yet: start all dataservers and run 'quarry metaserver \
                     restore-status --wait', or pass --force if those disks are gone for good"
                );
            }
            client.confirm_restore(self.force).await?;
            progress(client).await
        };
        let restore = Box::pin(context.with_client(ask)).await?;
        if context.json {
            context.print_json(&restore_json(&restore))
        } else {
            context.print(&format!(
                "the restore is confirmed: data that was written after {} and before the restore will be deleted\n",
                local(restore.state_at)
            ))
        }
    }
}
