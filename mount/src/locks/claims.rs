//! Keeps a database on one machine if its processes coordinate through shared memory.
//!
//! The kernel reports neither a shared mapping nor a store to it, so the mount recognizes such databases by the names that
//! their formats prescribe. It *claims* the file with an exclusive lock on the last possible byte, whose owner is the
//! whole mount. The claim ends with the last handle that needs it.

use crate::coherence::marks::Marks;
use crate::fs::open::OpenFile;
use crate::fuse::errno::FsResult;
use crate::restart::entry::Risk;
use crate::state::MountState;
use fuser::{Errno, FileHandle};
use quarry_common::ids::{InodeId, LockOwner};
use quarry_common::locks::{END, LockKind, LockMode};
use quarry_common::sync::lock;
use quarry_common::wire::meta::Lock;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The owner of all claims. The kernel's owners are random.
pub const CLAIM: LockOwner = LockOwner(u64::MAX);

/// The interval between log lines about one file, whose program may keep retrying.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// The unit of an LMDB lock table, in bytes.
const LMDB_SLOT_LEN: u64 = 64;

/// A kind of database, for the log.
struct Database {
    name: &'static str,
    remedy: &'static str,
}

const SQLITE: Database = Database {
    name: "an SQLite database in WAL mode",
    remedy: "run 'PRAGMA journal_mode=DELETE'",
};
const LMDB: Database = Database {
    name: "an LMDB environment",
    remedy: "open it read-only",
};

/// A file that a database shares as memory.
#[derive(Clone, Debug)]
pub enum SharedMemory {
    SqliteWalIndex,
    /// With the name of its data file.
    LmdbLockTable(Box<[u8]>),
}

impl SharedMemory {
    /// Classifies a file by its name.
    pub fn named(name: &[u8]) -> Option<SharedMemory> {
        if name.ends_with(b"-shm") {
            return Some(SharedMemory::SqliteWalIndex);
        }
        let data = if name == b"lock.mdb" { b"data.mdb" } else { name.strip_suffix(b"-lock")? };
        Some(SharedMemory::LmdbLockTable(data.into()))
    }
}

/// The claims of a mount.
#[derive(Default)]
pub struct Claims {
    /// Held while a handle joins or leaves a claim.
    pub changing: Mutex<()>,
    /// The data files of the LMDB environments that a process has joined.
    pub lmdb_data: Arc<Marks>,
    last_warning: Mutex<Option<(InodeId, Instant)>>,
}

impl OpenFile {
    /// Whether this handle needs its file to be claimed.
    pub fn has_claim(&self) -> bool {
        lock(&self.lockers).contains_key(&CLAIM)
    }
}

impl MountState {
    /// Claims a file if `wanted` is the lock that each process of its database holds while it has the file mapped.
    ///
    /// # Errors
    /// `EAGAIN` if another mount has the claim.
    pub async fn claim_for(
        &self,
        handle: FileHandle,
        open: &OpenFile,
        wanted: &Lock,
    ) -> FsResult<()> {
        let inode = open.file.inode();
        let database = match (self.inodes.shared_memory(inode), wanted.start, wanted.end) {
            _ if open.has_claim() => return Ok(()),
            (Some(SharedMemory::SqliteWalIndex), 128, 129) => SQLITE,
            (Some(SharedMemory::LmdbLockTable(data)), 0, 1)
                if wanted.mode == LockMode::Shared && self.is_lmdb_writer(open, &data).await? =>
            {
                LMDB
            }
            _ => return Ok(()),
        };
        self.claim(handle, open, wanted.pid, database).await
    }

    /// Claims the lock tables of an LMDB data file that is being opened for writing. A writer takes its lock first, so it
    /// passes for a reader if another process has the data file open.
    ///
    /// # Errors
    /// `EAGAIN` if another mount has the claim.
    pub async fn claim_lmdb_tables(&self, data: InodeId) -> FsResult<()> {
        for (handle, table) in self.files.all() {
            if table
                .lmdb_data
                .get()
                .is_some_and(|mark| mark.inode() == data)
                && !table.has_claim()
            {
                self.claim(FileHandle(handle), &table, 0, LMDB).await?;
            }
        }
        Ok(())
    }

    async fn claim(
        &self,
        handle: FileHandle,
        open: &OpenFile,
        pid: u32,
        database: Database,
    ) -> FsResult<()> {
        let inode = open.file.inode();
        {
            let _changing = lock(&self.claims.changing);
            self.add_locker(handle, CLAIM);
        }
        let claim = Lock {
            kind: LockKind::Ranges,
            owner: CLAIM,
            start: END - 1,
            end: END,
            mode: LockMode::Exclusive,
            pid,
        };
        let granted = open.file.try_lock(claim).await;
        if let Ok(Some(_)) = granted {
            self.mark_risk(open, Risk::Locks);
            return Ok(());
        }
        lock(&open.lockers).remove(&CLAIM);
        granted?;
        let mut last = lock(&self.claims.last_warning);
        if last.is_none_or(|(of, at)| of != inode || at.elapsed() >= WARN_EVERY) {
            *last = Some((inode, Instant::now()));
            tracing::warn!(
                "refusing a lock: inode {inode} is the shared memory of {} that another machine has open, and machines cannot \
                 share memory: close the database there, or {}",
                database.name,
                database.remedy
            );
        }
        Err(Errno::EAGAIN.into())
    }

    /// Whether a file is the lock table of an LMDB environment that this machine is opening for writing. Readers, of which
    /// there may be many, have opened the data file read-only by now.
    async fn is_lmdb_writer(&self, open: &OpenFile, data: &[u8]) -> FsResult<bool> {
        let table = open.file.attr_placed().await?;
        if data.is_empty() || table.size == 0 || !table.size.is_multiple_of(LMDB_SLOT_LEN) {
            return Ok(false);
        }
        let data = Box::pin(self.lookup(None, self.inodes.number(table.parent), data)).await?;
        Ok(data.is_some_and(|data| {
            open.lmdb_data
                .get_or_init(|| self.claims.lmdb_data.mark(data.inode));
            self.mappable.contains(data.inode) || !self.readable.contains(data.inode)
        }))
    }
}
