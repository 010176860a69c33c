//! Makes the system calls of size probes, and answers the requests that those cause.
//!
//! A probe uses a random name in the root's `.snapshot`. That directory is read-only, so no call keeps it locked.

use super::calls::FileHost;
use super::close_inherited_descriptors;
use super::files::CachedFile;
use crate::coherence::call::Verdict;
use crate::coherence::file::ranges::Serial;
use crate::coherence::file::{Event, ProbeAction, ProbeEvent};
use crate::fuse::errno::FsResult;
use fuser::Errno;
use quarry_client::SNAPSHOT_FOLDER;
use quarry_common::sync::lock;
use quarry_common::wire::meta::Attr;
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::hash::{BuildHasher, RandomState};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::thread;

/// The prefix of the attribute that a probe removes to get the file's lock. The kernel checks no permissions in this namespace.
const XATTR_PREFIX: &str = "system";

/// The probes of a mount.
pub struct Probes {
    dir: PathBuf,
    hasher: RandomState,
    /// By name.
    running: Mutex<HashMap<String, Arc<Probe>>>,
}

/// The threads and requests of one probe.
pub struct Probe {
    file: CachedFile,
    serial: Serial,
    name: String,
    actions: Sender<ProbeAction>,
    /// The kernel's size before the latest lookup.
    kernel_size: AtomicU64,
    is_closed: AtomicBool,
}

impl Probes {
    /// Creates the state for a mount at `place`.
    pub fn new(place: &Path) -> Probes {
        Probes {
            dir: place.join(OsStr::from_bytes(SNAPSHOT_FOLDER)),
            hasher: RandomState::new(),
            running: Mutex::default(),
        }
    }

    /// The probe that looks this name up.
    pub fn find(&self, name: &[u8]) -> Option<Arc<Probe>> {
        lock(&self.running).get(str::from_utf8(name).ok()?).cloned()
    }

    /// The probe that removes this attribute.
    pub fn find_by_xattr(&self, name: &[u8]) -> Option<Arc<Probe>> {
        self.find(name.strip_prefix(XATTR_PREFIX.as_bytes())?)
    }

    pub(super) fn perform(&self, file: &CachedFile, serial: Serial, action: ProbeAction) {
        let name = format!(
            ".quarry-size-{:x}",
            self.hasher.hash_one((file.inode, serial.0))
        );
        if action != ProbeAction::Open {
            if let Some(probe) = self.find(name.as_bytes()) {
                // The receiver lives until the probe is closed.
                probe.actions.send(action).ok();
            }
            return;
        }
        let (actions, received) = mpsc::channel();
        let probe = Arc::new(Probe {
            file: file.clone(),
            serial,
            name: name.clone(),
            actions,
            kernel_size: AtomicU64::new(0),
            is_closed: AtomicBool::new(false),
        });
        lock(&self.running).insert(name, probe.clone());
        let relay = probe.clone();
        if let Err(error) = thread::Builder::new().spawn(move || relay.run(received)) {
            probe.end(Err(error));
        }
    }
}

impl Probe {
    /// Answers a lookup of the probe's name.
    pub async fn answer_lookup(&self) -> FsResult<Attr> {
        // An error removes the dentry, which would keep the inode cached. `ENOENT` would leave a negative one.
        if self.is_closed.load(Ordering::SeqCst) {
            return Err(Errno::EINVAL.into());
        }
        let mut attr = self.file.fetch().await.ok_or(Errno::EINVAL)?;
        let kernel_size = self.kernel_size.load(Ordering::SeqCst);
        let asked = |call| {
            Event::Probe(
                self.serial,
                ProbeEvent::Asked {
                    call,
                    size: attr.size,
                    kernel_size,
                },
            )
        };
        match self.file.begin().ask(asked).await {
            Verdict::ReplyWithSize(size) => attr.size = size,
            Verdict::Refuse => self.file.clone().invalidate_attrs_bounded().await,
            _ => {}
        }
        Ok(attr)
    }

    /// Delays the reply to the probe's `removexattr` for as long as the core needs the file's lock.
    pub async fn hold_lock(&self) -> Errno {
        self.file
            .begin()
            .ask(|call| Event::Probe(self.serial, ProbeEvent::Locked(call)))
            .await;
        Errno::ENODATA
    }

    /// Makes the calls on threads without the process's descriptors. Waking a task takes a descriptor, so this thread reports
    /// for them.
    fn run(&self, actions: Receiver<ProbeAction>) {
        let (events, received) = mpsc::channel();
        let isolated = move || {
            // SAFETY: the thread uses no descriptor that it has not opened.
            unsafe { close_inherited_descriptors() };
            // The receiver outlives this thread.
            self.make_calls(self.look_up()?, actions, &|event| drop(events.send(event)));
            self.is_closed.store(true, Ordering::SeqCst);
            self.look_up().ok();
            Ok(())
        };
        self.end(thread::scope(|scope| {
            let thread = thread::Builder::new().spawn_scoped(scope, isolated)?;
            for event in received {
                self.file.step(Event::Probe(self.serial, event));
            }
            thread.join().expect("a panic ends the process")
        }));
    }

    fn end(&self, result: std::io::Result<()>) {
        // A file that was evicted and cached again can have a new probe of this name.
        lock(&self.file.kernel.probes.running).retain(|_, probe| !std::ptr::eq(&**probe, self));
        if let Err(error) = result {
            tracing::debug!(
                "cannot probe the cached size of inode {}: {error}",
                self.file.inode
            );
            self.file
                .step(Event::Probe(self.serial, ProbeEvent::Failed));
        }
    }

    fn make_calls(
        &self,
        file: OwnedFd,
        actions: Receiver<ProbeAction>,
        report: &(impl Fn(ProbeEvent) + Sync),
    ) {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        // This fails only for an inode that the kernel has given up, of which no program can read anything.
        let measure = || {
            rustix::fs::statx(&file, c"", flags, StatxFlags::SIZE).map_or(0, |found| found.stx_size)
        };
        // No program can write through a mount on which the lock cannot be taken.
        let assume_locked = || report(ProbeEvent::Locked(self.file.calls().begin().id));
        let lock = || {
            let link = format!("/proc/thread-self/fd/{}", file.as_raw_fd());
            if rustix::fs::removexattr(link, format!("{XATTR_PREFIX}{}", self.name))
                != Err(rustix::io::Errno::NODATA)
            {
                assume_locked();
            }
        };
        let look_up = |serial| {
            self.kernel_size.store(measure(), Ordering::SeqCst);
            let has_failed = self.look_up().is_err();
            report(ProbeEvent::Returned(serial, measure()));
            if has_failed {
                report(ProbeEvent::Failed);
            }
        };
        report(ProbeEvent::Opened);
        thread::scope(|scope| {
            // Without a further thread, the deadlines of the core end any wait of one call for another.
            for action in actions {
                let thread = thread::Builder::new();
                match action {
                    ProbeAction::Lock => thread
                        .spawn_scoped(scope, lock)
                        .map_or_else(|_| lock(), drop),
                    ProbeAction::LookUp(serial) => thread
                        .spawn_scoped(scope, move || look_up(serial))
                        .map_or_else(|_| look_up(serial), drop),
                    ProbeAction::Measure(serial) => report(ProbeEvent::Measured(serial, measure())),
                    ProbeAction::Open | ProbeAction::Close => return,
                }
            }
        });
    }

    fn look_up(&self) -> std::io::Result<OwnedFd> {
        let path = self.file.kernel.probes.dir.join(&self.name);
        Ok(rustix::fs::open(
            path,
            OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::empty(),
        )?)
    }
}
