//! Tests of the writer. They run its rounds directly, and simulate a crash by dropping it.

use super::queue::QUEUE_LEN_MAX;
use super::*;
use quarry_common::ids::Version;
use quarry_metaserver_state::engine::audit::{Position, Records, Sink};
use serde_json::{Value, json};
use std::fs;
use std::io::Write;
use std::path::PathBuf;

const CLUSTER: ClusterId = ClusterId([1; 16]);

const KEEP_ALL: Retention = Retention {
    file_len: 0,
    files: 0,
};

fn at(version: u64) -> Position {
    Position {
        incarnation: 0,
        version: Version(version),
    }
}

/// Applies an entry with one command of `steps` records, as the state machine does.
fn apply(queue: &Queue, after: Position, through: Position, steps: u32) {
    let wanted = (0..steps).filter(|step| Some((through, *step)) > queue.resume_after());
    let line = |step| {
        let version = through.version;
        format!("{{\"time\":\"t\",\"version\":{version},\"step\":{step}}}\n")
    };
    let lines: Vec<String> = wanted.map(line).collect();
    queue.push(Records {
        after,
        through,
        lines: lines.concat().as_bytes(),
        count: lines.len() as u64,
        dropped: 0,
    });
}

fn apply_all(writer: &Writer, versions: std::ops::RangeInclusive<u64>) {
    for version in versions {
        apply(&writer.queue(), at(version - 1), at(version), 1);
    }
}

struct Log {
    dir: tempfile::TempDir,
    path: PathBuf,
}

impl Log {
    fn new() -> Log {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        Log { dir, path }
    }

    fn open(&self) -> Writer {
        Writer::open(&self.path, KEEP_ALL, CLUSTER).unwrap()
    }

    /// A file's records as `VERSION.STEP`, and its notices with their range.
    fn read(&self, name: &str) -> String {
        let text = fs::read_to_string(self.dir.path().join(name)).unwrap();
        let show = |line: &str| {
            let line: Value = serde_json::from_str(line).unwrap();
            match line["op"].as_str() {
                None => format!("{}.{}", line["version"], line["step"]),
                Some("gap") => format!("gap({},{}]", line["after"], line["through"]),
                Some(op) => format!("{op}({})", line["after"]),
            }
        };
        text.lines().map(show).collect::<Vec<_>>().join(" ")
    }

    fn current(&self) -> String {
        self.read("audit.log")
    }
}

#[test]
fn a_replay_after_a_crash_completes_the_log_and_repeats_nothing() {
    let log = Log::new();
    let mut writer = log.open();
    apply_all(&writer, 1..=2);
    writer.round(true);
    apply_all(&writer, 3..=3);
    apply(&writer.queue(), at(3), at(4), 3);
    writer.round(false);
    apply_all(&writer, 5..=5);
    drop(writer);
    // The crash has cut the last line short.
    let file = fs::File::options().write(true).open(&log.path).unwrap();
    file.set_len(file.metadata().unwrap().len() - 5).unwrap();

    let mut writer = log.open();
    assert_eq!(log.current(), "start(0) 1.0 2.0 3.0 4.0 4.1");
    apply_all(&writer, 1..=3);
    apply(&writer.queue(), at(3), at(4), 3);
    apply_all(&writer, 5..=5);
    writer.round(true);
    assert_eq!(log.current(), "start(0) 1.0 2.0 3.0 4.0 4.1 4.2 5.0");
}

#[test]
fn changes_that_are_not_replayed_leave_a_gap() {
    let log = Log::new();
    let mut writer = log.open();
    apply_all(&writer, 1..=1);
    // Commands without records are no gap.
    apply(&writer.queue(), at(1), at(2), 0);
    writer.round(true);
    drop(writer);
    let mut writer = log.open();
    apply_all(&writer, 3..=3);
    apply_all(&writer, 9..=9);
    writer.round(true);
    assert_eq!(log.current(), "start(0) 1.0 3.0 gap(3,8] 9.0");
    let stats = writer.queue().stats();
    assert_eq!((stats.written, stats.gaps, stats.lost), (2, 1, 0));
}

#[test]
fn lower_versions_of_a_restored_or_new_cluster_are_recorded() {
    let log = Log::new();
    let mut writer = log.open();
    apply_all(&writer, 9..=9);
    let restored = |version| Position {
        incarnation: 1,
        ..at(version)
    };
    apply(&writer.queue(), at(4), restored(5), 0);
    apply(&writer.queue(), restored(5), restored(6), 1);
    writer.round(true);
    drop(writer);
    let mut writer = Writer::open(&log.path, KEEP_ALL, ClusterId([2; 16])).unwrap();
    apply_all(&writer, 1..=1);
    writer.round(true);
    assert_eq!(log.current(), "start(8) 9.0 restore(4) 6.0 start(0) 1.0");
}

#[test]
fn a_stalled_writer_bounds_the_queue_and_then_says_what_was_lost() {
    let queue = Queue::new(Some(at(0)), None);
    let filler = vec![b'x'; QUEUE_LEN_MAX];
    queue.push(Records {
        after: at(0),
        through: at(1),
        lines: &filler,
        count: 1,
        dropped: 0,
    });
    (2..=4).for_each(|version| apply(&queue, at(version - 1), at(version), 2));
    let stats = queue.stats();
    assert_eq!(
        (stats.lost, stats.gaps, stats.queued_bytes),
        (6, 1, QUEUE_LEN_MAX as u64)
    );
    let mut batch = queue::Batch::default();
    queue.take(&mut batch);
    let mut gap: Value = serde_json::from_slice(&batch.lines[QUEUE_LEN_MAX..]).unwrap();
    assert_eq!(gap["time"].take().as_str().unwrap().len(), 27);
    let expected = json!({
        "time": null, "op": "gap", "after": 1, "through": 4, "lost": 6, "reason": "overflow"
    });
    assert_eq!((gap, batch.through), (expected, Some(at(4))));
    apply(&queue, at(4), at(5), 1);
    assert_eq!(queue.stats().lost, 6);
}

#[test]
fn rotation_keeps_the_newest_logs_and_deletes_nothing_else() {
    let log = Log::new();
    let others = [
        ("audit.log.000001", "notes"),
        ("audit.log.000002.gz", "{\"time\":\""),
        ("audit.log.1", "{\"time\":\""),
    ];
    for (name, text) in others {
        fs::write(log.dir.path().join(name), text).unwrap();
    }
    let retention = Retention {
        file_len: 1,
        files: 2,
    };
    let mut writer = Writer::open(&log.path, retention, CLUSTER).unwrap();
    for version in 1..=4 {
        apply_all(&writer, version..=version);
        writer.round(false);
    }
    assert!(!log.dir.path().join("audit.log.000003").exists());
    let kept = ["audit.log.000004", "audit.log.000005", "audit.log"].map(|name| log.read(name));
    assert_eq!(kept, ["2.0", "3.0", "4.0"]);
    assert!(
        others
            .iter()
            .all(|(name, _)| log.dir.path().join(name).exists())
    );
    drop(writer);
    let mut writer = log.open();
    apply_all(&writer, 1..=5);
    writer.round(true);
    assert_eq!(log.current(), "4.0 5.0");
}

#[test]
fn a_log_that_was_moved_or_truncated_continues_under_its_name() {
    let log = Log::new();
    let mut writer = log.open();
    apply_all(&writer, 1..=1);
    writer.round(true);
    fs::rename(&log.path, log.dir.path().join("moved")).unwrap();
    apply_all(&writer, 2..=2);
    writer.round(true);
    assert_eq!([log.read("moved"), log.current()], ["start(0) 1.0", "2.0"]);
    fs::write(&log.path, "").unwrap();
    apply_all(&writer, 3..=3);
    writer.round(true);
    assert_eq!(log.current(), "3.0");
}

#[test]
fn records_after_a_hole_are_written_again() {
    let log = Log::new();
    let mut writer = log.open();
    apply_all(&writer, 1..=1);
    writer.round(true);
    drop(writer);
    let mut file = fs::File::options().append(true).open(&log.path).unwrap();
    file.write_all(b"\0\0\0}\n{\"time\":\"t\",\"version\":3,\"step\":0}\n")
        .unwrap();
    assert_eq!(log.open().queue().resume_after(), Some((at(1), u32::MAX)));
}

#[test]
fn closing_writes_what_is_queued_and_releases_the_log() {
    let log = Log::new();
    let open = AuditLog::open(&log.path, KEEP_ALL, CLUSTER).unwrap();
    let second = AuditLog::open(&log.path, KEEP_ALL, CLUSTER).err().unwrap();
    assert!(second.text.contains("another metaserver"), "{second}");
    apply(&open.queue(), at(0), at(1), 2);
    assert!(open.queue().close(Duration::from_secs(120)));
    assert_eq!(log.current(), "start(0) 1.0 1.1");
    assert_eq!(log.open().queue().resume_after(), Some((at(1), u32::MAX)));
}

#[test]
fn a_file_with_other_contents_is_refused_and_not_changed() {
    let log = Log::new();
    fs::write(&log.path, "listen = 1").unwrap();
    for path in [log.path.as_path(), log.dir.path()] {
        let error = AuditLog::open(path, KEEP_ALL, CLUSTER).err().unwrap();
        assert_eq!(error.code, Code::Configuration, "{error}");
    }
    assert_eq!(fs::read_to_string(&log.path).unwrap(), "listen = 1");
    assert_eq!(fs::read_dir(log.dir.path()).unwrap().count(), 1);
}
