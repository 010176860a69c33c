//! The current file of the audit log. It grows by whole lines.

use quarry_common::durable;
use quarry_common::ids::Version;
use serde::Deserialize;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

/// How every line starts.
const LINE_START: &[u8] = b"{\"time\":\"";

/// No line is this long: two paths and a link target of 4 KiB each, escaped and in base64.
const LINE_LEN_MAX: u64 = 256 << 10;

/// The key of a record. A notice has neither field.
#[derive(Deserialize)]
struct Line {
    version: Option<Version>,
    step: Option<u32>,
}

/// A log file that is open for appending.
pub(super) struct LogFile {
    file: File,
}

/// Whether a file is empty or starts like an audit log.
fn is_audit_log(file: &File) -> io::Result<bool> {
    let mut start = [0; LINE_START.len()];
    let len = file.read_at(&mut start, 0)?;
    Ok(LINE_START.starts_with(&start[..len]))
}

impl LogFile {
    /// Opens or creates the file, and removes a line that a crash has cut short. The caller has checked an existing file.
    pub(super) fn open(path: &Path) -> io::Result<LogFile> {
        let mut options = File::options();
        options.read(true).append(true).create(true).mode(0o640);
        let file = options.open(path)?;
        durable::sync_directory(path.parent().unwrap_or(path))?;
        let log = LogFile { file };
        if log.cut_partial_line().is_err() {
            // An append-only file cannot be truncated.
            (&log.file).write_all(b"\n")?;
        }
        Ok(log)
    }

    /// Refuses a file that holds something else, without changing or creating anything.
    pub(super) fn check(path: &Path) -> io::Result<()> {
        match fs::metadata(path) {
            Ok(found) if !found.is_file() => Err(io::Error::other("it is not a regular file")),
            Ok(_) if !is_audit_log(&File::open(path)?)? => {
                Err(io::Error::other("it exists and is not an audit log"))
            }
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    pub(super) fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    /// Whether `path` still leads to this file.
    pub(super) fn is_at(&self, path: &Path) -> io::Result<bool> {
        let own = self.file.metadata()?;
        match fs::metadata(path) {
            Ok(found) => Ok((found.dev(), found.ino()) == (own.dev(), own.ino())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The last of the intact records that follow `offset`. The search ends at the first damaged line.
    pub(super) fn last_record(&self, offset: u64) -> io::Result<Option<(Version, u32)>> {
        let mut reader = BufReader::new(&self.file);
        // A shorter file has replaced the one that the offset belongs to.
        let offset = if offset <= self.size()? { offset } else { 0 };
        reader.seek(SeekFrom::Start(offset))?;
        let mut last = None;
        let mut bytes = Vec::new();
        loop {
            bytes.clear();
            (&mut reader)
                .take(LINE_LEN_MAX)
                .read_until(b'\n', &mut bytes)?;
            let Ok(line) = serde_json::from_slice::<Line>(&bytes) else {
                return Ok(last);
            };
            last = line.version.zip(line.step).or(last);
        }
    }

    /// Appends as many lines as the disk takes, and removes those from `lines`.
    pub(super) fn append(&self, lines: &mut Vec<u8>) -> io::Result<()> {
        let mut done = 0;
        let result = loop {
            if done == lines.len() {
                break Ok(());
            }
            match (&self.file).write(&lines[done..]) {
                Ok(0) => break Err(ErrorKind::WriteZero.into()),
                Ok(len) => done += len,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => break Err(error),
            }
        };
        if result.is_err() {
            let whole = whole_lines(&lines[..done]);
            // If the part cannot be removed, the next call completes it.
            if whole > 0 || lines.starts_with(LINE_START) {
                done = self.cut_partial_line().map_or(done, |()| whole);
            }
        }
        lines.drain(..done);
        result
    }

    fn cut_partial_line(&self) -> io::Result<()> {
        let len = self.size()?;
        let start = len.saturating_sub(LINE_LEN_MAX);
        let mut tail = vec![0; (len - start) as usize];
        self.file.read_exact_at(&mut tail, start)?;
        match whole_lines(&tail) {
            whole if whole == tail.len() => Ok(()),
            0 if start > 0 => Err(io::Error::other("the file ends with damage")),
            whole => self.file.set_len(start + whole as u64),
        }
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

/// The length of the lines that are complete.
fn whole_lines(bytes: &[u8]) -> usize {
    let last = bytes.iter().rposition(|byte| *byte == b'\n');
    last.map_or(0, |at| at + 1)
}
