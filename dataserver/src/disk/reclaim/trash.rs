//! The trash holds deleted chunks, chunk files that were never flushed, compacted segments and
//! damaged indexes.
//!
//! Files stay for a day so that an operator can recover them. When space is short, the oldest are
//! removed sooner, so the trash counts as free space. A file's mtime is the time it entered the
//! trash.

use super::hold::Hold;
use crate::disk::directory::health::io_error;
use quarry_common::Result;
use quarry_common::ids::OpenNumber;
use quarry_common::sync::lock;
use std::collections::VecDeque;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime};

/// How long the trash keeps files while there is enough space.
pub const TRASH_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// The trash of a disk.
pub struct Trash {
    folder: PathBuf,
    open_number: OpenNumber,
    /// When it was opened, by the system clock and by the monotonic clock.
    opened: (SystemTime, Instant),
    state: Mutex<Contents>,
    /// Suspends emptying.
    pub hold: Arc<Hold>,
}

#[derive(Default)]
struct Contents {
    /// Oldest first.
    items: VecDeque<Item>,
    /// The disk space of all items in bytes.
    len: u64,
    /// The last sequence number used with this open number, including by earlier starts that were not registered.
    count: u64,
}

struct Item {
    since: SystemTime,
    path: PathBuf,
    /// Bytes that it takes on the disk.
    len: u64,
}

impl Trash {
    /// Opens the trash in `folder`. The names of new items include `open_number`.
    pub fn open(folder: &Path, open_number: OpenNumber) -> Result<Trash> {
        let opened = (SystemTime::now(), Instant::now());
        let mut items = Vec::new();
        let mut count = 0;
        for item in fs::read_dir(folder).map_err(|error| io_error("list", folder, error))? {
            let path = item
                .map_err(|error| io_error("list", folder, error))?
                .path();
            if !is_item(&path) {
                tracing::warn!("ignoring {}: Quarry did not put it there", path.display());
                continue;
            }
            let since = fs::symlink_metadata(&path)
                .and_then(|metadata| metadata.modified())
                .map_err(|error| io_error("stat", &path, error))?;
            // A time from a clock that was ahead would keep the file until then.
            let since = since.min(opened.0);
            let len = disk_len(&path)?;
            count = count.max(count_of(&path, open_number).unwrap_or(0));
            items.push(Item { since, path, len });
        }
        items.sort_by(|a, b| (a.since, &a.path).cmp(&(b.since, &b.path)));
        let contents = Contents {
            len: items.iter().map(|item| item.len).sum(),
            items: items.into(),
            count,
        };
        Ok(Trash {
            folder: folder.to_path_buf(),
            open_number,
            opened,
            state: Mutex::new(contents),
            hold: Arc::default(),
        })
    }

    /// The time by which files age. It ignores steps of the system clock, which would otherwise empty the trash.
    pub fn now(&self) -> SystemTime {
        self.opened.0 + self.opened.1.elapsed()
    }

    fn state(&self) -> MutexGuard<'_, Contents> {
        lock(&self.state)
    }

    /// Moves a file or directory of the same file system here. The move need not be durable: after a
    /// crash the next start finds the file at its old place and moves it again.
    pub fn put(&self, path: &Path) -> Result<()> {
        self.put_at(path, self.now())
    }

    fn put_at(&self, path: &Path, since: SystemTime) -> Result<()> {
        // Set the mtime before the move. A crash in between is harmless, because mtimes matter only in the trash.
        File::open(path)
            .and_then(|file| file.set_modified(since))
            .map_err(|error| io_error("set the modification time of", path, error))?;
        let mut state = self.state();
        state.count += 1;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let suffix = suffix(self.open_number);
        let to = self.folder.join(format!("{name}{suffix}{}", state.count));
        fs::rename(path, &to).map_err(|error| io_error("trash", path, error))?;
        let len = disk_len(&to)?;
        state.len += len;
        state.items.push_back(Item {
            since,
            path: to,
            len,
        });
        Ok(())
    }

    /// The bytes on the disk that writes may take from the trash.
    pub fn len(&self) -> u64 {
        if self.hold.awaits_search() { 0 } else { self.state().len }
    }

    /// Drops the files that were taken out of the trash from its size.
    pub fn forget_missing(&self) {
        let mut state = self.state();
        state.items.retain(|item| item.path.exists());
        state.len = state.items.iter().map(|item| item.len).sum();
    }

    /// Removes the items that entered the trash before `time`.
    pub fn remove_older(&self, time: SystemTime) -> Result<()> {
        let is_due = |item: &Item| item.since < time && !self.hold.keeps_old_trash();
        while let Some(item) = self.take_if(is_due) {
            remove(&item.path)?;
        }
        Ok(())
    }

    /// Removes the oldest items until `len` bytes are freed or the trash is empty.
    pub fn free(&self, len: u64) -> Result<()> {
        let mut freed = 0;
        while freed < len
            && let Some(item) = self.take_if(|_| true)
        {
            freed += item.len;
            remove(&item.path)?;
        }
        Ok(())
    }

    /// Pops the oldest item if `wanted` accepts it. The caller then removes its file without holding the lock.
    fn take_if(&self, wanted: impl FnOnce(&Item) -> bool) -> Option<Item> {
        let mut state = self.state();
        let is_wanted = state.items.front().is_some_and(wanted);
        let item = is_wanted.then(|| state.items.pop_front()).flatten()?;
        state.len -= item.len;
        Some(item)
    }
}

/// The text between an item's original name and its sequence number.
fn suffix(open_number: OpenNumber) -> String {
    format!(".{:016x}.", open_number.0)
}

/// Whether a name ends like those that [`Trash::put`] gives: with an open number and a sequence number.
fn is_item(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let mut parts = name.rsplit('.');
    let has_count = parts
        .next()
        .is_some_and(|count| count.parse::<u64>().is_ok());
    let is_open_number = |hex: &str| hex.len() == 16 && u64::from_str_radix(hex, 16).is_ok();
    has_count && parts.next().is_some_and(is_open_number)
}

/// The sequence number of the item at `path`, if it was trashed under `open_number`.
fn count_of(path: &Path, open_number: OpenNumber) -> Option<u64> {
    let name = path.file_name()?.to_str()?;
    let (_, count) = name.rsplit_once(&suffix(open_number))?;
    count.parse().ok()
}

fn disk_len(path: &Path) -> Result<u64> {
    let metadata = fs::symlink_metadata(path).map_err(|error| io_error("stat", path, error))?;
    let mut len = metadata.blocks() * 512;
    if metadata.is_dir() {
        for item in fs::read_dir(path).map_err(|error| io_error("list", path, error))? {
            len += disk_len(&item.map_err(|error| io_error("list", path, error))?.path())?;
        }
    }
    Ok(len)
}

fn remove(path: &Path) -> Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    match removed {
        // An operator has already removed it.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(|error| io_error("remove", path, error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEN: u64 = 1 << 20;

    #[test]
    fn files_of_others_stay() {
        let folder = tempfile::tempdir().unwrap();
        let names = ["notes.txt", "dump.1", "a.0000000000000001.1"];
        for name in names {
            fs::write(folder.path().join(name), "x").unwrap();
        }
        let trash = Trash::open(folder.path(), OpenNumber(2)).unwrap();
        trash.free(u64::MAX).unwrap();
        let left = names.map(|name| folder.path().join(name).exists());
        assert_eq!(left, [true, true, false]);
    }

    /// A trash with three files, added an hour apart.
    fn filled() -> (tempfile::TempDir, Trash, SystemTime) {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("trash");
        fs::create_dir(&folder).unwrap();
        let trash = Trash::open(&folder, OpenNumber(1)).unwrap();
        let began = SystemTime::now() - TRASH_AGE_MAX;
        // Later ones come first in a listing by name.
        for (hour, name) in [(0, "c"), (1, "b"), (2, "a")] {
            let file = dir.path().join(name);
            fs::write(&file, vec![1; LEN as usize]).unwrap();
            File::open(&file).unwrap().sync_all().unwrap();
            let since = began + Duration::from_secs(3600) * hour;
            trash.put_at(&file, since).unwrap();
        }
        (dir, trash, began)
    }

    fn left(trash: &Trash) -> String {
        let names = fs::read_dir(&trash.folder).unwrap();
        let mut names: Vec<String> = names
            .map(|item| item.unwrap().file_name().to_string_lossy()[..1].to_owned())
            .collect();
        names.sort();
        names.concat()
    }

    #[test]
    fn old_files_expire_across_restarts() {
        let (_dir, trash, began) = filled();
        assert!(trash.len() >= 3 * LEN);
        trash.remove_older(began).unwrap();
        assert_eq!(left(&trash), "abc");
        let trash = Trash::open(&trash.folder, OpenNumber(2)).unwrap();
        assert!(trash.len() >= 3 * LEN);
        trash
            .remove_older(began + Duration::from_secs(3601))
            .unwrap();
        assert_eq!(left(&trash), "a");
        trash.remove_older(SystemTime::now()).unwrap();
        assert_eq!((left(&trash).as_str(), trash.len()), ("", 0));
    }

    #[test]
    fn a_file_dated_in_the_future_ages_from_the_next_start() {
        let (dir, trash, _) = filled();
        let file = dir.path().join("d");
        fs::write(&file, "x").unwrap();
        trash
            .put_at(&file, trash.now() + 30 * TRASH_AGE_MAX)
            .unwrap();
        let trash = Trash::open(&trash.folder, OpenNumber(2)).unwrap();
        trash
            .remove_older(trash.now() + Duration::from_secs(1))
            .unwrap();
        assert_eq!(left(&trash), "");
    }

    #[test]
    fn freeing_space_removes_the_oldest_files_and_no_more_than_needed() {
        let (_dir, trash, _) = filled();
        trash.free(0).unwrap();
        assert_eq!(left(&trash), "abc");
        trash.free(LEN / 2).unwrap();
        assert_eq!(left(&trash), "ab");
        fs::remove_file(trash.folder.join("b.0000000000000001.2")).unwrap();
        trash.free(u64::MAX).unwrap();
        assert_eq!((left(&trash).as_str(), trash.len()), ("", 0));
    }

    #[test]
    fn reusing_an_open_number_does_not_reuse_file_names() {
        let (dir, trash, _) = filled();
        let put = |trash: &Trash| {
            let path = dir.path().join("index");
            fs::create_dir(&path).unwrap();
            fs::write(path.join("f"), "x").unwrap();
            trash.put(&path).unwrap();
        };
        put(&trash);
        for _ in 0..3 {
            let again = Trash::open(&trash.folder, OpenNumber(1)).unwrap();
            put(&again);
        }
        assert_eq!(left(&trash), "abciiii");
    }

    #[test]
    fn a_directory_is_counted_and_removed_recursively() {
        let (dir, trash, _) = filled();
        trash.free(u64::MAX).unwrap();
        fs::create_dir_all(dir.path().join("index/a")).unwrap();
        fs::write(dir.path().join("index/a/b"), vec![1; LEN as usize]).unwrap();
        File::open(dir.path().join("index/a/b"))
            .unwrap()
            .sync_all()
            .unwrap();
        trash.put(&dir.path().join("index")).unwrap();
        assert!(trash.len() >= LEN);
        trash
            .remove_older(SystemTime::now() + TRASH_AGE_MAX)
            .unwrap();
        assert_eq!(left(&trash), "");
    }
}
