//! Tells the servers that share a file system about each other's small work, so that bulk writes can yield to it.
//!
//! The servers are processes of different users, with no writable file in common. Each therefore publishes a span of
//! time as a read lock on the file system's top directory, whose offsets stand for the monotonic clock. A directory
//! cannot be locked for writing, so nobody ever waits, and the marks of a stopped process expire by themselves.
//!
//! The marks are hints. Where the locks fail, no small work is seen.

use crate::ids::ClusterId;
use crate::sync::lock;
use rustix::time::{ClockId, clock_gettime};
use std::fs::File;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

/// The time that one offset stands for, in microseconds.
const TICK_MICROS: u128 = 100;

/// The offsets of one kind of mark of one cluster: 55 years.
const LANE_LEN: i64 = 1 << 44;

/// The mark of an unfinished sync expires after this long.
const SYNC_MAX: Duration = Duration::from_secs(1);

/// One server's or disk's access to the marks of its cluster on a file system.
#[derive(Debug, Default)]
pub struct SmallWork {
    /// The directory for setting locks, and again for testing them, because a descriptor does not see its own.
    files: Option<(File, File)>,
    /// The first offsets of the two kinds of marks.
    served_lane: i64,
    sync_lane: i64,
    /// The number of unfinished syncs.
    syncs: Mutex<usize>,
}

/// A small sync, which is in progress until this is dropped.
pub struct SmallSync<'a>(&'a SmallWork);

impl Drop for SmallSync<'_> {
    fn drop(&mut self) {
        let mut syncs = lock(&self.0.syncs);
        *syncs -= 1;
        if *syncs == 0 {
            self.0.mark(self.0.sync_lane, Duration::ZERO);
        }
    }
}

impl SmallWork {
    /// Opens the marks of the file system that holds `dir`. Blocks.
    pub fn open(dir: &Path, cluster: ClusterId) -> SmallWork {
        let files = open_top(dir);
        if let Err(error) = &files {
            tracing::warn!(
                "bulk writes will not yield to small ones in {}: {error}",
                dir.display()
            );
        }
        let served_lane = i64::from(crc32fast::hash(&cluster.0) >> 15) * 2 * LANE_LEN;
        SmallWork {
            // The error is logged above.
            files: files.ok(),
            served_lane,
            sync_lane: served_lane + LANE_LEN,
            syncs: Mutex::new(0),
        }
    }

    /// The clock of the marks, which all processes of the machine share.
    pub fn now() -> Duration {
        let now = clock_gettime(ClockId::Monotonic);
        Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
    }

    /// Records that the device has just served a client's small request.
    pub fn note_served(&self) {
        self.mark(self.served_lane, Duration::ZERO);
    }

    /// Whether any server has called [`SmallWork::note_served`] in the last `span`.
    pub fn was_served_within(&self, span: Duration) -> bool {
        self.is_marked(self.served_lane, span)
    }

    /// Records that a small sync begins.
    pub fn begin_sync(&self) -> SmallSync<'_> {
        let mut syncs = lock(&self.syncs);
        *syncs += 1;
        self.mark(self.sync_lane, SYNC_MAX);
        SmallSync(self)
    }

    /// Whether any server had a small sync in progress in the last `span`.
    pub fn was_syncing_within(&self, span: Duration) -> bool {
        self.is_marked(self.sync_lane, span)
    }

    /// Replaces this handle's mark with one that lasts from now for `span`.
    fn mark(&self, lane: i64, span: Duration) {
        if let Some((file, _)) = &self.files {
            let now = SmallWork::now();
            let (all, new) = (lane..lane + LANE_LEN, offsets(lane, now, now + span));
            range_lock(file, libc::F_OFD_SETLK, libc::F_UNLCK, all);
            range_lock(file, libc::F_OFD_SETLK, libc::F_RDLCK, new);
        }
    }

    fn is_marked(&self, lane: i64, span: Duration) -> bool {
        let now = SmallWork::now();
        // A mark may be replaced by a later one before the test runs.
        let range = offsets(lane, now.saturating_sub(span), now + SYNC_MAX);
        self.files.as_ref().is_some_and(|(_, file)| {
            range_lock(file, libc::F_OFD_GETLK, libc::F_WRLCK, range) == Some(libc::F_RDLCK)
        })
    }
}

fn offsets(lane: i64, from: Duration, through: Duration) -> Range<i64> {
    let offset = |time: Duration| lane + (time.as_micros() / TICK_MICROS) as i64 % LANE_LEN;
    offset(from)..offset(through) + 1
}

/// Opens the highest readable directory above `dir` on the same file system, twice.
fn open_top(dir: &Path) -> std::io::Result<(File, File)> {
    let dir = dir.canonicalize()?;
    let device = dir.metadata()?.dev();
    let top = dir
        .ancestors()
        .take_while(|path| path.metadata().is_ok_and(|found| found.dev() == device))
        .filter(|path| File::open(path).is_ok())
        .last()
        .unwrap_or(&dir);
    Ok((File::open(top)?, File::open(top)?))
}

/// Sets or tests a lock, and returns the resulting lock type. `None` on failure.
fn range_lock(file: &File, command: i32, kind: i32, range: Range<i64>) -> Option<i32> {
    let mut request = libc::flock {
        l_type: kind as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: range.start,
        l_len: range.end - range.start,
        l_pid: 0,
    };
    // SAFETY: the descriptor is open, and both commands take a pointer to a `flock`, which outlives the call.
    let status = unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut request) };
    (status == 0).then_some(request.l_type.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    #[test]
    fn marks_reach_the_same_cluster_in_another_directory_and_expire() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let open = |at: usize, id| SmallWork::open(dirs[at].path(), ClusterId(id));
        let (own, foreign) = (*b"small work: ours", *b"small work: else");
        let (first, second, other) = (open(0, own), open(1, own), open(1, foreign));
        let stuck = first.begin_sync();
        assert!(second.was_syncing_within(HOUR) && !second.was_served_within(HOUR));
        first.note_served();
        assert!(first.was_served_within(HOUR) && second.was_served_within(HOUR));
        assert!(!other.was_served_within(HOUR) && !other.was_syncing_within(HOUR));
        std::thread::sleep(SYNC_MAX + Duration::from_millis(1));
        assert!(!second.was_syncing_within(Duration::ZERO) && !second.was_served_within(SYNC_MAX));
        drop(stuck);
        drop(first);
        assert!(!second.was_served_within(HOUR));
    }
}
