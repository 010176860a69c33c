//! Reports a put, get or cp to the user: a progress bar, each failure as it happens, and a final
//! summary.

use crate::context::Context;
use crate::error::{Interrupted, Reported, report_one};
use crate::output::progress::ProgressDisplay;
use crate::parse::path::escaped;
use anyhow::Result;
use quarry_client::{Progress, Transfer, TransferEvent, TreeOptions};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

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

impl Events {
    fn fail(&self, error: &anyhow::Error) {
        self.failed.fetch_add(1, Ordering::Relaxed);
        self.display.above(|| report_one(self.command, error));
    }

    fn warn(&self, text: &str) {
        let command = self.command;
        self.display
            .above(|| eprintln!("quarry: {command}: {text}"));
    }

    fn handle(&self, event: TransferEvent<'_>) {
        let escape = |path: &Path| escaped(path.as_os_str().as_bytes());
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
        let progress = Arc::new(Progress::default());
        let events = Arc::new(Events {
            command: context.command,
            display: ProgressDisplay::start(progress.clone(), !context.json, context.command),
            failed: AtomicUsize::new(0),
            skipped: AtomicUsize::new(0),
        });
        let listener = events.clone();
        let transfer =
            Transfer::new(options, progress).with_listener(move |event| listener.handle(event));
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
}

/// Finishes a command that may have started a transfer. The summary is always printed with
/// `--json`. Otherwise it is printed after an interruption, after a partial transfer, or on a
/// terminal. `verb` describes the transfer, as in "stored".
///
/// # Errors
/// Returns the error in `done`, or [`Reported`] if any file failed.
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
    let is_partial = failed + skipped > 0 && several;
    let interrupted = done.as_ref().is_err_and(|error| error.is::<Interrupted>());
    if context.json {
        context.print_json(&events.display.json(failed, skipped))?;
    } else if interrupted || is_partial || (context.terminal && failed == 0) {
        let mut line = events.display.summary(verb);
        if failed > 0 {
            line.push_str(&format!(", {failed} failed"));
        }
        if skipped > 0 {
            line.push_str(&format!(", {skipped} skipped"));
        }
        if interrupted {
            line.push_str("; no partial files are visible");
        }
        eprintln!("{line}");
    }
    done?;
    match failed {
        0 => Ok(()),
        _ => Err(Reported.into()),
    }
}
