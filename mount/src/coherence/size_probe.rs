//! Reads and lowers the kernel's size of a file, for which FUSE has no notification.
//!
//! The kernel takes a size from the reply to any lookup of the inode. So a thread of the mount looks up a random name
//! in the root's `.snapshot`, and the mount answers with the file. That directory is read-only, so no call keeps it
//! locked. The descriptor that the thread gets shows the size that the kernel has.

use crate::coherence::resizes::Resize;
use crate::fuse::errno::FsResult;
use crate::state::MountState;
use fuser::Errno;
use quarry_client::{SNAPSHOT_FOLDER, SharedFile};
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use quarry_common::task;
use quarry_common::wire::meta::Attr;
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::hash::{BuildHasher, RandomState};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::time::Duration;
use std::{io, thread};
use tokio::sync::oneshot;

/// The number of files that can be probed at once.
const TURNS: usize = 32;

/// How often the size is checked while the lookup that sets it waits for a locked page.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The longest wait for a probe. Its path leads through the root, which may be locked or in a shard that is down.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The probes of a mount.
pub struct SizeProbes {
    dir: PathBuf,
    running: Arc<Mutex<HashMap<Vec<u8>, Arc<Probe>>>>,
    turns: [tokio::sync::Mutex<()>; TURNS],
}

/// One attempt to lower a size.
pub struct Probe {
    file: Arc<SharedFile>,
    size: u64,
    step: Mutex<Step>,
    /// Set once the size was sent. The kernel may zero the page at that size until the lookup returns.
    limit: OnceLock<Resize>,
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
}

impl Probe {
    fn look_up(&self, path: &Path, step: Step) -> io::Result<OwnedFd> {
        *lock(&self.step) = step;
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(rustix::fs::open(path, flags, Mode::empty())?)
    }

    /// Returns whether the kernel's size is low enough. Calls `on_blocked` if it is, but the lookup is still waiting.
    fn run(&self, path: &Path, on_blocked: impl Fn()) -> io::Result<bool> {
        let file = self.look_up(path, Step::Open)?;
        let fits = || {
            let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
            let found = rustix::fs::statx(&file, c"", flags, StatxFlags::SIZE)?;
            io::Result::Ok(found.stx_size <= self.size)
        };
        if fits()? {
            return Ok(true);
        }
        thread::scope(|scope| {
            let (done, ended) = mpsc::channel();
            let shrink = move || done.send(self.look_up(path, Step::Shrink).is_ok());
            thread::Builder::new().spawn_scoped(scope, shrink)?;
            while ended.recv_timeout(POLL_INTERVAL).is_err() {
                if fits()? {
                    on_blocked();
                    return Ok(true);
                }
            }
            fits()
        })
    }

    /// Runs the probe on a thread without the process's descriptors. If the process is killed, that thread keeps
    /// waiting for its reply, and only closing the FUSE device ends the wait.
    fn run_isolated(&self, path: &Path, result: oneshot::Sender<io::Result<bool>>) {
        let (send, receive) = mpsc::channel();
        let run = move || {
            // SAFETY: the call gives this thread a descriptor table of its own before it closes anything, and the
            // thread uses no descriptor that it has not opened. It fails without effect before Linux 5.9.
            unsafe {
                libc::syscall(
                    libc::SYS_close_range,
                    3,
                    u32::MAX,
                    libc::CLOSE_RANGE_UNSHARE,
                )
            };
            let fits = self.run(path, || drop(send.send(Ok(true))));
            self.look_up(path, Step::Remove).ok();
            send.send(fits).ok();
        };
        thread::scope(|scope| {
            let spawned = thread::Builder::new().spawn_scoped(scope, run);
            let fits = spawned.and_then(|_| receive.recv().map_err(io::Error::other)?);
            result.send(fits).ok();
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
            limit: OnceLock::new(),
        });
        lock(&running).insert(name.clone().into_bytes(), probe.clone());
        let ((send, result), pages) = (oneshot::channel(), self.page_invalidator.clone());
        task::spawn_blocking(move || {
            probe.run_isolated(&path, send);
            lock(&running).remove(name.as_bytes());
            if probe.limit.get().is_some() {
                // The kernel may have zeroed what a local write had just added to the last page.
                task::spawn(
                    async move { pages.invalidate_pages(inode, size..size + 1, true).await },
                );
            }
        });
        match tokio::time::timeout(TIMEOUT, result).await {
            Ok(result) => result.map_err(io::Error::other)?,
            Err(_) => Ok(false),
        }
    }

    /// Answers a probe's lookup.
    pub async fn answer_probe(&self, probe: &Probe) -> FsResult<Attr> {
        let step = *lock(&probe.step);
        if step == Step::Remove {
            // `ENOENT` would leave a negative dentry.
            return Err(Errno::EINVAL.into());
        }
        let attr = probe.file.attr_placed().await?;
        if step == Step::Shrink && attr.size == probe.size {
            let limit = || self.resizes.limit(attr.inode, attr.size);
            probe.limit.get_or_init(limit);
        } else {
            // This makes the kernel ignore the reply's attributes.
            self.invalidate_attrs_bounded(attr.inode).await;
        }
        Ok(attr)
    }
}
