//! Reads requests from the FUSE device, on threads that can be stopped and started again.

use super::pending::{HEADER_LEN, direct_write, unique};
use crate::fs::FileSystem;
use crate::restart::store::Buffer;
use crate::state::MountState;
use fuser::{Dispatcher, ReplyObserver};
use quarry_common::computer::Computer;
use quarry_common::sync::lock;
use quarry_common::task::BoxFuture;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::thread::JoinHandleExt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{io, ptr};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The number of threads that read requests from the kernel. They handle requests that need not wait, and spawn tasks
/// for the rest. Each has a buffer in the store, where the next process finds any number of them.
fn reader_count(computer: Computer) -> usize {
    2 * computer.scale()
}

/// How often a stop checks whether threads and tasks have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A queue that is never empty counts as drained after this many requests: four times the limit on background requests.
const QUEUED_MAX: u64 = 4_096;

/// Interrupts a thread that waits for a request.
const WAKE: i32 = libc::SIGURG;

/// The tasks of the requests that have to wait.
#[derive(Default)]
pub struct RequestTasks {
    tracker: TaskTracker,
    cancel: Mutex<CancellationToken>,
}

impl RequestTasks {
    /// Runs a request until it ends or the device is stopped.
    pub fn spawn(&self, runtime: &Handle, request: BoxFuture<'static, ()>) {
        let cancel = lock(&self.cancel).clone();
        self.tracker
            .spawn_on(cancel.run_until_cancelled_owned(request), runtime);
    }

    async fn ended(&self) {
        while !self.tracker.is_empty() {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// A mount's connection to the kernel.
#[derive(Clone)]
pub struct Device(Arc<Shared>);

struct Shared {
    dispatcher: Dispatcher<FileSystem>,
    state: Arc<MountState>,
    /// The reader threads, each with the number of reads that it has finished and dispatched.
    threads: Mutex<Vec<(JoinHandle<()>, Arc<AtomicU64>)>>,
    /// The buffers of the threads that do not run.
    buffers: Mutex<Vec<Buffer>>,
    is_stopped: AtomicBool,
    /// The error that ended the connection. It is `ENODEV` after an unmount.
    ended: watch::Sender<Option<Errno>>,
}

/// Whether the file system of a FUSE device still exists.
pub fn is_connected(device: impl AsFd) -> bool {
    let mut polled = [PollFd::new(&device, PollFlags::empty())];
    poll(&mut polled, Some(&Timespec::default())) != Ok(1)
}

/// Makes a signal call `handler`, and interrupt the system call in progress.
///
/// # Safety
/// `handler` must be async-signal-safe.
pub unsafe fn handle_signal(signal: i32, handler: extern "C" fn(i32)) {
    // SAFETY: zeros are an empty mask and no flags, and the action outlives the call.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = handler as usize;
        libc::sigaction(signal, &action, ptr::null_mut());
    }
}

/// Ends a thread's wait for a request.
fn wake(thread: &JoinHandle<()>) {
    extern "C" fn ignore(_: i32) {}
    // SAFETY: the handler does nothing. The thread is neither joined nor detached, so its id is valid.
    unsafe {
        handle_signal(WAKE, ignore);
        libc::pthread_kill(thread.as_pthread_t(), WAKE);
    }
}

/// The kernel's queue of unread requests.
pub struct RequestQueue(Weak<Shared>);

impl RequestQueue {
    /// Waits until the requests that are queued now have been dispatched.
    pub async fn drain(&self) {
        let Some(shared) = self.0.upgrade() else {
            return;
        };
        let has_requests = || {
            let mut polled = [PollFd::new(&shared.dispatcher, PollFlags::IN)];
            poll(&mut polled, Some(&Timespec::default())).is_err()
                || polled[0].revents() == PollFlags::IN
        };
        let enough = shared.read_counts().iter().sum::<u64>() + QUEUED_MAX;
        while has_requests() && shared.read_counts().iter().sum::<u64>() < enough {
            sleep(POLL_INTERVAL).await;
        }
        self.wait_for_readers().await;
    }

    /// Waits until the requests that have left the queue have been dispatched.
    pub async fn wait_for_readers(&self) {
        let Some(shared) = self.0.upgrade() else {
            return;
        };
        let before = shared.read_counts();
        let wake_those_behind = || {
            let (threads, mut is_any_behind) = (lock(&shared.threads), false);
            for ((thread, reads), before) in threads.iter().zip(&before) {
                if !thread.is_finished() && reads.load(Ordering::SeqCst) == *before {
                    wake(thread);
                    is_any_behind = true;
                }
            }
            is_any_behind
        };
        while wake_those_behind() {
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Shared {
    fn read_counts(&self) -> Vec<u64> {
        lock(&self.threads)
            .iter()
            .map(|(_, reads)| reads.load(Ordering::SeqCst))
            .collect()
    }

    fn read_requests(&self, buffer: &mut [u8], reads: &AtomicU64) -> Result<(), Errno> {
        while !self.is_stopped.load(Ordering::SeqCst) {
            reads.fetch_add(1, Ordering::SeqCst);
            let len = match rustix::io::read(&self.dispatcher, &mut *buffer) {
                Err(Errno::INTR | Errno::AGAIN | Errno::NOENT) => continue,
                len => len?,
            };
            self.state.pending.add(&buffer[..len], 0);
            self.dispatch(&buffer[..len]);
            buffer[..HEADER_LEN].fill(0);
        }
        Ok(())
    }

    fn dispatch(&self, request: &[u8]) {
        if !self.dispatcher.dispatch(request) {
            self.dispatcher.refuse(unique(request), fuser::Errno::EIO);
        }
    }

    /// Repeats the requests that were cancelled or inherited. A change whose outcome is unknown fails instead.
    fn answer_parked(&self, buffer: &mut [u8]) {
        for parked in self.state.pending.unpark() {
            let unique = unique(&parked.request);
            let is_pending = self.dispatcher.is_pending(unique);
            if is_pending && let Some((handle, offset)) = direct_write(&parked.request) {
                self.state.inherit_failed_write(handle, offset);
            }
            if !parked.is_repeatable || !is_pending {
                self.dispatcher.refuse(unique, fuser::Errno::EIO);
                continue;
            }
            // The buffer provides the alignment. Its start must stay empty.
            let request = &mut buffer[HEADER_LEN..][..parked.request.len()];
            request.copy_from_slice(&parked.request);
            self.dispatch(request);
            if parked.is_signalled {
                self.state.interrupts.signal(unique);
            }
        }
    }
}

impl AsFd for Device {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.dispatcher.as_fd()
    }
}

impl Device {
    /// Creates a device that is stopped.
    pub fn new(dispatcher: Dispatcher<FileSystem>, state: Arc<MountState>) -> Device {
        let buffers =
            (0..reader_count(Computer::current())).map(|_| state.restart.store.add_buffer());
        Device(Arc::new(Shared {
            buffers: Mutex::new(buffers.collect()),
            dispatcher,
            state,
            threads: Mutex::default(),
            is_stopped: AtomicBool::new(true),
            ended: watch::Sender::new(None),
        }))
    }

    /// Answers the parked requests and reads new ones. Does nothing if the device is running.
    pub async fn start(&self) {
        if !self.0.is_stopped.load(Ordering::SeqCst) {
            return;
        }
        // A stop may have been abandoned at any step.
        self.threads_ended().await;
        if self.0.state.pending.keeps_unanswered() {
            self.0.state.tasks.ended().await;
        }
        self.0.is_stopped.store(false, Ordering::SeqCst);
        self.0
            .state
            .closes
            .queue
            .get_or_init(|| RequestQueue(Arc::downgrade(&self.0)));
        let mut buffers = std::mem::take(&mut *lock(&self.0.buffers));
        self.0.answer_parked(buffers[0].bytes());
        for (number, mut buffer) in buffers.into_iter().enumerate() {
            let reads = Arc::<AtomicU64>::default();
            let shared = self.0.clone();
            let counted = reads.clone();
            let read = move || {
                if let Err(errno) = shared.read_requests(buffer.bytes(), &counted) {
                    shared.ended.send_replace(Some(errno));
                }
                lock(&shared.buffers).push(buffer);
            };
            match thread::Builder::new()
                .name(format!("fuser-{number}"))
                .spawn(read)
            {
                Ok(thread) => lock(&self.0.threads).push((thread, reads)),
                Err(_) => self
                    .0
                    .ended
                    .send_modify(|ended| *ended = Some(Errno::AGAIN)),
            }
        }
    }

    /// Stops reading, waits for the changes in progress, and parks the other requests. Those may be waiting for a
    /// lock, or for a request that is no longer read.
    pub async fn stop(&self) {
        self.0.is_stopped.store(true, Ordering::SeqCst);
        self.threads_ended().await;
        let state = &self.0.state;
        while !state.pending.try_park() {
            sleep(POLL_INTERVAL).await;
        }
        std::mem::take(&mut *lock(&state.tasks.cancel)).cancel();
        state.tasks.ended().await;
    }

    async fn threads_ended(&self) {
        let wake_remaining = || {
            let mut threads = lock(&self.0.threads);
            threads.retain(|(thread, _)| !thread.is_finished());
            threads.iter().for_each(|(thread, _)| wake(thread));
            threads.len()
        };
        while wake_remaining() > 0 {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the file system is unmounted or the connection fails. Cancel-safe.
    pub async fn ended(&self) -> io::Result<()> {
        let mut ended = self.0.ended.subscribe();
        let errno = ended.wait_for(Option::is_some).await.map(|errno| *errno);
        match errno {
            Ok(Some(errno)) if errno != Errno::NODEV => Err(errno.into()),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_computer_has_more_readers() {
        assert_eq!(
            [Computer::SMALL, Computer::LARGE].map(reader_count),
            [2, 16]
        );
    }
}
