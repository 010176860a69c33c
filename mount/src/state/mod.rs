//! The state that all requests of a mount share.

pub mod handles;
pub mod listing;
pub mod space;
pub mod temporary;

use crate::coherence::dir_cache::DirCache;
use crate::coherence::driver::Kernel;
use crate::coherence::driver::moved_dirs::DentryMoves;
use crate::coherence::driver::open_retries::OpenRetries;
use crate::coherence::inodes::{InodeTable, Place};
use crate::coherence::lookup_stats::LookupStats;
use crate::coherence::marks::Marks;
use crate::coherence::ttl::Ttl;
use crate::export::Positions;
use crate::fs::dir::OpenDir;
use crate::fs::open::OpenFile;
use crate::fuse::attributes;
use crate::fuse::device::RequestTasks;
use crate::fuse::interrupts::Interrupts;
use crate::fuse::pending::PendingRequests;
use crate::idle::activity::Activity;
use crate::locks::claims::Claims;
use crate::locks::closes::Closes;
use crate::metrics::Metrics;
use crate::permissions::PermissionMode;
use crate::restart::Restart;
use crate::snapshots::SnapshotView;
use crate::state::handles::Handles;
use crate::state::space::SpaceCache;
use crate::state::temporary::TemporaryFiles;
use fuser::FileAttr;
use quarry_client::{BoxFuture, Client, WritebackCache};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, FileKind};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use tokio::runtime::Handle;

/// Whether reads update access times.
#[derive(Clone, Copy, Debug)]
pub struct Atimes {
    /// For files and symbolic links.
    pub files: bool,
    /// For directories.
    pub directories: bool,
}

/// The state that all requests of a mount share.
pub struct MountState {
    /// For starting background tasks.
    pub itself: Weak<MountState>,
    /// The runtime of those tasks.
    pub runtime: Handle,
    /// The client, acting as the user of the client file.
    pub client: Client,
    /// Answers for delegated directories, with `-o writeback`.
    pub writeback: Option<Arc<WritebackCache>>,
    /// The ids that the cluster squashes on this machine.
    pub squash_cache: Mutex<crate::permissions::squash::SquashCache>,
    /// For each shard, the invalidation stream during which a machine was last allowed to write.
    pub writable_streams: Mutex<HashMap<quarry_common::ids::ShardId, Option<u64>>>,
    /// Where permissions are checked, and as which user.
    pub permissions: PermissionMode,
    /// The inodes that the kernel has cached.
    pub inodes: Arc<InodeTable>,
    /// Keeps the kernel's caches coherent.
    pub kernel: Arc<Kernel>,
    /// Open files.
    pub files: Handles<OpenFile>,
    /// The files that may be mapped for writing.
    pub mappable: Arc<Marks>,
    /// Unnamed files, and new files that may be about to lose their names.
    pub temporary: TemporaryFiles,
    /// Open directories.
    pub dirs: Handles<OpenDir>,
    /// Set with `-o export`.
    pub export: Option<Positions>,
    /// The listings that the kernel has cached.
    pub dir_cache: Arc<DirCache>,
    /// Cached inodes and open directories under `.snapshot`.
    pub snapshots: SnapshotView,
    /// The TTLs of entries that no invalidation covers.
    pub ttl: Ttl,
    /// Whether the mount uses an invalidation stream. False with `-o ttl` and `-o strict`.
    pub uses_invalidations: bool,
    /// The requests in flight, and whether the stream is suspended.
    pub activity: Arc<Activity>,
    /// Whether dentries get long TTLs, which requires a kernel that can expire them.
    pub caches_dentries: AtomicBool,
    /// Whether the kernel can map a file that was opened for direct IO (Linux 6.6).
    pub maps_direct_files: AtomicBool,
    /// Statistics of recent lookups.
    pub lookup_stats: LookupStats,
    /// Marked during a rename between directories, for which the kernel holds a lock of the whole mount.
    pub moving: Arc<Marks<()>>,
    /// The moves of dentries that may have failed.
    pub dentry_moves: DentryMoves,
    /// The opens that the kernel is about to retry.
    pub open_retries: OpenRetries,
    /// Finishes queued closes for the clients that want their locks.
    pub closes: Closes,
    /// Keeps databases that share memory on one machine.
    pub claims: Claims,
    /// Files that are open for reading, or are being opened. No program can see the pages of any other file.
    pub readable: Arc<Marks>,
    /// Files for whose lock a write-only descriptor is waiting.
    pub awaiting_lock: Arc<Marks>,
    /// The names that local requests are changing, possibly across shards.
    pub changing_names: Arc<Marks<Place>>,
    /// The cluster's capacity and free space.
    pub space: SpaceCache,
    /// Whether reads update access times.
    pub atimes: Atimes,
    /// The unanswered requests.
    pub pending: Arc<PendingRequests>,
    /// The signals that their callers receive.
    pub interrupts: Arc<Interrupts>,
    /// The tasks of those that wait.
    pub tasks: RequestTasks,
    /// The state for a takeover or crash recovery.
    pub restart: Restart,
    /// Counts requests and data.
    pub metrics: Arc<Metrics>,
}

/// A name in a directory.
#[derive(Clone, Copy, Debug)]
pub struct Dentry<'a> {
    /// The directory.
    pub parent: InodeId,
    /// The name.
    pub name: &'a [u8],
}

impl MountState {
    /// Starts a background task, unless the mount has ended.
    pub fn spawn<F: Future + Send + 'static>(&self, task: impl FnOnce(Arc<MountState>) -> F) {
        if let Some(running) = self.itself.upgrade().map(task) {
            let running: BoxFuture<'static> = Box::pin(async move { drop(running.await) });
            self.runtime.spawn(running);
        }
    }

    /// Whether all IO bypasses the page cache: caching is off, and the kernel can still map such files.
    pub fn is_direct(&self) -> bool {
        self.ttl == Ttl::NONE && self.maps_direct_files.load(Ordering::Relaxed)
    }

    /// Converts attributes to the kernel's format.
    pub fn file_attr(&self, attr: &Attr) -> FileAttr {
        let number = self.inodes.number(attr.inode);
        let attr = Attr {
            atime: self.client.atime(attr),
            stored: attr.stored.max(self.may_hide_data(attr).into()),
            ..attr.clone()
        };
        attributes::file_attr(&attr, number, self.permissions.shown(&attr))
    }

    /// Adds this mount's uncommitted writes to a file's attributes.
    ///
    /// # Errors
    /// The error of a failed write.
    pub async fn with_pending_writes(&self, attr: Attr) -> quarry_common::Result<Attr> {
        if attr.kind != FileKind::File {
            return Ok(attr);
        }
        match self.file_if_open(attr.inode) {
            Some(file) => {
                let attr = self.attr_of(&file).await?;
                self.revalidate_pages(&attr).await;
                Ok(attr)
            }
            None => Ok(attr),
        }
    }
}
