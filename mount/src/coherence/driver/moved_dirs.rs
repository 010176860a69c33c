//! Helps the kernel to move the dentry of a directory that another client has moved to another parent.
//!
//! A directory can have only one dentry. The kernel moves it at the first lookup of the new name, but fails with `ESTALE`
//! while any rename between directories is in progress, including the one that makes the lookup (`__d_unalias` in
//! fs/dcache.c). It then releases its locks, and retries the call once. The mount looks the directory up in between.

use super::{briefly, close_inherited_descriptors};
use crate::coherence::deadlines;
use crate::coherence::inodes::Place;
use crate::state::{Dentry, MountState};
use quarry_common::error::Code;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use quarry_common::task;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;
use std::collections::VecDeque;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Instant;
use std::{io, thread};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// A thread may never send another request, so old entries must be dropped.
const MOVES_MAX: usize = 64;

/// The threads whose last lookup has found a moved directory, each with that directory. The kernel does not report whether
/// it has moved the dentry.
#[derive(Debug, Default)]
pub struct DentryMoves(Mutex<VecDeque<(u32, InodeId)>>);

impl DentryMoves {
    fn add(&self, thread: u32, dir: InodeId) {
        let mut moves = lock(&self.0);
        moves.truncate(MOVES_MAX - 1);
        moves.push_front((thread, dir));
    }

    fn take(&self, thread: u32) -> Option<InodeId> {
        let mut moves = lock(&self.0);
        let index = moves.iter().position(|(known, _)| *known == thread)?;
        moves.remove(index).map(|(_, dir)| dir)
    }
}

impl MountState {
    /// Prepares the kernel for the reply to a thread's lookup, which moves the dentry of `dir` from `old` to `new_parent`.
    pub async fn prepare_dentry_move(
        &self,
        thread: u32,
        dir: InodeId,
        old: Place,
        new_parent: InodeId,
    ) {
        self.remove_old_dentry(old).await;
        // That dentry stays while it or a file below it is in use.
        if self.moving.contains(()) {
            self.moving.until_unmarked(()).await;
            // The kernel keeps its lock until it has applied the reply, and another rename may follow.
            sleep(deadlines::RENAME_REPLY).await;
            self.moving.until_unmarked(()).await;
        }
        // A retry looks up each directory of its paths. If those have none, it still checks the parent's permissions.
        self.kernel.file(new_parent).invalidate_attrs();
        self.dentry_moves.add(thread, dir);
    }

    async fn remove_old_dentry(&self, (parent, name): Place) {
        // Removing the dentry of a new entry with that name would detach the mounts below it.
        let is_unused = match self.client.lookup(parent, &name).await {
            Ok(new) => !self.inodes.contains(new.inode),
            Err(error) => matches!(error.code, Code::NotFound | Code::Stale),
        };
        if is_unused
            && !self.kernel.directories().is_locked(parent)
            && let Some(notifier) = self.kernel.notifier.get().cloned()
        {
            let parent = self.inodes.number(parent);
            let removal = task::spawn_blocking(move || {
                notifier.inval_entry(parent, OsStr::from_bytes(&name))
            });
            // If the caller has locked `parent`, the removal runs before the kernel retries the call.
            briefly(removal).await;
        }
    }

    /// Moves the dentry that a thread's last lookup may have failed to move, before its next request is answered. `wanted`
    /// is the name that this request looks up.
    ///
    /// If the dentry has been moved, this needs none of the kernel's locks. Otherwise the thread has released them to retry.
    pub async fn complete_dentry_move(&self, thread: u32, wanted: Option<Dentry<'_>>) {
        let Some(dir) = self.dentry_moves.take(thread) else {
            return;
        };
        let Some(path) = self.inodes.path(dir) else {
            return;
        };
        let ended = look_up_in_background(self.kernel.mountpoint.join(path));
        // Another lookup of the directory itself holds the parent's lock.
        let is_repeated =
            wanted
                .zip(self.inodes.place(dir))
                .is_some_and(|(wanted, (parent, name))| {
                    wanted.parent == parent && *wanted.name == *name
                });
        if !is_repeated {
            Box::pin(timeout(deadlines::PROBE, ended)).await.ok();
        }
    }
}

/// Starts to look a path up, and returns a channel that closes at the end. After a failure, the next use of the directory moves
/// its dentry.
fn look_up_in_background(path: PathBuf) -> oneshot::Receiver<()> {
    let (running, ended) = oneshot::channel();
    // Waking a task takes a descriptor, so this thread reports for the one that has none.
    let relay = move || {
        if let Err(error) = look_up(&path) {
            tracing::debug!("cannot look up the moved directory {path:?}: {error}");
        }
        drop(running);
    };
    if let Err(error) = thread::Builder::new().spawn(relay) {
        tracing::debug!("cannot look up a moved directory: {error}");
    }
    ended
}

fn look_up(path: &Path) -> io::Result<()> {
    let isolated = || {
        // SAFETY: the thread uses only the descriptor that it opens here.
        unsafe { close_inherited_descriptors() };
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let deadline = Instant::now() + deadlines::PROBE;
        loop {
            // Another client may have replaced a directory with a link that leads out of the mount.
            match openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS) {
                // Another rename is in progress.
                Err(Errno::STALE) if Instant::now() < deadline => thread::sleep(deadlines::RECHECK),
                opened => return Ok(opened.map(drop)?),
            }
        }
    };
    thread::scope(|scope| {
        let thread = thread::Builder::new().spawn_scoped(scope, isolated)?;
        thread.join().expect("a panic ends the process")
    })
}
