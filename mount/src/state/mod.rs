//! What all requests of a mount share.

pub mod handles;
pub mod listing;
pub mod space;

use crate::coherence::dir_cache::DirCache;
use crate::coherence::dir_refs::{DirRef, DirRefCounts};
use crate::coherence::inodes::InodeTable;
use crate::coherence::invalidator::{INVALIDATE_TIMEOUT, Invalidator};
use crate::coherence::lookup_stats::LookupStats;
use crate::coherence::page_invalidator::PageInvalidator;
use crate::coherence::ttl::{LEASED, SNAPSHOT_TTL, Ttl};
use crate::fs::dir::OpenDir;
use crate::fs::open::OpenFile;
use crate::fuse::attributes;
use crate::permissions::PermissionMode;
use crate::snapshots::SnapshotView;
use crate::state::handles::Handles;
use crate::state::space::SpaceCache;
use fuser::{FileAttr, INodeNo, Notifier};
use quarry_client::{Client, Known};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, FileKind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// Whether reading changes access times.
#[derive(Clone, Copy, Debug)]
pub struct Atimes {
    /// Of files and links.
    pub files: bool,
    /// Of directories.
    pub directories: bool,
}

/// What all requests of a mount share.
pub struct MountState {
    /// The client, as the user of the client file.
    pub client: Client,
    /// Whose rights count.
    pub permissions: PermissionMode,
    /// What the kernel knows.
    pub inodes: Arc<InodeTable>,
    /// Has it drop pages.
    pub page_invalidator: Arc<PageInvalidator>,
    /// Open files.
    pub files: Handles<OpenFile>,
    /// Open directories.
    pub dirs: Handles<OpenDir>,
    /// Listings that the kernel keeps.
    pub dir_cache: Arc<DirCache>,
    /// What snapshots show.
    pub snapshots: SnapshotView,
    /// How long the kernel may believe what it is told, where nobody tells of changes.
    pub ttl: Ttl,
    /// Whether the metaserver is to tell of changes.
    pub uses_invalidations: bool,
    /// Whether the kernel can be told that names have changed: only then it keeps them.
    pub caches_dentries: AtomicBool,
    /// Whether all reads and writes go past the kernel's pages: nothing is to be cached, and files can be mapped all the same.
    pub is_direct: AtomicBool,
    /// What the kernel has looked for lately.
    pub lookup_stats: LookupStats,
    /// Directories that this mount is changing, and which the kernel has locked therefore.
    pub busy_dirs: Arc<DirRefCounts>,
    /// Directories in which the kernel still has names that others have changed, and were told that all know.
    pub stale_dirs: Arc<DirRefCounts>,
    /// The kernel, once it is told of changes.
    pub invalidator: OnceLock<Invalidator>,
    /// How much room there is.
    pub space: SpaceCache,
    /// Whether reading changes the access times of files, and of directories.
    pub atimes: Atimes,
    /// The way to tell the kernel what it did not ask for, once it is mounted.
    pub notifier: OnceLock<Notifier>,
}

/// A name in a directory.
#[derive(Clone, Copy, Debug)]
pub struct Dentry<'a> {
    /// The directory.
    pub parent: InodeId,
    /// The name in it.
    pub name: &'a [u8],
}

impl MountState {
    /// How long the kernel may believe attributes, and a name that leads to them: for long if they are what is known, which the
    /// metaserver would say if it changed. `known` is held until the answer is written, so that what is told meanwhile
    /// reaches the kernel afterwards.
    pub fn ttl_for(&self, known: &Known, named: Option<Dentry<'_>>, attr: &Attr) -> Ttl {
        if self
            .snapshots
            .inodes
            .contains(self.inodes.number(attr.inode))
        {
            return Ttl::of(SNAPSHOT_TTL);
        }
        let now = Instant::now();
        let mut ttl = self.ttl;
        match known.attr(attr.inode, now) {
            // It is to ask again, and wait for the names.
            _ if attr.kind == FileKind::Directory && self.stale_dirs.contains(attr.inode) => {
                ttl.attributes = Duration::ZERO;
            }
            Some(known) if known == attr => ttl.attributes = LEASED,
            // With what was written here and is not committed.
            Some(known) if known.modified_at == attr.modified_at => {}
            // A change has overtaken the answer, and whoever made it may have been told that all know.
            _ if known.watch(now).is_some() => ttl.attributes = Duration::ZERO,
            _ => {}
        }
        if let Some(Dentry { parent, name }) = named
            && self.caches_dentries_in(known, parent)
            && known.name(parent, name, now) == Some(Some(attr.inode))
        {
            ttl.names = LEASED;
        }
        ttl
    }

    /// Whether the kernel may believe for long that there is no such name.
    pub fn caches_negative(&self, known: &Known, Dentry { parent, name }: Dentry<'_>) -> bool {
        self.caches_dentries_in(known, parent)
            && known.name(parent, name, Instant::now()) == Some(None)
    }

    /// At the beginning: whether the kernel can be told of names.
    pub fn set_caches_dentries(&self, can_expire: bool) {
        let keeps = can_expire && self.uses_invalidations;
        self.caches_dentries.store(keeps, Ordering::Relaxed);
    }

    /// Whether the kernel keeps names of whose changes it is told.
    pub fn caches_dentries(&self) -> bool {
        self.caches_dentries.load(Ordering::Relaxed)
    }

    /// Whether names and attributes that nobody asked for yet are worth being told: they are forgotten at once otherwise.
    pub fn uses_readdirplus(&self) -> bool {
        self.caches_dentries() || self.ttl.caches_dentries()
    }

    /// A request of the kernel changes a directory, or two, which it has locked until the answer comes.
    pub fn mark_busy(&self, one: INodeNo, other: Option<INodeNo>) -> DirRef {
        let inode = |number| self.inodes.inode(number);
        self.busy_dirs.mark(inode(one), other.map(inode))
    }

    /// The kernel asks for the attributes of an inode when somebody wants to see them next.
    pub fn invalidate_attrs(&self, inode: InodeId) {
        self.inodes.set_cached_dentry(inode, None);
        let Some(notifier) = self.notifier.get() else {
            return;
        };
        if let Err(error) = notifier.inval_attributes(self.inodes.number(inode)) {
            // Above all that the mount has ended.
            tracing::debug!("inode {inode}: {error}");
        }
    }

    /// The same, by a read that has pages of the inode locked until it is answered: an unmount waits for who waits for those, and the kernel
    /// takes no word while it is unmounted.
    pub async fn invalidate_attrs_bounded(&self, inode: InodeId) {
        self.inodes.set_cached_dentry(inode, None);
        let (Some(notifier), number) = (self.notifier.get().cloned(), self.inodes.number(inode))
        else {
            return;
        };
        let dropping = tokio::task::spawn_blocking(move || notifier.inval_attributes(number));
        if let Ok(Ok(Ok(_))) = timeout(INVALIDATE_TIMEOUT, dropping).await {
            return;
        }
        tracing::debug!("invalidating the attributes of inode {inode} failed or timed out");
    }

    /// Attributes as the kernel wants to have them.
    pub fn file_attr(&self, attr: &Attr) -> FileAttr {
        let number = self.inodes.number(attr.inode);
        let attr = Attr {
            atime: self.client.atime(attr),
            ..attr.clone()
        };
        attributes::file_attr(&attr, number, self.permissions.shown(&attr))
    }

    /// The same attributes, with what was written here and is not committed yet.
    ///
    /// # Errors
    /// The failure of a write.
    pub async fn with_pending_writes(&self, attr: Attr) -> quarry_common::Result<Attr> {
        if attr.kind != FileKind::File {
            return Ok(attr);
        }
        match self.client.shared_if_open(attr.inode) {
            Some(file) => {
                let attr = file.attr().await?;
                self.revalidate_pages(&attr).await;
                Ok(attr)
            }
            None => Ok(attr),
        }
    }
}
