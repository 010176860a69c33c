//! Reports a put, get or cp to the user: a progress bar, each failure as it happens, and a final
//! summary.

use crate::context::Context;
use crate::error::{Interrupted, Reported, report_one};
use crate::output::progress::ProgressDisplay;
use crate::parse::path::escaped;
use anyhow::{Result, anyhow};
use quarry_client::{CopyRules, Progress, Transfer, TransferEvent, TreeOptions};
use quarry_common::note;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::task::JoinSet;

/// The flags that `put` and `get` share.
#[derive(Debug, clap::Args)]
pub struct TransferFlags {
    /// Copy directories recursively
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Same as -r -p
    #[arg(short, long)]
    archive: bool,
    /// Like --owners, but what is not permitted is only a warning
    #[arg(short, long)]
    preserve: bool,
    /// Also preserve the owner, group, ACLs and file capabilities (put requires an admin, get requires root)
    #[arg(long)]
    owners: bool,
    /// Number of files to transfer concurrently; in a tree, up to 8 small files count as one
    #[arg(short, long, value_name = "N", default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=1024))]
    jobs: u16,
    /// Fail instead of overwriting an existing file
    #[arg(short, long)]
    no_clobber: bool,
    /// Overwrite existing files; this is the default, and -n takes precedence
    #[arg(short, long)]
    force: bool,
    /// Print each entry that is copied, and every warning
    #[arg(short, long)]
    verbose: bool,
}

impl TransferFlags {
    /// Whether directories are copied.
    pub fn is_recursive(&self) -> bool {
        self.recursive || self.archive
    }

    /// The number of concurrent files.
    pub fn jobs(&self) -> usize {
        usize::from(self.jobs)
    }

    /// Starts a transfer of this many operands.
    pub fn start(&self, context: &Context, operands: usize) -> TransferReporter {
        let preserve = self.preserve || self.archive;
        let options = TreeOptions {
            jobs: self.jobs(),
            owners: self.owners || preserve,
            replace: !self.no_clobber,
        };
        let extras = Extras {
            verbose: self.verbose,
            several_sources: operands > 1,
            refusals_as_warnings: preserve && !self.owners,
            ..Extras::default()
        };
        TransferReporter::start_with(context, options, extras)
    }
}

/// Optional behaviour of a transfer.
#[derive(Clone, Copy, Debug, Default)]
pub struct Extras {
    /// Print `'from' -> 'to'` for each entry: to standard output, or to standard error with `--json`.
    pub verbose: bool,
    /// See [`Transfer::with_several_sources`].
    pub several_sources: bool,
    /// See [`Transfer::with_refusals_as_warnings`].
    pub refusals_as_warnings: bool,
    /// See [`Transfer::with_copy_rules`].
    pub copy_rules: CopyRules,
    /// See [`Transfer::with_resumed`].
    pub is_resumed: bool,
    /// Bytes per second; 0 means no limit.
    pub rate_limit: u64,
}

/// A running transfer and its user-facing output.
pub struct TransferReporter {
    /// The state that all files of the transfer share.
    pub transfer: Arc<Transfer>,
    events: Arc<Events>,
}

/// Prints transfer events and counts them for the summary.
struct Events {
    command: &'static str,
    display: ProgressDisplay,
    failed: AtomicUsize,
    skipped: AtomicUsize,
}

fn escape(path: &Path) -> String {
    escaped(path.as_os_str().as_bytes())
}

impl Events {
    fn fail(&self, error: &anyhow::Error) {
        self.failed.fetch_add(1, Ordering::Relaxed);
        self.display.above(|| report_one(self.command, error));
    }

    fn warn(&self, text: &str) {
        let command = self.command;
        self.display.above(|| note!("quarry: {command}: {text}"));
    }

    fn list(&self, from: &Path, to: &Path, is_json: bool) {
        let line = format!("'{}' -> '{}'\n", escape(from), escape(to));
        // The transfer continues if the output is closed.
        self.display.above(|| {
            let _ = if is_json {
                std::io::stderr().write_all(line.as_bytes())
            } else {
                std::io::stdout().write_all(line.as_bytes())
            };
        });
    }

    fn handle(&self, event: TransferEvent<'_>) {
        match event {
            TransferEvent::Failed(path, error) => {
                self.fail(&anyhow::Error::new(error.clone()).context(escape(path)));
            }
            TransferEvent::Skipped(path, why) => {
                self.skipped.fetch_add(1, Ordering::Relaxed);
                self.warn(&format!("skipped {}: {why}", escape(path)));
            }
            TransferEvent::Warning(path, text) => self.warn(&format!("{}: {text}", escape(path))),
        }
    }
}

impl TransferReporter {
    /// Creates the transfer and starts the progress bar.
    pub fn start(context: &Context, options: TreeOptions) -> TransferReporter {
        TransferReporter::start_with(context, options, Extras::default())
    }

    /// Like [`TransferReporter::start`], with optional behaviour.
    pub fn start_with(context: &Context, options: TreeOptions, extras: Extras) -> TransferReporter {
        let progress = Arc::new(Progress::default());
        let events = Arc::new(Events {
            command: context.command,
            display: ProgressDisplay::start(progress.clone(), !context.json, context.command),
            failed: AtomicUsize::new(0),
            skipped: AtomicUsize::new(0),
        });
        let listener = events.clone();
        let mut transfer = Transfer::new(options, progress)
            .with_listener(move |event| listener.handle(event))
            .with_copy_rules(extras.copy_rules)
            .with_resumed(extras.is_resumed)
            .with_rate_limit(extras.rate_limit);
        if extras.verbose {
            let events = events.clone();
            let is_json = context.json;
            transfer = transfer.with_entry_listener(move |from, to| events.list(from, to, is_json));
        }
        if extras.several_sources {
            transfer = transfer.with_several_sources();
        }
        if extras.refusals_as_warnings {
            transfer = transfer.with_refusals_as_warnings();
        }
        TransferReporter {
            transfer: Arc::new(transfer),
            events,
        }
    }

    /// Reports a failure that is not tied to a source and destination.
    pub fn fail(&self, error: &anyhow::Error) {
        self.events.fail(error);
    }

    /// Reports the result of a file or tree if it is a failure.
    pub fn handle<T>(&self, from: &[u8], to: &[u8], done: quarry_common::Result<T>) {
        if let Err(error) = done {
            let names = format!("{} to {}", escaped(from), escaped(to));
            self.fail(&anyhow::Error::new(error).context(names));
        }
    }

    /// Whether to start the next file. If the transfer has given up, reports the reason.
    pub fn should_continue(&self) -> bool {
        match self.transfer.given_up() {
            None => true,
            Some(error) => {
                self.fail(&error.into());
                false
            }
        }
    }

    /// Runs transfers, up to `jobs` at a time, and reports their failures. Each yields its source, its destination and
    /// its result. Returns false if it gave up before starting all of them.
    pub async fn run_all<F>(&self, transfers: impl Iterator<Item = F>, jobs: usize) -> bool
    where
        F: Future<Output = (Vec<u8>, Vec<u8>, quarry_common::Result<()>)> + Send + 'static,
    {
        let mut waiting = transfers.peekable();
        let mut running = JoinSet::new();
        let mut should_continue = true;
        loop {
            while should_continue && running.len() < jobs && waiting.peek().is_some() {
                should_continue = self.should_continue();
                if should_continue && let Some(transfer) = waiting.next() {
                    running.spawn(transfer);
                }
            }
            match running.join_next().await {
                None => return should_continue,
                Some(Ok((from, to, done))) => self.handle(&from, &to, done),
                Some(Err(failed)) => self.fail(&anyhow!("a transfer task failed: {failed}")),
            }
        }
    }
}

/// Finishes a command that may have started a transfer. The summary is always printed with
/// `--json`. Otherwise it is printed after an interruption, after a partial transfer, or on a
/// terminal. `verb` describes the transfer, as in "stored".
///
/// # Errors
/// Returns the error in `done`, or [`Reported`] if any file failed or was skipped.
pub fn finish(
    context: &Context,
    reporter: Option<TransferReporter>,
    done: Result<()>,
    verb: &str,
) -> Result<()> {
    let Some(reporter) = reporter else {
        return done;
    };
    let events = &reporter.events;
    events.display.clear();
    let failed = events.failed.load(Ordering::Relaxed);
    let skipped = events.skipped.load(Ordering::Relaxed);
    let several = reporter
        .transfer
        .progress()
        .files_total
        .load(Ordering::Relaxed)
        > 1;
    let warnings = reporter.transfer.warnings();
    let is_partial = (failed + skipped > 0 || warnings > 1) && several;
    let interrupted = done.as_ref().is_err_and(|error| error.is::<Interrupted>());
    if context.json {
        let mut summary = events.display.json(failed, skipped);
        summary["warnings"] = warnings.into();
        context.print_json(&summary)?;
    } else if interrupted || is_partial || (context.terminal && failed == 0) {
        let mut line = events.display.summary(verb);
        if failed > 0 {
            line.push_str(&format!(", {failed} failed"));
        }
        if skipped > 0 {
            line.push_str(&format!(", {skipped} skipped"));
        }
        if warnings > 0 {
            line.push_str(&format!(", {warnings} with different metadata"));
        }
        if interrupted {
            line.push_str("; no partial files are visible");
        }
        note!("{line}");
    }
    done?;
    match failed + skipped {
        0 => Ok(()),
        _ => Err(Reported.into()),
    }
}
