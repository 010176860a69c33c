//! Reads the end of a server log for use in error messages.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;

/// Maximum number of log lines to quote.
const LOG_LINES: usize = 12;

/// Maximum number of log bytes to read.
const LOG_TAIL_LEN: u64 = 64 << 10;

/// Returns the last lines written after offset `from`, where the output of earlier runs ends.
pub fn log_tail(path: &Path, from: u64) -> String {
    let from = from.max(log_len(path).saturating_sub(LOG_TAIL_LEN));
    let mut log = Vec::new();
    let read = File::open(path).and_then(|mut file| {
        file.seek(SeekFrom::Start(from))?;
        file.read_to_end(&mut log)
    });
    if let Err(error) = read {
        return format!("(cannot read the log: {error})");
    }
    let log = String::from_utf8_lossy(&log);
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
}

/// The length of a log, in bytes.
pub fn log_len(path: &Path) -> u64 {
    std::fs::metadata(path).map_or(0, |log| log.len())
}
