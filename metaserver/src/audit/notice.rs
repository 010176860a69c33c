//! The lines that describe the audit log itself. Unlike records, they have no `version` and no `path`.

use quarry_common::ids::Version;
use quarry_common::time::Nanos;

/// Why records are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    /// The records did not fit into the queue.
    Overflow,
    /// This server's state has advanced without the records: by a Raft snapshot, while the log was off, or just before a
    /// crash.
    NotRecorded,
    /// The records were written, but may not have reached the disk.
    SyncFailed,
}

/// Changes with versions above `after` and up to `through` may be missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Gap {
    pub after: Version,
    pub through: Version,
    /// The number of missing records, if it is known.
    pub lost: Option<u64>,
    pub reason: Reason,
}

/// A line about the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Notice {
    /// The log begins with the changes after this version.
    Start(Version),
    /// The metadata was restored from an older copy, and the log continues after this version.
    Restore(Version),
    Gap(Gap),
}

impl Notice {
    /// Appends the line.
    pub(super) fn append(self, out: &mut Vec<u8>, now: Nanos) {
        let fields = match self {
            Notice::Start(after) => format!(r#""op":"start","after":{after}"#),
            Notice::Restore(after) => format!(r#""op":"restore","after":{after}"#),
            Notice::Gap(gap) => {
                let reason = match gap.reason {
                    Reason::Overflow => "overflow",
                    Reason::NotRecorded => "not_recorded",
                    Reason::SyncFailed => "sync_failed",
                };
                let lost = gap.lost.map_or("null".to_owned(), |lost| lost.to_string());
                format!(
                    r#""op":"gap","after":{},"through":{},"lost":{lost},"reason":"{reason}""#,
                    gap.after, gap.through
                )
            }
        };
        let time = now.timestamp();
        out.extend(format!("{{\"time\":\"{time:.6}\",{fields}}}\n").bytes());
    }
}

impl Gap {
    /// Reports the gap in the server's own log.
    pub(super) fn warn(self) {
        let why = match self.reason {
            Reason::Overflow => "it could not take them in time",
            Reason::NotRecorded => "this metaserver has caught up or restarted without them",
            Reason::SyncFailed => "syncing it failed",
        };
        tracing::warn!(
            lost = self.lost,
            "the audit log may lack changes after version {} up to {}, because {why}: see the audit logs of the other metaservers",
            self.after,
            self.through,
        );
    }
}
