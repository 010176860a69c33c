//! `quarry txn`: commits a script of changes atomically.

mod list;

use crate::context::{Context, interruptible};
use crate::error::{Exit, Interrupted, UsageError, report_one};
use crate::os::stdin::{is_standard_input, named_input};
use crate::os::umask::{new_mode, umask};
use crate::output::progress::ProgressDisplay;
use crate::parse::path::{escaped, local};
use crate::parse::script::{self, Action};
use anyhow::{Context as _, Result, anyhow};
use quarry_client::{Client, Committed, Progress, TransactionError, Upload};
use quarry_common::Code;
use serde_json::json;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::io::AsyncReadExt;

/// The exit code for a precondition that is false.
const PRECONDITION_FAILED: u8 = 4;

/// The exit code for a change that may or may not have been applied.
pub const UNKNOWN_OUTCOME: u8 = 5;

/// A longer input is not a script: the paths of a transaction are limited to 1 MiB.
const SCRIPT_LEN_MAX: u64 = 16 << 20;

/// Commit several changes atomically
///
/// FILE has one command per line, with the quoting and comments of the shell.
/// Either all changes take effect, at one instant, or none does. Each change
/// sees the results of the ones before it.
///
/// Changes:
///   put [-T] LOCAL... REMOTE         upload files of any size
///   mv [-T] SOURCE... DESTINATION
///   rm [-r|-d] [-f] PATH...
///   rmdir DIRECTORY...
///   mkdir [-p] DIRECTORY...
///   ln [-s] [-f] [-T] TARGET LINK
///   counter add PATH N               prints the new value
///
/// Preconditions, which refer to the state before the transaction:
///   absent PATH...
///   exists PATH...
///   unchanged PATH VERSION           'quarry stat PATH' prints the version
///
/// A transaction has at most 1,000 changes and 1,000 preconditions.
///
/// Exit codes:
///   0  committed
///   1  a change failed, and nothing was changed
///   2  the script is invalid, and nothing was changed
///   4  a precondition is false, and nothing was changed
///   5  the cluster did not answer: all changes were applied, or none
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    verbatim_doc_comment
)]
pub struct Txn {
    #[command(subcommand)]
    inspection: Option<Inspection>,
    /// Check whether the transaction would succeed, without uploading or changing anything
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// The script, or '-' for standard input
    #[arg(required = true)]
    file: Option<OsString>,
}

#[derive(Debug, clap::Subcommand)]
enum Inspection {
    /// List the transactions across shards that are in doubt, and what they wait for
    ///
    /// Each participant that has not finished a transaction has a line. Exits with
    /// code 1 if a shard does not answer. To run a script named 'list', pass './list'.
    #[command(verbatim_doc_comment)]
    List,
}

/// Why a transaction was not committed, or may not have been.
struct Failure {
    line: Option<usize>,
    error: anyhow::Error,
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Failure {
        Failure { line: None, error }
    }
}

impl Txn {
    /// Runs the command.
    ///
    /// # Errors
    /// The script is invalid, a precondition is false, or a change fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        if let Some(Inspection::List) = self.inspection {
            return Box::pin(list::run(context)).await;
        }
        match self.execute(context).await {
            Ok(committed) if context.json => context.print_json(&json!({
                "committed": !self.dry_run,
                "precondition_failed": false,
                "counters": committed.counters,
            })),
            Ok(committed) => {
                let mut values = committed.counters.iter();
                values.try_for_each(|value| context.print(&format!("{value}\n")))
            }
            Err(failure) => Err(report(context, failure)),
        }
    }

    async fn execute(&self, context: &Context) -> Result<Committed, Failure> {
        let script = interruptible(self.read_script()).await?;
        let actions = script::parse(&script, umask()).map_err(|error| Failure {
            line: Some(error.number),
            error: UsageError::new(error.text).into(),
        })?;
        let lines: Vec<usize> = actions.iter().map(|(line, _)| *line).collect();
        let committing = async |client: &Client| Ok(self.commit(context, client, actions).await);
        context
            .with_transfer_client(committing)
            .await?
            .map_err(|(index, error)| Failure {
                line: index.and_then(|index| lines.get(index).copied()),
                error,
            })
    }

    /// The script's name, which clap requires unless there is a subcommand.
    fn file(&self) -> &OsStr {
        self.file.as_deref().unwrap_or_default()
    }

    async fn read_script(&self) -> Result<Vec<u8>> {
        let name = escaped(self.file().as_bytes());
        let input = named_input(local(self.file())?.to_path_buf());
        let mut script = Vec::new();
        let read = input
            .take(SCRIPT_LEN_MAX + 1)
            .read_to_end(&mut script)
            .await;
        if read.context(name.clone())? as u64 > SCRIPT_LEN_MAX {
            let text = format!("{name}: the script is longer than 16 MiB");
            return Err(UsageError::new(text).into());
        }
        Ok(script)
    }

    /// An error comes with the index of its action.
    async fn commit(
        &self,
        context: &Context,
        client: &Client,
        actions: Vec<(usize, Action)>,
    ) -> Result<Committed, (Option<usize>, anyhow::Error)> {
        let mut transaction = client.transaction();
        let mut is_input_used = is_standard_input(Path::new(self.file()));
        let mut has_uploads = false;
        for (index, (_, action)) in actions.into_iter().enumerate() {
            match action {
                Action::Require(path, expected) => transaction.require(&path, expected),
                Action::Step(step) => transaction.step(step),
                Action::Put(local, to) => {
                    has_uploads = true;
                    let opened = open(local, &mut is_input_used);
                    transaction.upload(to, opened.map_err(|error| (Some(index), error))?)
                }
            };
        }
        let progress = Arc::new(Progress::default());
        transaction.progress(progress.clone());
        let _display = ProgressDisplay::start(progress, has_uploads && !context.json, "txn");
        let done = if self.dry_run {
            transaction.dry_run().await
        } else {
            Box::pin(transaction.commit()).await
        };
        done.map_err(|TransactionError { index, error, .. }| (index, error.into()))
    }
}

/// Opens a pipe or a device as a stream. The library opens, or refuses, everything else.
fn open(local: PathBuf, is_input_used: &mut bool) -> Result<Upload> {
    let mode = new_mode(0o666).keeping_access();
    if is_standard_input(&local) {
        if std::mem::replace(is_input_used, true) {
            let text = "standard input can be read only once, for the script or for one file";
            return Err(UsageError::new(text).into());
        }
        return Ok(Upload::Reader(Box::new(named_input(local)), mode));
    }
    match std::fs::metadata(&local) {
        Ok(meta) if !meta.is_file() && !meta.is_dir() => {
            Ok(Upload::Reader(Box::new(named_input(local)), mode))
        }
        _ => Ok(Upload::File(local)),
    }
}

/// Prints a failure, and returns the error that selects the exit code.
fn report(context: &Context, Failure { line, error }: Failure) -> anyhow::Error {
    let code = error
        .downcast_ref::<quarry_common::Error>()
        .map(|error| error.code);
    let cause = crate::error::text(&error);
    let in_doubt = "all changes were applied or none: check one of them";
    let (exit_code, label, effect) = match code {
        Some(Code::Changed) => (
            PRECONDITION_FAILED,
            "precondition failed: ",
            "nothing was changed",
        ),
        Some(Code::UnknownOutcome) => (UNKNOWN_OUTCOME, "", in_doubt),
        _ if error.is::<Interrupted>() => (130, "", in_doubt),
        _ if error.is::<UsageError>() => (2, "", "nothing was changed"),
        _ => (1, "", "nothing was changed"),
    };
    let place = line.map_or(String::new(), |line| format!("line {line}: "));
    report_one(
        context.command,
        &anyhow!("{place}{label}{cause} ({effect})"),
    );
    if context.json {
        let printed = context.print_json(&json!({
            "committed": (effect != in_doubt).then_some(false),
            "precondition_failed": exit_code == PRECONDITION_FAILED,
            "line": line,
            "error": cause,
        }));
        // The exit code must report the transaction, even if the output pipe is closed.
        printed.ok();
    }
    Exit(exit_code).into()
}
