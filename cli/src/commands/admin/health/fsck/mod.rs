//! `quarry fsck`: checks the metadata against the disks.

mod json;
mod text;

use crate::context::Context;
use crate::error::Reported;
use crate::output::format::{counted, human};
use crate::parse::path::RemotePath;
use anyhow::Result;
use indicatif::ProgressBar;
use json::Document;
use quarry_client::{Client, FsckEvent, FsckOptions, FsckReport};
use std::ffi::OsString;
use std::io::Write;
use std::time::Duration;

/// The interval between redraws of the progress line.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// Check the metadata against the disks
///
/// Finds missing, short, corrupt and misplaced replicas and wrong counts, and names the
/// affected files. The cluster keeps serving meanwhile. Nothing is repaired without
/// --repair, and no file is ever deleted. Needs an admin's client file.
///
/// Exits with 0 only if every disk answered and no problem remains.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Fsck {
    /// Read every byte of every replica
    #[arg(long)]
    deep: bool,
    /// Replace bad replicas from good ones, and correct counts where that cannot lose data
    #[arg(long)]
    repair: bool,
    /// Do not check the counts, which reads all metadata even with a PATH
    #[arg(long)]
    no_counts: bool,
    /// File or directory in the cluster [default: everything, including snapshots and removed files]
    path: Option<OsString>,
}

impl Fsck {
    /// Runs the command.
    ///
    /// # Errors
    /// A problem remains, or the check is incomplete.
    pub async fn run(self, context: &Context) -> Result<()> {
        let path = self.path.as_ref().map(RemotePath::parse).transpose()?;
        let mut options = FsckOptions::default();
        options.path = path.map(|path| path.bytes().to_vec());
        options.deep = self.deep;
        options.repair = self.repair;
        options.skip_counts = self.no_counts;
        let mut output = Output::new(context);
        let checked = context.with_transfer_client(async |client: &Client| {
            let handle = |event: FsckEvent<'_>| output.handle(client, event);
            Ok(Box::pin(client.fsck(&options, handle)).await?)
        });
        let checked = Box::pin(checked).await;
        output.finish(&options, checked)
    }
}

/// Prints the results as they arrive. A write error, even a closed pipe, must not turn a problem into a success.
struct Output<'a> {
    context: &'a Context,
    document: Document,
    /// Drawn only if standard error is a terminal.
    progress: ProgressBar,
    failure: Option<std::io::Error>,
}

impl<'a> Output<'a> {
    fn new(context: &'a Context) -> Output<'a> {
        let progress = ProgressBar::new_spinner().with_message("checking");
        progress.enable_steady_tick(REDRAW_INTERVAL);
        Output {
            context,
            document: Document::default(),
            progress,
            failure: None,
        }
    }

    fn handle(&mut self, client: &Client, event: FsckEvent<'_>) {
        if let FsckEvent::Progress(report) = event {
            let chunks = counted(report.chunks, "chunk", "chunks");
            let bytes = human(report.bytes);
            self.progress
                .set_message(format!("checked {chunks} ({bytes})"));
        } else if self.failure.is_none() {
            let written = self.progress.suspend(|| {
                let out = &mut std::io::stdout().lock();
                if self.context.json {
                    self.document.add(out, event)
                } else {
                    out.write_all(&text::line(self.context, &client.map(), event))
                }
            });
            self.failure = written.err();
        }
    }

    fn finish(mut self, options: &FsckOptions, checked: Result<FsckReport>) -> Result<()> {
        self.progress.finish_and_clear();
        let out = &mut std::io::stdout().lock();
        let written = match (&checked, self.context.json) {
            (Ok(report), true) => self.document.finish(out, json::totals(options, report)),
            (Ok(report), false) => out.write_all(text::summary(options, report).as_bytes()),
            (Err(error), true) => self.document.abort(out, error),
            (Err(_), false) => Ok(()),
        };
        let failure = self.failure.or(written.and_then(|()| out.flush()).err());
        match (checked?.is_clean(), failure) {
            (true, None) => Ok(()),
            (false, None) => Err(Reported.into()),
            (false, Some(error)) if error.kind() == std::io::ErrorKind::BrokenPipe => {
                Err(Reported.into())
            }
            (_, Some(error)) => Err(anyhow::Error::from(error).context("cannot write the report")),
        }
    }
}
