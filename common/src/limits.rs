//! Limits and timeouts, each with its reason. The relations between them are checked at compile time.

use std::time::Duration;

pub use crate::deprecated::limits::*;

/// A checksum covers this many bytes (the last one of a chunk may cover fewer): small enough
/// that a small read verifies little, large enough that checksums are 1/16,384 of the data.
pub const BLOCK_LEN: usize = 64 << 10;

/// A frame of a bulk stream holds at most this much data: the size of one disk write.
pub const FRAME_LEN_MAX: usize = 1 << 20;

/// A chunk is at most this long, and no extent crosses a multiple of it in its file.
pub const CHUNK_LEN_MAX: u32 = 64 << 20;

/// A chunk up to this long is sent in one message and stored in a segment.
pub const SMALL_CHUNK_LEN_MAX: usize = BLOCK_LEN;

/// A chunk may be flushed this often before it is sealed; each flush record is a sector of its own.
pub const FLUSHES_MAX: u32 = 15;

/// Contiguous runs that a chunk can occupy in its file. Each flush can end one.
pub const FILE_RUNS_MAX: usize = FLUSHES_MAX as usize + 1;

/// A file up to this long lives inline in the metadata.
pub const INLINE_LEN_MAX: usize = 256;

/// An extent up to this long may be staged: stored inline until the leader moves it to a chunk.
#[doc(hidden)]
pub const STAGED_LEN_MAX: usize = 16 << 10;

/// The data that a client stages in one commit, in several extents if necessary. It holds four pages of a typical
/// database log, because PostgreSQL logs whole table pages after each checkpoint.
#[doc(hidden)]
pub const STAGED_COMMIT_LEN_MAX: usize = 32 << 10;

/// The length of a file: offsets fit a signed 64-bit integer, as in POSIX.
pub const FILE_LEN_MAX: u64 = i64::MAX as u64;

/// A name in a directory, in bytes, as in POSIX.
pub const NAME_LEN_MAX: usize = 255;

/// A path, in bytes, as in POSIX (PATH_MAX counts a NUL that we do not send).
pub const PATH_LEN_MAX: usize = 4096;

/// Directory nesting depth. It exceeds what a path can name, since each level takes two bytes. Every mutation
/// updates the counters of all ancestors.
pub const DIRECTORY_DEPTH_MAX: usize = 4_096;

/// Symbolic links followed in one resolution, as in Linux.
pub const SYMLINKS_MAX: u32 = 40;

/// The value of an extended attribute, and the list of all names of an inode, as in Linux.
pub const XATTR_LEN_MAX: usize = 64 << 10;

/// Extended attributes set together with a new file: the most whose NUL-terminated names fit in a name list.
pub const XATTRS_MAX: usize = XATTR_LEN_MAX / 2;

/// Hard links of one inode, as in ext4.
pub const LINKS_MAX: u32 = 65_000;

/// Metadata shards of a cluster. Each costs its members a database, and a transaction may involve all of them.
pub const SHARDS_MAX: u32 = 64;

/// Schedules of one directory.
pub const SCHEDULES_PER_DIRECTORY_MAX: usize = 16;

/// Directories in one `Settled` reply (those with their own settings, and their ancestors): about a megabyte.
pub const SETTLED_MAX: usize = 100_000;

/// Operations in one atomic list.
pub const LIST_OPS_MAX: usize = 1_000;

/// Operations in an atomic list that only moves or removes names, so that a large directory can be restored
/// from a snapshot in one step.
pub const LIST_NAMES_MAX: usize = 10_000;

/// Changes in one transaction, and preconditions in one transaction. All are applied by one command.
pub const TRANSACTION_STEPS_MAX: usize = LIST_OPS_MAX;

/// Entries that `rm -r` removes and `mkdir -p` creates in one transaction.
pub const TRANSACTION_ENTRIES_MAX: usize = LIST_NAMES_MAX;

/// Extents in one command: about half a megabyte with three receipts each.
pub const EXTENTS_PER_COMMAND_MAX: usize = 1_000;

/// Open request numbers of a session.
pub const OPEN_REQUESTS_MAX: u64 = 1_024;

/// Chunks that a session renewal may list as open below its marks. Each takes one key in the state.
pub const OPEN_CHUNKS_MAX: usize = 1_024;

/// Chunk ids in one range of a session.
pub const RANGE_CHUNKS_MAX: u32 = 65_536;

/// Groups of one user, as Linux allows.
pub const GROUPS_MAX: usize = 65_536;

/// One entry of the Raft log.
pub const RAFT_ENTRY_LEN_MAX: usize = 4 << 20;

/// One message on a request stream, either way: an entry of the Raft log with its head fits.
pub const MESSAGE_LEN_MAX: usize = RAFT_ENTRY_LEN_MAX + (64 << 10);

/// A mutation request. It fits in a Raft entry with space for what the leader adds.
pub const MUTATION_LEN_MAX: usize = 2 << 20;

/// Concurrent requests that a server handles for one connection; more wait on the stream.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 1_024;

/// Entries of one directory page.
pub const PAGE_ENTRIES_MAX: usize = 4_096;

/// Bulk streams of one connection open at a time.
pub const BULK_STREAMS_MAX: u32 = 256;

/// Members of a replicated placement group. It is part of the wire format, as the length of an array.
pub const REPLICAS_MAX: usize = 8;

/// Members of an erasure-coded placement group: data and parity fragments together.
pub const FRAGMENTS_MAX: usize = 16;

/// Parity fragments of a chunk. Health reports count m spare fragments as m + 1 replicas, so this is below
/// [`REPLICAS_MAX`].
pub const PARITY_MAX: usize = 6;

/// A chunk of this length is erasure-coded as it is, whatever its padding. A file that stores less stays replicated.
pub const ERASURE_CHUNK_LEN_MIN: u32 = 4 << 20;

/// Placement groups of one pool: rows are fetched whole by a new client (1 M × 40 B).
pub const PG_COUNT_MAX: u32 = 1 << 20;

/// Chunks in one garbage collection request, reply or command. Looking them all up takes a few milliseconds.
pub const GC_CHUNKS_MAX: usize = 1_000;

/// A chunk write stream that is idle for this long is aborted, because it holds a thread and buffers.
pub const STREAM_SILENCE_MAX: Duration = Duration::from_secs(300);

/// A session that was not renewed for this long is ended by the leader.
pub const SESSION_LEASE: Duration = Duration::from_secs(60);

/// Open sessions per certificate; each client process has one. Every session takes keys in the state and must
/// be renewed.
pub const SESSIONS_PER_CERTIFICATE_MAX: usize = 4_096;

/// Inodes that one session may have open: enough for a few thousand processes. The leader tracks each.
pub const OPEN_INODES_MAX: usize = 65_536;

/// Unnamed files of one session. A single command deletes them all when the session ends.
pub const UNNAMED_FILES_MAX: usize = 4_096;

/// The leader answers a lock wait after this long, and the client repeats it. It is well below the client's
/// timeout per attempt.
pub const LOCK_WAIT: Duration = Duration::from_secs(1);

/// Locks of one kind on one file. Every lock and unlock scans them all.
pub const LOCKS_PER_FILE_MAX: usize = 4_096;

/// Locks per session. A single command releases them all when the session ends.
pub const LOCKS_PER_SESSION_MAX: u64 = 16_384;

/// Snapshots per directory. Any mutation after a new snapshot may write the list of them.
pub const SNAPSHOTS_PER_DIRECTORY_MAX: usize = 4_096;

/// Holds per snapshot, and the length of a hold's name in bytes.
pub const SNAPSHOT_HOLDS_MAX: usize = 64;

/// Days ahead that a non-admin user may lock a snapshot. Its space cannot be freed before then.
pub const SNAPSHOT_LOCK_DAYS_MAX: u64 = 30;

/// How often a client renews: several losses in a row do not end a session.
pub const SESSION_RENEW_EVERY: Duration = Duration::from_secs(10);

/// How often a client pings on its invalidation stream. After a leader dies, its successor needs at least
/// half a second before it serves.
pub const INVALIDATION_PING_INTERVAL: Duration = Duration::from_millis(200);

/// A client trusts its cache for this long after sending a ping that was answered. By then it must have
/// dropped the whole cache.
pub const INVALIDATION_LEASE: Duration = Duration::from_millis(800);

/// The leader closes an invalidation stream that is silent, or does not acknowledge an invalidation, for this
/// long. A dead client therefore delays one mutation by at most this much. The margin over the lease gives
/// the client time to drop its cache.
pub const INVALIDATION_TIMEOUT: Duration = Duration::from_millis(1_200);

/// Inodes and names that one invalidation stream may register, or half of the leader's budget if that is more.
pub const WATCHED_MAX: usize = 4 << 20;

/// Inodes and names tracked for all invalidation streams together, on a small machine.
pub const WATCHED_IN_ALL_MAX: usize = 8 << 20;

/// Inodes and names in one invalidation message.
pub const PUSHED_AT_ONCE_MAX: usize = 200;

/// How often a dataserver sends a heartbeat.
pub const HEARTBEAT_EVERY: Duration = Duration::from_secs(1);

/// Clients stop writing to a disk with less than this percentage free. The rest is reserved for repair (down
/// to 2 %) and for compaction and deletion (down to 0.5 %), without which a full disk would stay full.
pub const CLIENT_FREE_PERCENT: u8 = 5;

/// The reserve in bytes on a disk of `total` bytes. A chunk grows only while its data fits outside the reserve.
pub const fn kept_from_clients(total: u64) -> u64 {
    total / 1_000 * (CLIENT_FREE_PERCENT as u64 * 10)
}

/// The bytes that backfill and conversion leave free on a disk of `total` bytes: a tenth, or more if clients could not
/// write two chunks then.
#[doc(hidden)]
pub fn kept_from_copies(total: u64) -> u64 {
    let two_chunks = kept_from_clients(total) + 2 * u64::from(CHUNK_LEN_MAX);
    two_chunks.clamp(total / 10, total / 4)
}

/// A dataserver is down after this long without a heartbeat.
pub const DOWN_AFTER: Duration = Duration::from_secs(5);

/// A dataserver that has not reached the metaservers for this long refuses writes.
pub const WRITE_LEASE: Duration = Duration::from_secs(4);

/// The delay between marking a chunk for deletion and deleting it. By then, a reader that fetched its extents
/// earlier has finished or has learned that the file is gone.
pub const DELETE_GRACE: Duration = Duration::from_secs(300);

/// The space of a deleted file is freed within about this time, unless the metaservers are configured with
/// another grace period.
pub const FREED_AFTER: Duration = SESSION_LEASE.saturating_add(DELETE_GRACE);

/// A capability for an id range lives this long; ranges are renewed before.
pub const CAPABILITY_LIFE: Duration = Duration::from_secs(24 * 3600);

/// The lifetime of an open-file token. Clients renew it while the file is open.
pub const OPEN_FILE_TOKEN_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// Open-file tokens per request, which may read one file and write another.
pub const OPEN_FILE_TOKENS_MAX: usize = 4;

/// Files in one access time update. Each is looked up when the update is applied.
pub const ACCESSED_MAX: usize = 512;

/// The lifetime of a file ticket. Clients redeem it immediately.
pub const TICKET_LIFE: Duration = Duration::from_secs(5);

/// Unredeemed tickets per dataserver. Beyond this, reads go over the network.
pub const TICKETS_MAX: usize = 1_024;

/// Tickets that a dataserver redeems concurrently. Further callers wait to be accepted.
pub const REDEEMED_AT_ONCE_MAX: usize = 64;

/// A ticket is redeemed within this, or the socket is closed.
pub const REDEEM_WAIT: Duration = Duration::from_secs(1);

/// Chunk files that a client keeps open: far fewer than a process may have open.
pub const KEPT_FILES_MAX: usize = 64;

/// A client keeps a chunk file open for this long: a deleted chunk takes space until then.
pub const FILE_KEPT_FOR: Duration = Duration::from_secs(60);

const _: () = {
    assert!(FRAME_LEN_MAX.is_multiple_of(BLOCK_LEN));
    assert!((CHUNK_LEN_MAX as usize).is_multiple_of(FRAME_LEN_MAX));
    assert!(
        SMALL_CHUNK_LEN_MAX <= BLOCK_LEN,
        "a small chunk has one checksum"
    );
    assert!(PARITY_MAX < REPLICAS_MAX);
    assert!(INLINE_LEN_MAX < SMALL_CHUNK_LEN_MAX);
    assert!(DIRECTORY_DEPTH_MAX * 2 > PATH_LEN_MAX);
    assert!(MUTATION_LEN_MAX * 2 <= RAFT_ENTRY_LEN_MAX);
    assert!(XATTR_LEN_MAX * 2 < MUTATION_LEN_MAX);
    assert!(
        OPEN_INODES_MAX * 9 < MUTATION_LEN_MAX,
        "a renewal with all of them is a request"
    );
    assert!(PAGE_ENTRIES_MAX * (NAME_LEN_MAX + 256) < MESSAGE_LEN_MAX);
    assert!(SESSION_RENEW_EVERY.as_secs() * 3 < SESSION_LEASE.as_secs());
    assert!(INVALIDATION_PING_INTERVAL.as_millis() * 3 < INVALIDATION_LEASE.as_millis());
    assert!(INVALIDATION_LEASE.as_millis() * 5 / 4 < INVALIDATION_TIMEOUT.as_millis());
    assert!(PUSHED_AT_ONCE_MAX * (NAME_LEN_MAX + 16) + 32 < u16::MAX as usize);
    assert!(
        WRITE_LEASE.as_secs() < DOWN_AFTER.as_secs(),
        "the lease ends before the substitute starts"
    );
    assert!(
        DELETE_GRACE.as_secs() > 2 * SESSION_LEASE.as_secs(),
        "longer than any lease"
    );
    assert!(HEARTBEAT_EVERY.as_secs() * 2 < WRITE_LEASE.as_secs());
    assert!(
        REDEEM_WAIT.as_secs() < TICKET_LIFE.as_secs(),
        "a ticket outlives the wait for the socket"
    );
};
