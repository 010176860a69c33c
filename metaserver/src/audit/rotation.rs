//! Names the rotated files of the audit log, and deletes the oldest ones.
//!
//! They are `audit.log.000001`, `audit.log.000002` and so on. A file keeps its name, and the newest has the highest number.

use super::file::LogFile;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The least number of digits. It keeps these names apart from those of logrotate.
const DIGITS: usize = 6;

fn numbered(log: &Path, number: u64) -> PathBuf {
    let mut name = log.as_os_str().to_owned();
    name.push(format!(".{number:0DIGITS$}"));
    name.into()
}

/// The numbers of the rotated files, ascending. `suffixes` includes those that were compressed afterwards.
fn numbers(log: &Path, suffixes: bool) -> io::Result<Vec<u64>> {
    let prefix = [log.file_name().unwrap_or_default().as_bytes(), b"."].concat();
    let mut numbers = Vec::new();
    for entry in fs::read_dir(log.parent().unwrap_or(log))? {
        let name = entry?.file_name();
        let Some(rest) = name.as_bytes().strip_prefix(prefix.as_slice()) else {
            continue;
        };
        let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        if digits >= DIGITS && (suffixes || digits == rest.len()) {
            numbers.extend(String::from_utf8_lossy(&rest[..digits]).parse::<u64>().ok());
        }
    }
    numbers.sort_unstable();
    numbers.dedup();
    Ok(numbers)
}

/// Gives the current file the next number.
pub(super) fn rotate(log: &Path) -> io::Result<()> {
    let last = numbers(log, true)?.pop().unwrap_or(0);
    let next = last.checked_add(1);
    let next = next.ok_or_else(|| io::Error::other("a rotated file has the highest number"))?;
    fs::rename(log, numbered(log, next))
}

/// Deletes all but the newest `keep` rotated files. A file must have both the name and the contents of a log.
pub(super) fn prune(log: &Path, keep: usize) -> io::Result<()> {
    let all = numbers(log, false)?.into_iter();
    let logs = all.map(|number| numbered(log, number));
    let logs: Vec<PathBuf> = logs.filter(|path| LogFile::check(path).is_ok()).collect();
    for old in &logs[..logs.len().saturating_sub(keep)] {
        fs::remove_file(old)?;
        tracing::info!(
            "deleted the audit log {}, because audit_log_keep is {keep}",
            old.display()
        );
    }
    Ok(())
}
