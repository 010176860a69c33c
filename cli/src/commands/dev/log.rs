//! Reads the end of a server log for use in error messages.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;

/// What a failed detached process wrote last, in lines.
const LOG_LINES: usize = 12;

/// And at most so many bytes.
const LOG_TAIL_LEN: u64 = 64 << 10;

/// The last lines of a log, of what was written behind `from`: earlier starts end there.
pub fn log_tail(path: &Path, from: u64) -> String {
    let from = from.max(log_len(path).saturating_sub(LOG_TAIL_LEN));
    let mut log = Vec::new();
    let read = File::open(path).and_then(|mut file| {
        file.seek(SeekFrom::Start(from))?;
        file.read_to_end(&mut log)
    });
    if let Err(error) = read {
        return format!("it can not be read: {error}");
    }
    let log = String::from_utf8_lossy(&log);
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
}

/// The length of a log, in bytes.
pub fn log_len(path: &Path) -> u64 {
    std::fs::metadata(path).map_or(0, |log| log.len())
}
