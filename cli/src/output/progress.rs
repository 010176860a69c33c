//! The progress bar of a transfer (bytes, files, rate and time left) and its final summary. The bar
//! is drawn only on a terminal.

use crate::output::format::{counted, human};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use quarry_client::Progress;
use quarry_common::task;
use std::io::IsTerminal;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// The interval between redraws.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// Shows the progress of a transfer until it is dropped.
pub struct ProgressDisplay {
    bar: Option<ProgressBar>,
    task: Option<tokio::task::JoinHandle<()>>,
    started: Instant,
    progress: Arc<Progress>,
}

impl ProgressDisplay {
    /// Starts the display. It draws only if `wanted` is set and standard error is a terminal.
    /// `word` labels the bar.
    pub fn start(progress: Arc<Progress>, wanted: bool, word: &'static str) -> ProgressDisplay {
        let mut display = ProgressDisplay {
            bar: None,
            task: None,
            started: Instant::now(),
            progress: progress.clone(),
        };
        if wanted && std::io::stderr().is_terminal() {
            let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::hidden());
            bar.set_prefix(word);
            display.task = Some(task::spawn(draw(bar.clone(), progress)));
            display.bar = Some(bar);
        }
        display
    }

    /// Writes lines to standard error, above the bar.
    pub fn above(&self, write: impl FnOnce()) {
        match &self.bar {
            Some(bar) => bar.suspend(write),
            None => write(),
        }
    }

    /// One line for the end: `stored 12 files, 1.2G in 3.4 s (360M/s)`.
    pub fn summary(&self, done: &str) -> String {
        let seconds = self.started.elapsed().as_secs_f64();
        let bytes = self.progress.bytes.load(Relaxed);
        let files = self.progress.files.load(Relaxed);
        format!(
            "{done} {}, {} in {seconds:.1} s ({}/s)",
            counted(files, "file", "files"),
            human(bytes),
            human((bytes as f64 / seconds.max(1e-9)) as u64)
        )
    }

    /// The summary as JSON.
    pub fn json(&self, failed: usize, skipped: usize) -> serde_json::Value {
        serde_json::json!({
            "bytes": self.progress.bytes.load(Relaxed),
            "files": self.progress.files.load(Relaxed),
            "directories": self.progress.directories.load(Relaxed),
            "failed": failed,
            "skipped": skipped,
            "seconds": self.started.elapsed().as_secs_f64(),
        })
    }

    /// Removes the bar so that other lines can be written.
    pub fn clear(&self) {
        if let Some(task) = &self.task {
            task.abort();
        }
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

impl Drop for ProgressDisplay {
    fn drop(&mut self) {
        self.clear();
    }
}

async fn draw(bar: ProgressBar, progress: Arc<Progress>) {
    let whole = "{prefix} [{bar:24}] {bytes}/{total_bytes} {msg} {bytes_per_sec} {eta} left";
    let open = "{prefix} {spinner} {bytes} {msg} {bytes_per_sec} {elapsed}";
    let style = |template: &str| {
        ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
    };
    bar.set_style(style(open));
    let mut is_whole = false;
    // Wait for progress first: the bar would overwrite a password prompt.
    let counts = [
        &progress.files_total,
        &progress.directories,
        &progress.bytes,
    ];
    while counts.iter().all(|count| count.load(Relaxed) == 0) {
        tokio::time::sleep(REDRAW_INTERVAL).await;
    }
    bar.set_draw_target(ProgressDrawTarget::stderr());
    loop {
        let total = progress.bytes_total.load(Relaxed);
        let known = progress.walk_done.load(Relaxed) && total > 0;
        if known {
            bar.set_length(total);
        }
        if known != is_whole {
            bar.set_style(style(if known { whole } else { open }));
            is_whole = known;
        }
        bar.set_position(progress.bytes.load(Relaxed));
        let files = progress.files.load(Relaxed);
        let files_total = progress.files_total.load(Relaxed);
        bar.set_message(format!("{files}/{} files", files_total.max(files)));
        bar.tick();
        tokio::time::sleep(REDRAW_INTERVAL).await;
    }
}
