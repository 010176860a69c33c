//! Records the requests that were read from the kernel and are not answered yet, so that none is lost with the process.
//!
//! The kernel's own resending (Linux 6.9) is not needed for this.

use super::device::RequestQueue;
use super::order::Arrivals;
use crate::restart::entry::Entry;
use crate::restart::store::{Record, Store};
use fuser::{FileHandle, INodeNo, ReplyObserver, RequestId, WriteFlags};
use quarry_common::sync::lock;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;

/// The length of `fuse_in_header`.
pub const HEADER_LEN: usize = 40;

/// The opcode of a write.
const WRITE: u32 = 16;

/// The offsets of `fh`, `offset` and `write_flags` in a write request, and the end of those fields (`fuse_write_in`).
const WRITE_HANDLE_AT: usize = HEADER_LEN;
const WRITE_OFFSET_AT: usize = HEADER_LEN + 8;
const WRITE_FLAGS_AT: usize = HEADER_LEN + 20;
const WRITE_FIELDS_END: usize = HEADER_LEN + 24;

/// The bit in a request's counter that says that its caller received a signal. The other bits count crashes.
const SIGNALLED: u64 = 1 << 63;

/// A request that was in progress in this many crashes may be their cause, and is not repeated.
const CRASHES_MAX: u64 = 3;

/// Whether an unanswered request can be cancelled or repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// The request can be repeated, but a pause waits for it.
    Closing,
    /// The request can be cancelled and repeated.
    Idempotent,
    /// The request must not be applied twice.
    Change,
}

fn field<const LEN: usize>(request: &[u8], at: usize) -> [u8; LEN] {
    std::array::from_fn(|index| request[at + index])
}

/// Classifies a request by its opcode (include/uapi/linux/fuse.h). `None` if it needs no reply.
fn kind(request: &[u8]) -> Option<Kind> {
    match u32::from_ne_bytes(field(request, 4)) {
        // An empty buffer, FORGET, INTERRUPT, BATCH_FORGET
        0 | 2 | 36 | 42 => None,
        // RELEASE, FSYNC, FLUSH, RELEASEDIR, FSYNCDIR
        18 | 20 | 25 | 29 | 30 => Some(Kind::Closing),
        // LOOKUP, GETATTR, READLINK, OPEN, READ, STATFS, GETXATTR, LISTXATTR, OPENDIR, READDIR
        1 | 3 | 5 | 14 | 15 | 17 | 22 | 23 | 27 | 28 => Some(Kind::Idempotent),
        // GETLK, SETLK, SETLKW, ACCESS, READDIRPLUS, LSEEK, STATX
        31..=34 | 44 | 46 | 52 => Some(Kind::Idempotent),
        _ => Some(Kind::Change),
    }
}

fn is_write(request: &[u8]) -> bool {
    u32::from_ne_bytes(field(request, 4)) == WRITE
}

/// The handle and the offset of a saved request, if it is a write that bypasses the page cache.
pub fn direct_write(request: &[u8]) -> Option<(FileHandle, u64)> {
    // Release 0.5.0 and earlier save only the header.
    if !is_write(request) || request.len() < WRITE_FIELDS_END {
        return None;
    }
    let flags = WriteFlags::from_bits_retain(u32::from_ne_bytes(field(request, WRITE_FLAGS_AT)));
    let handle = FileHandle(u64::from_ne_bytes(field(request, WRITE_HANDLE_AT)));
    let offset = u64::from_ne_bytes(field(request, WRITE_OFFSET_AT));
    flags
        .contains(WriteFlags::FUSE_WRITE_LOCKOWNER)
        .then_some((handle, offset))
}

/// The id of a request.
pub fn unique(request: &[u8]) -> RequestId {
    RequestId(u64::from_ne_bytes(field(request, 8)))
}

/// As much of the request at the start of a buffer as is needed to answer it later.
pub fn saved_part(buffer: &[u8]) -> Option<&[u8]> {
    match kind(buffer)? {
        Kind::Change if is_write(buffer) => buffer.get(..WRITE_FIELDS_END.min(buffer.len())),
        Kind::Change => buffer.get(..HEADER_LEN),
        _ => buffer.get(..HEADER_LEN.max(u32::from_ne_bytes(field(buffer, 0)) as usize)),
    }
}

/// The unanswered requests.
#[derive(Debug)]
pub struct PendingRequests {
    store: Arc<Store>,
    requests: Mutex<BTreeMap<u64, (Vec<u8>, Record)>>,
    arrivals: Mutex<Arrivals>,
    write_answered: Notify,
    /// Whether no task works on them.
    is_parked: AtomicBool,
}

/// A request that no task works on.
pub struct Parked {
    pub request: Vec<u8>,
    pub is_repeatable: bool,
    pub is_signalled: bool,
}

impl PendingRequests {
    /// Creates an empty set, which is parked.
    pub fn new(store: Arc<Store>) -> PendingRequests {
        PendingRequests {
            store,
            requests: Mutex::default(),
            arrivals: Mutex::default(),
            write_answered: Notify::new(),
            is_parked: AtomicBool::new(true),
        }
    }

    /// Adds a request before it is handled.
    pub fn add(&self, request: &[u8], counter: u64) {
        if let Some(part) = saved_part(request) {
            let record = self.store.add(&Entry::Request(part.to_vec()));
            record.counter().store(counter, Ordering::Relaxed);
            lock(&self.requests).insert(unique(part).0, (part.to_vec(), record));
        }
        lock(&self.arrivals).add(unique(request));
    }

    /// Adds a request of the previous process.
    pub fn inherit(&self, request: &[u8], counter: u64, is_takeover: bool) {
        self.add(request, counter + u64::from(!is_takeover));
    }

    /// Whether a request is unanswered.
    pub fn contains(&self, unique: RequestId) -> bool {
        lock(&self.requests).contains_key(&unique.0)
    }

    /// Records that a request's caller received a signal, which the kernel reports only once.
    pub fn handle_signal(&self, unique: RequestId) {
        if let Some((_, record)) = lock(&self.requests).get(&unique.0) {
            record.counter().fetch_or(SIGNALLED, Ordering::Relaxed);
        }
    }

    /// Waits for the replies to the writes to a file that the kernel has queued before `request`.
    pub async fn wait_for_earlier_writes(
        &self,
        request: RequestId,
        file: INodeNo,
        queue: Option<&RequestQueue>,
    ) {
        if let Some(queue) = queue.filter(|_| !lock(&self.arrivals).are_complete(request)) {
            queue.wait_for_readers().await;
            lock(&self.arrivals).skip_to(request);
        }
        let is_write_to_file =
            |other: &[u8]| is_write(other) && u64::from_ne_bytes(field(other, 16)) == file.0;
        loop {
            let answered = self.write_answered.notified();
            if !lock(&self.requests)
                .range(..request.0)
                .any(|(_, (other, _))| is_write_to_file(other))
            {
                return;
            }
            answered.await;
        }
    }

    /// Allows cancelling the requests' tasks without a reply, if all are idempotent. Returns whether they are.
    pub fn try_park(&self) -> bool {
        let requests = lock(&self.requests);
        let mut kinds = requests.values().map(|(request, _)| kind(request));
        let can_park = kinds.all(|kind| kind == Some(Kind::Idempotent));
        self.is_parked.fetch_or(can_park, Ordering::SeqCst);
        can_park
    }

    /// Returns the parked requests, which the caller must answer or repeat.
    pub fn unpark(&self) -> Vec<Parked> {
        if !self.is_parked.swap(false, Ordering::SeqCst) {
            return Vec::new();
        }
        let parked = |(request, record): &(Vec<u8>, Record)| {
            let counter = record.counter().load(Ordering::Relaxed);
            Parked {
                request: request.clone(),
                is_repeatable: kind(request) != Some(Kind::Change)
                    && counter & !SIGNALLED < CRASHES_MAX,
                is_signalled: counter & SIGNALLED != 0,
            }
        };
        lock(&self.requests).values().map(parked).collect()
    }
}

impl ReplyObserver for PendingRequests {
    fn replied(&self, unique: RequestId) {
        let answered = lock(&self.requests).remove(&unique.0);
        if answered.is_some_and(|(request, _)| is_write(&request)) {
            self.write_answered.notify_waiters();
        }
    }

    fn keeps_unanswered(&self) -> bool {
        self.is_parked.load(Ordering::SeqCst)
    }
}
