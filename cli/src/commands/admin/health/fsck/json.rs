//! The JSON output of `quarry fsck`: one object, written while the check runs.

use crate::parse::path::json_object;
use quarry_client::{
    AffectedFile, BadReplica, CountProblem, FsckEvent, FsckOptions, FsckReport, ProblemKind,
};
use quarry_common::wire::meta::fsck::Subject;
use serde_json::{Map, Value, json};
use std::fs::{self, File};
use std::io::{self, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;

/// The limit on the bytes of the `files` array that wait in memory.
const BUFFER_LEN_MAX: usize = if cfg!(test) { 64 } else { 4 << 20 };

/// The object that is being written. Problems and files arrive interleaved, so the files are held back until the end.
#[derive(Default)]
pub struct Document {
    problems: u64,
    files: u64,
    /// The beginning of a long `files` array, and its end.
    spilled: Option<File>,
    buffer: Vec<u8>,
}

impl Document {
    /// Adds a problem or a file.
    pub fn add(&mut self, out: &mut impl Write, event: FsckEvent<'_>) -> io::Result<()> {
        match event {
            FsckEvent::Replica(problem) => self.add_problem(out, &replica(problem)),
            FsckEvent::Count(problem) => self.add_problem(out, &count(problem)),
            FsckEvent::File(found) => self.add_file(&file(found)),
            _ => Ok(()),
        }
    }

    fn add_problem(&mut self, out: &mut impl Write, problem: &Value) -> io::Result<()> {
        self.problems += 1;
        match self.problems {
            1 => write!(out, "{{\"problems\":[\n{problem}"),
            _ => write!(out, ",\n{problem}"),
        }
    }

    fn add_file(&mut self, file: &Value) -> io::Result<()> {
        let separator = if self.files == 0 { "" } else { "," };
        self.files += 1;
        write!(self.buffer, "{separator}\n{file}")?;
        if self.buffer.len() > BUFFER_LEN_MAX {
            let spilled = match &mut self.spilled {
                Some(spilled) => spilled,
                none => none.insert(temporary_file()?),
            };
            spilled.write_all(&self.buffer)?;
            self.buffer.clear();
        }
        Ok(())
    }

    /// Ends the object with the keys of `totals`, which must be an object that has some.
    pub fn finish(&mut self, out: &mut impl Write, totals: Value) -> io::Result<()> {
        match self.problems {
            0 => write!(out, "{{\"problems\":[],\"files\":[")?,
            _ => write!(out, "\n],\"files\":[")?,
        }
        if let Some(spilled) = &mut self.spilled {
            spilled.rewind()?;
            io::copy(spilled, out)?;
        }
        out.write_all(&self.buffer)?;
        let newline = if self.files == 0 { "" } else { "\n" };
        writeln!(out, "{newline}],{}", &totals.to_string()[1..])
    }

    /// Ends the object after an error, if it has anything to report.
    pub fn abort(&mut self, out: &mut impl Write, error: &anyhow::Error) -> io::Result<()> {
        if self.problems + self.files == 0 {
            return Ok(());
        }
        let error = crate::error::text(error);
        self.finish(out, json!({ "clean": false, "error": error }))
    }
}

/// A private file without a name.
fn temporary_file() -> io::Result<File> {
    let name = format!("quarry-fsck-{:016x}", rand::random::<u64>());
    let path = std::env::temp_dir().join(name);
    let mut options = File::options();
    options.read(true).write(true).create_new(true).mode(0o600);
    let file = options.open(&path)?;
    fs::remove_file(path)?;
    Ok(file)
}

fn replica(replica: &BadReplica) -> Value {
    json!({
        "kind": replica.kind.name(),
        "pool": replica.pool,
        "chunk": replica.chunk.to_string(),
        "fragment": replica.fragment,
        "disk": replica.disk,
        "len": replica.len,
        "found_len": replica.found_len,
        "repaired": replica.repaired,
        "repair_error": replica.repair_error.as_ref().map(ToString::to_string),
    })
}

fn count(problem: &CountProblem) -> Value {
    let wrong = &problem.wrong;
    // The usage of sparse files can exceed 64 bits.
    let number = |value: i128| match i64::try_from(value) {
        Ok(value) => Value::from(value),
        Err(_) => Value::from(value.to_string()),
    };
    let mut fields = json!({
        "kind": ProblemKind::WrongCount.name(),
        "count": wrong.count.name(),
        "recorded": number(wrong.recorded),
        "counted": number(wrong.counted),
        "repairable": wrong.repairable,
        "repaired": problem.repaired,
    });
    match wrong.subject {
        Subject::Cluster => {}
        Subject::Inode(inode) => fields["inode"] = inode.to_string().into(),
        Subject::Chunk(pool, chunk) => {
            fields["pool"] = pool.0.into();
            fields["chunk"] = chunk.to_string().into();
        }
    }
    with_path(&wrong.path, fields)
}

fn file(found: &AffectedFile) -> Value {
    let fields = json!({
        "inode": found.file.inode.to_string(),
        "kept": found.file.kept.name(),
        "state": found.state.name(),
        "cause": found.cause.name(),
        "pool": found.file.chunk.0,
        "chunk": found.file.chunk.1.to_string(),
        "bytes": found.file.bytes,
    });
    with_path(&found.file.path, fields)
}

fn with_path(path: &[u8], fields: Value) -> Value {
    if path.is_empty() { fields } else { json_object(&[("path", path)], fields) }
}

/// The keys that follow the two arrays.
pub fn totals(options: &FsckOptions, report: &FsckReport) -> Value {
    let unchecked = report.unchecked.iter().map(|(disk, unchecked)| {
        json!({ "disk": disk, "replicas": unchecked.replicas, "error": unchecked.error.to_string() })
    });
    let states = report.files.iter();
    let states = states.map(|(state, count)| (state.name().to_owned(), Value::from(*count)));
    json!({
        "clean": report.is_clean(),
        "deep": options.deep,
        "counts_checked": !options.skip_counts,
        "chunks": report.chunks,
        "bytes": report.bytes,
        "found": report.problems,
        "repaired": report.repaired,
        "file_states": states.collect::<Map<String, Value>>(),
        "unchecked_disks": unchecked.collect::<Vec<Value>>(),
        "unsettled_chunks": report.unsettled_chunks,
        "more_wrong_counts": report.more_wrong_counts,
        "count_repair_error": report.count_repair_error.as_ref().map(ToString::to_string),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interleaved_problems_and_files_become_one_object() {
        for (problems, files) in [(0, 0), (1, 0), (0, 1), (40, 100)] {
            let (mut document, mut out) = (Document::default(), Vec::new());
            for index in 0..100 {
                if index < problems {
                    document.add_problem(&mut out, &json!(index)).unwrap();
                }
                if index < files {
                    document.add_file(&json!(index)).unwrap();
                }
            }
            assert_eq!(document.spilled.is_some(), files == 100);
            document.finish(&mut out, json!({ "clean": true })).unwrap();
            let numbers = |count: i32| (0..count).collect::<Vec<i32>>();
            assert_eq!(
                serde_json::from_slice::<Value>(&out).unwrap(),
                json!({ "problems": numbers(problems), "files": numbers(files), "clean": true })
            );
        }
    }
}
