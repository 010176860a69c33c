//! `quarry metaserver`: runs a metaserver and manages the cluster's set of metaservers.

pub(super) mod checkpoint;
mod confirm;
mod members;
mod reconciled;
mod restore;
mod run;

pub use run::Run;

use crate::context::Context;
use crate::context::runtime::run_client;
use anyhow::Result;
use clap::Subcommand;
use members::{Add, Remove, Status};

/// Run and manage metaservers, which store the metadata
#[derive(Debug, clap::Args)]
pub struct Metaserver {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Run a metaserver until SIGTERM or Ctrl-C
    ///
    /// Flags override environment variables, which override the configuration file.
    /// Relative paths in the file are resolved from the file's directory.
    #[command(verbatim_doc_comment)]
    Run(Box<Run>),
    /// Add a metaserver to the cluster and generate its configuration
    ///
    /// Copy DIR to the new machine and run this in it:
    ///
    ///   quarry metaserver run --config metaserver.toml
    ///
    /// The new metaserver copies the metadata while the cluster keeps serving, and
    /// becomes a voter once it has caught up. DIR contains the private key of the
    /// cluster's certificate authority (CA). Keep it secret.
    #[command(verbatim_doc_comment)]
    Add(Add),
    /// Remove a metaserver from the cluster
    ///
    /// Fails if the remaining metaservers would have no quorum. Afterwards, stop the
    /// removed metaserver and delete its directory. Its id is never reused.
    #[command(verbatim_doc_comment)]
    Remove(Remove),
    /// Show each metaserver's role and replication progress
    #[command(visible_alias = "list")]
    Status(Status),
    /// Make another metaserver the leader, for example before a planned restart
    ///
    /// Clients wait for about a second, and none of their requests fails.
    #[command(verbatim_doc_comment)]
    TransferLeader(members::TransferLeader),
    /// Write a consistent copy of the metadata while the cluster serves, once or on a schedule
    ///
    /// Without --every, the checkpoint is written on this machine. It contains the
    /// private key of the cluster's certificate authority (CA). Encrypt it or keep it
    /// secret, and store it away from the metaservers' disks.
    #[command(verbatim_doc_comment)]
    Checkpoint(checkpoint::Checkpoint),
    /// Create a metaserver from a checkpoint or a survivor, after the quorum is lost for good
    ///
    /// Run this on the machine of the new metaserver, with the former ones stopped.
    /// SOURCE keeps its data. Changes that SOURCE does not have are lost. The restored
    /// cluster deletes nothing until you run 'quarry metaserver confirm-restore'.
    #[command(verbatim_doc_comment)]
    Restore(restore::Restore),
    /// Show the progress of a restore, and the files whose data is gone
    RestoreStatus(confirm::RestoreStatus),
    /// Let a restored cluster delete data again
    ///
    /// The cluster then deletes all data that the restored metadata does not refer to,
    /// so a newer checkpoint that turns up later may be useless.
    #[command(verbatim_doc_comment)]
    ConfirmRestore(confirm::ConfirmRestore),
}

impl Metaserver {
    /// Runs the command.
    ///
    /// # Errors
    /// Returns the subcommand's error.
    pub fn run(self, context: &Context) -> Result<()> {
        match self.action {
            Action::Run(run) => run.run(),
            Action::Add(add) => run_client(add.run(context)),
            Action::Remove(remove) => run_client(remove.run(context)),
            Action::Status(status) => run_client(status.run(context)),
            Action::TransferLeader(transfer) => run_client(transfer.run(context)),
            Action::Checkpoint(checkpoint) => run_client(checkpoint.run(context)),
            Action::Restore(restore) => run_client(restore.run(context)),
            Action::RestoreStatus(status) => run_client(status.run(context)),
            Action::ConfirmRestore(confirm) => run_client(confirm.run(context)),
        }
    }
}
