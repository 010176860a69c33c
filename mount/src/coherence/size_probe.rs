//! Reads and lowers the kernel's size of a file, for which FUSE has no notification.
//!
//! The kernel takes a size from the reply to any lookup of the inode. So a thread of the mount looks up a random name
//! in the root's `.snapshot`, and the mount answers with the file. That directory is read-only, so no call keeps it
//! locked. The descriptor that the thread gets shows the size that the kernel has.

use crate::coherence::page_invalidator::ALL;
use crate::coherence::resizes::Resize;
use crate::coherence::sizes::RETRY_INTERVAL;
use crate::coherence::zeroing::{Zeroing, Zeroings};
use crate::fuse::errno::FsResult;
use crate::fuse::pending::PendingRequests;
use crate::state::MountState;
use fuser::{Errno, INodeNo};
use libc::{CLOSE_RANGE_UNSHARE, SYS_close_range};
use quarry_client::{SNAPSHOT_FOLDER, SharedFile};
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use quarry_common::task;
use quarry_common::wire::meta::Attr;
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::hash::{BuildHasher, RandomState};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};
use std::{io, thread};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// The number of files that can be probed at once.
const TURNS: usize = 32;

/// The longest wait for a probe. Its path leads through the root, which may be locked or in a shard that is down.
const TIMEOUT: Duration = Duration::from_secs(2);

/// How long a probe waits for the file's lock: normally, and while a request that may hold it is unanswered. That
/// request may be waiting for the probe.
const LOCK_WAIT: [Duration; 2] = [Duration::from_millis(200), Duration::from_millis(10)];

/// The prefix of the attribute that a probe removes. The kernel checks no permissions in this namespace.
const XATTR_PREFIX: &str = "system";

/// The probes of a mount.
pub struct SizeProbes {
    dir: PathBuf,
    running: Arc<Mutex<HashMap<Vec<u8>, Arc<Probe>>>>,
    turns: [tokio::sync::Mutex<()>; TURNS],
    pub zeroings: Zeroings,
}

/// One attempt to lower a size.
pub struct Probe {
    file: Arc<SharedFile>,
    size: u64,
    step: Mutex<Step>,
    /// Set once the size was sent. The kernel may zero the page at that size until the lookup returns.
    limit: Mutex<Option<Resize>>,
    /// Kept until every write that the kernel may have zeroed has arrived.
    zeroing: Mutex<Option<Zeroing>>,
    /// Whether the probe has got the kernel's lock of the file, which it keeps until `returned`.
    is_locked: AtomicBool,
    /// Whether an earlier probe has waited for that lock in vain.
    is_contended: bool,
    returned: CancellationToken,
    /// The mount's unanswered requests, and its number for the file.
    pending: (Arc<PendingRequests>, INodeNo),
}

/// A report from a probe's thread.
enum Event {
    /// The size is low enough, but the lookup is waiting for a locked page.
    Blocked,
    /// The lookup has returned. Says whether the size is low enough.
    Returned(io::Result<bool>),
}

/// The purpose of a probe's next lookup.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Open,
    Shrink,
    /// Removes the dentry, which would keep the inode cached.
    Remove,
}

impl SizeProbes {
    /// Creates the state for a mount at `place`.
    pub fn new(place: &Path) -> SizeProbes {
        SizeProbes {
            dir: place.join(OsStr::from_bytes(SNAPSHOT_FOLDER)),
            running: Arc::default(),
            turns: Default::default(),
            zeroings: Zeroings::default(),
        }
    }

    /// The lock to hold during a probe. The kernel ignores a size that another probe or a write overtakes.
    pub fn turn(&self, inode: InodeId) -> &tokio::sync::Mutex<()> {
        &self.turns[inode.0 as usize % TURNS]
    }

    /// The probe that uses a name.
    pub fn find(&self, name: &[u8]) -> Option<Arc<Probe>> {
        lock(&self.running).get(name).cloned()
    }

    /// Handles the removal of an attribute if [`Probe::wait_for_writers`] requested it, and returns whether it did.
    pub async fn handle_removexattr(&self, name: &[u8]) -> bool {
        let name = name.strip_prefix(XATTR_PREFIX.as_bytes());
        let Some(probe) = name.and_then(|name| self.find(name)) else {
            return false;
        };
        probe.is_locked.store(true, Ordering::SeqCst);
        if timeout(TIMEOUT, probe.returned.cancelled()).await.is_ok() {
            lock(&probe.zeroing).take();
        }
        true
    }
}

impl Probe {
    fn look_up(&self, path: &Path, step: Step) -> io::Result<OwnedFd> {
        *lock(&self.step) = step;
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(rustix::fs::open(path, flags, Mode::empty())?)
    }

    /// Whether the kernel's size is low enough.
    fn fits(&self, file: &OwnedFd) -> io::Result<bool> {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        Ok(rustix::fs::statx(file, c"", flags, StatxFlags::SIZE)?.stx_size <= self.size)
    }

    /// Returns whether the size fits. Calls `on_blocked` repeatedly while it does, but the lookup is still waiting.
    fn shrink(&self, file: &OwnedFd, path: &Path, on_blocked: impl Fn()) -> io::Result<bool> {
        thread::scope(|scope| {
            let (done, ended) = mpsc::channel();
            let shrink = move || done.send(self.look_up(path, Step::Shrink).is_ok());
            thread::Builder::new().spawn_scoped(scope, shrink)?;
            while ended.recv_timeout(RETRY_INTERVAL).is_err() {
                if self.fits(file)? {
                    on_blocked();
                }
            }
            self.fits(file)
        })
    }

    /// Waits for the kernel's lock of the file, which every buffered write holds.
    fn wait_for_writers(file: &OwnedFd, path: &Path) {
        let name = path.file_name().unwrap_or_default().display();
        let link = format!("/proc/thread-self/fd/{}", file.as_raw_fd());
        // The attribute does not exist. The call only takes the lock.
        rustix::fs::removexattr(link, format!("{XATTR_PREFIX}{name}")).ok();
    }

    fn run(&self, path: &Path, report: impl Fn(Event)) {
        let file = match self.look_up(path, Step::Open) {
            Ok(file) => file,
            Err(error) => return report(Event::Returned(Err(error))),
        };
        if self.fits(&file).unwrap_or(false) {
            return report(Event::Returned(Ok(true)));
        }
        let has_zeroed = thread::scope(|scope| {
            let locker =
                thread::Builder::new().spawn_scoped(scope, || Probe::wait_for_writers(&file, path));
            let (begun, (pending, number)) = (Instant::now(), &self.pending);
            let may_deadlock = || self.is_contended || pending.may_block_writers(*number);
            while !self.is_locked.load(Ordering::SeqCst)
                && locker.as_ref().is_ok_and(|locker| !locker.is_finished())
                && begun.elapsed() < LOCK_WAIT[usize::from(may_deadlock())]
            {
                thread::sleep(RETRY_INTERVAL / 4);
            }
            let fits = self.shrink(&file, path, || report(Event::Blocked));
            let has_zeroed = lock(&self.zeroing).as_ref().is_some_and(Zeroing::finish);
            report(Event::Returned(fits));
            has_zeroed
        });
        if has_zeroed && lock(&self.zeroing).is_some() {
            Probe::wait_for_writers(&file, path);
        }
    }

    /// Runs the probe on a thread without the process's descriptors. If the process is killed, that thread keeps
    /// waiting for its reply, and only closing the FUSE device ends the wait.
    fn run_isolated(
        &self,
        path: &Path,
        result: oneshot::Sender<io::Result<bool>>,
        is_reading: impl Fn() -> bool,
        on_returned: impl Fn(),
    ) {
        let (send, receive) = mpsc::channel();
        let run = move || {
            // SAFETY: the call gives this thread a descriptor table of its own before it closes anything, and the
            // thread uses no descriptor that it has not opened. It fails without effect before Linux 5.9.
            unsafe { libc::syscall(SYS_close_range, 3, u32::MAX, CLOSE_RANGE_UNSHARE) };
            self.run(path, |event| drop(send.send(event)));
            self.look_up(path, Step::Remove).ok();
        };
        thread::scope(|scope| {
            let mut result = Some(result);
            // The caller may have stopped waiting.
            let mut answer = |fits| drop(result.take().map(|result| result.send(fits)));
            if let Err(error) = thread::Builder::new().spawn_scoped(scope, run) {
                return answer(Err(error));
            }
            for event in &receive {
                match event {
                    // That read may be the caller, or be waiting for it.
                    Event::Blocked if is_reading() => answer(Ok(true)),
                    Event::Returned(fits) => {
                        // Waking a task takes a descriptor, which the other thread lacks.
                        self.returned.cancel();
                        on_returned();
                        answer(fits);
                    }
                    Event::Blocked => {}
                }
            }
        });
    }
}

impl MountState {
    /// Tries once to lower the kernel's size of a file to `size`, and returns whether it is at most that now.
    ///
    /// # Errors
    /// The mount cannot be reached at its mount point, for example after a lazy unmount.
    pub async fn probe_size(&self, file: Arc<SharedFile>, size: u64) -> io::Result<bool> {
        let inode = file.inode();
        let name = format!(".quarry-size-{:x}", RandomState::new().hash_one(inode));
        let (path, running) = (self.probes.dir.join(&name), self.probes.running.clone());
        let probe = Arc::new(Probe {
            file,
            size,
            step: Mutex::new(Step::Open),
            limit: Mutex::default(),
            is_locked: AtomicBool::new(false),
            is_contended: self.probes.zeroings.awaits_lock(inode),
            returned: CancellationToken::new(),
            pending: (self.pending.clone(), self.inodes.number(inode)),
            zeroing: Mutex::new(Some(self.probes.zeroings.plan(inode, size))),
        });
        lock(&running).insert(name.clone().into_bytes(), probe.clone());
        let ((send, result), pages) = (oneshot::channel(), self.page_invalidator.clone());
        task::spawn_blocking(move || {
            let is_reading = || pages.is_reading(inode, ALL);
            probe.run_isolated(&path, send, is_reading, || {
                if lock(&probe.limit).take().is_some() {
                    // The kernel may have zeroed what a read had just added to the last page.
                    let (pages, last) = (pages.clone(), size..size + 1);
                    task::spawn(async move { pages.invalidate_pages(inode, last, true).await });
                }
            });
            lock(&running).remove(name.as_bytes());
        });
        let result = timeout(TIMEOUT, result).await.unwrap_or(Ok(Ok(false)));
        result.map_err(io::Error::other)?
    }

    /// Answers a probe's lookup.
    pub async fn answer_probe(&self, probe: &Probe) -> FsResult<Attr> {
        let step = *lock(&probe.step);
        if step == Step::Remove {
            // `ENOENT` would leave a negative dentry.
            return Err(Errno::EINVAL.into());
        }
        let attr = probe.file.attr_placed().await?;
        if step == Step::Shrink
            && attr.size == probe.size
            && lock(&probe.zeroing).as_ref().is_some_and(Zeroing::try_send)
        {
            *lock(&probe.limit) = Some(self.resizes.limit(attr.inode, attr.size));
        } else {
            // This makes the kernel ignore the reply's attributes.
            self.invalidate_attrs_bounded(attr.inode).await;
        }
        Ok(attr)
    }
}
