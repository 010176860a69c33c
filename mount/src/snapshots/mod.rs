//! Exposes each directory's snapshots under `.snapshot`, which listings do not show.
//!
//! An inode has the same id in the live tree and in every snapshot, so snapshot inodes get their
//! own kernel numbers from [`SnapshotInodeTable`]. Reads check that table first, and changes
//! require a live inode ([`MountState::live_inode`]).

mod dir;
pub mod inodes;

pub use dir::{OpenDir, listed, opened};

use self::inodes::{SnapshotInodeTable, SnapshotKey};
use crate::coherence::inodes::HasXattrs;
use crate::coherence::ttl::SNAPSHOT_TTL;
use crate::fuse::errno::FsResult;
use crate::permissions::access::AccessMask;
use crate::restart::entry::{Entry, SavedSnapshotInode};
use crate::restart::store::{Record, Store};
use crate::state::MountState;
use crate::state::handles::Handles;
use fuser::{Errno, Generation, INodeNo, ReplyEntry};
use quarry_client::{CacheGeneration, Client, SNAPSHOT_FOLDER, SharedFile, SnapshotSelector};
use quarry_common::ids::{InodeId, Version};
use quarry_common::sync::lock;
use quarry_common::wire::meta::{Attr, View};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The mount's state for everything under `.snapshot`.
pub struct SnapshotView {
    /// The snapshot inodes that the kernel has cached.
    pub inodes: SnapshotInodeTable<SnapshotInode>,
    /// Open directories.
    pub dirs: Handles<OpenDir>,
    /// Recently resolved snapshots, by directory and name. Every path through a snapshot looks it
    /// up again.
    found: Mutex<HashMap<(InodeId, Vec<u8>), Found>>,
}

impl SnapshotView {
    /// Creates an empty view.
    pub fn new(store: &Arc<Store>) -> SnapshotView {
        SnapshotView {
            inodes: SnapshotInodeTable::default(),
            dirs: Handles::new(store),
            found: Mutex::default(),
        }
    }
}

/// The cache generation when a snapshot was requested, the snapshot, and its directory's
/// attributes.
type Found = (CacheGeneration, SnapshotInode, Attr);

/// Limit on cached snapshot lookups.
const FOUND_MAX: usize = 1_024;

/// An inode in a snapshot, or a `.snapshot` directory.
#[derive(Clone)]
pub struct SnapshotInode {
    /// A client that reads the snapshot. For `.snapshot` itself, a live client.
    client: Client,
    /// The inode. For `.snapshot`, the directory whose snapshots it lists.
    inode: InodeId,
    /// The directory in which it was looked up.
    parent: INodeNo,
    /// The inode's kinds of extended attributes, which never change.
    pub xattrs: HasXattrs,
}

impl SnapshotInode {
    fn new(client: Client, attr: &Attr, parent: INodeNo) -> SnapshotInode {
        SnapshotInode {
            client,
            inode: attr.inode,
            parent,
            xattrs: HasXattrs::of(attr),
        }
    }

    fn record(&self, store: &Arc<Store>, number: INodeNo) -> Record {
        store.add(&Entry::SnapshotInode(SavedSnapshotInode {
            number: number.0,
            view: self.view(),
            inode: self.inode,
            parent: self.parent.0,
            xattrs: self.xattrs,
        }))
    }

    /// The snapshot. For `.snapshot` itself, the live tree.
    pub fn view(&self) -> View {
        self.client.view()
    }

    fn place(&self) -> SnapshotKey {
        match self.client.view() {
            View::Live => (Version(0), self.inode),
            View::Snapshot { at, .. } => (at, self.inode),
        }
    }

    /// Whether this is the root of a snapshot, whose name may refer to another snapshot at any
    /// moment.
    fn is_snapshot(&self) -> bool {
        matches!(self.client.view(), View::Snapshot { dir, .. } if dir == self.inode)
    }

    /// Returns the attributes if the mount's user has the permissions `want`, given as for
    /// access(2).
    pub async fn check(&self, want: u8) -> FsResult<Attr> {
        check(&self.client, self.inode, want).await
    }

    /// Opens a file. `want` is as in [`SnapshotInode::check`].
    pub async fn open(&self, want: u8) -> FsResult<(Arc<SharedFile>, Attr)> {
        let attr = self.check(want).await?;
        let name = format!("inode {} in a snapshot", self.inode);
        let file = SharedFile::new(self.client.clone(), self.inode, name)?;
        Ok((file, attr))
    }

    /// The client and inode id with which to read it.
    pub fn seen(self) -> (Client, InodeId) {
        (self.client, self.inode)
    }
}

/// Like [`Client::check_access`]. With a live client, checks the directory's `.snapshot`, which
/// anyone with search permission on the directory may list.
async fn check(client: &Client, inode: InodeId, want: u8) -> FsResult<Attr> {
    if client.view() != View::Live {
        return Ok(client.check_access(inode, want).await?);
    }
    if want & AccessMask::WRITE.bits() != 0 {
        return Err(Errno::EROFS.into());
    }
    let dir = client
        .check_access(inode, AccessMask::SEARCH.bits())
        .await?;
    Ok(Attr {
        mode: 0o555,
        size: 0,
        stored: 0,
        // As on file systems that do not count subdirectories.
        links: 1,
        has_xattrs: false,
        has_acl: false,
        ..dir
    })
}

/// Replies to a lookup.
pub fn found(state: &MountState, reply: ReplyEntry, (snap, attr): (SnapshotInode, Attr)) {
    let names = if snap.is_snapshot() { Duration::ZERO } else { SNAPSHOT_TTL };
    let shown = state.file_attr(&state.register(snap, &attr));
    reply.entry_with_ttls(&SNAPSHOT_TTL, &names, &shown, Generation(0));
}

impl MountState {
    /// The live inode for a kernel number, for an operation that changes it.
    ///
    /// # Errors
    /// `EROFS` in a snapshot.
    pub fn live_inode(&self, number: INodeNo) -> Result<InodeId, Errno> {
        if self.snapshots.inodes.contains(number) {
            Err(Errno::EROFS)
        } else {
            Ok(self.inodes.inode(number))
        }
    }

    /// The live directory of a name that is to be created, renamed or removed.
    ///
    /// # Errors
    /// `EROFS` in a snapshot, and for the name `.snapshot`.
    pub fn live_dir(&self, parent: INodeNo, name: &[u8]) -> Result<InodeId, Errno> {
        match name {
            SNAPSHOT_FOLDER => Err(Errno::EROFS),
            _ => self.live_inode(parent),
        }
    }

    /// Whether a name is `.snapshot` or lies below one.
    pub fn is_snapshot_path(&self, parent: INodeNo, name: &[u8]) -> bool {
        name == SNAPSHOT_FOLDER || self.snapshots.inodes.contains(parent)
    }

    /// Looks up `.snapshot` or a name below it.
    pub async fn snapshot_lookup(
        &self,
        parent: INodeNo,
        name: &[u8],
    ) -> FsResult<(SnapshotInode, Attr)> {
        let (client, attr) = match self.snapshots.inodes.get(parent) {
            None => {
                let dir = self.inodes.inode(parent);
                self.hand_over(dir).await?;
                let attr = check(&self.client, dir, 0).await?;
                (self.client.clone(), attr)
            }
            Some(folder) if folder.client.view() == View::Live => {
                return self.find_snapshot(folder.inode, parent, name).await;
            }
            Some(dir) => {
                let attr = dir.client.lookup(dir.inode, name).await?;
                (dir.client, attr)
            }
        };
        Ok((SnapshotInode::new(client, &attr, parent), attr))
    }

    /// Finds a directory's snapshot by name. Uses the cached result if the directory was not
    /// invalidated since.
    async fn find_snapshot(
        &self,
        dir: InodeId,
        parent: INodeNo,
        name: &[u8],
    ) -> FsResult<(SnapshotInode, Attr)> {
        let found = || lock(&self.snapshots.found);
        let place = (dir, name.to_vec());
        let known = found().get(&place).cloned();
        let (is_known, asked) = {
            let cache = self.client.metadata_cache_of(dir);
            let now = Instant::now();
            let is_same = |point| cache.is_unchanged(point, dir, now) == Some(true);
            let is_known = known.as_ref().is_some_and(|(point, ..)| is_same(*point));
            (is_known, cache.generation(now))
        };
        if let Some((_, snap, attr)) = known.filter(|_| is_known) {
            return Ok((snap, attr));
        }
        let all = self.client.snapshots_with_cursors(dir).await?;
        let snapshot = SnapshotSelector::named(name).find(&all);
        let client = self
            .client
            .in_snapshot(snapshot.ok_or(Errno::ENOENT)?, b"/");
        let attr = client.stat_inode(dir).await?;
        let snap = SnapshotInode::new(client, &attr, parent);
        if let Some(asked) = asked {
            let mut found = found();
            if found.len() >= FOUND_MAX {
                found.clear();
            }
            found.insert(place, (asked, snap.clone(), attr.clone()));
        }
        Ok((snap, attr))
    }

    /// Adds a snapshot inode that the kernel got from an earlier process.
    pub fn inherit_snapshot_inode(&self, saved: &SavedSnapshotInode, lookups: u64) {
        let snap = SnapshotInode {
            client: self.client.with_view(saved.view),
            inode: saved.inode,
            parent: INodeNo(saved.parent),
            xattrs: saved.xattrs,
        };
        let inodes = &self.snapshots.inodes;
        let number = INodeNo(saved.number);
        let record = snap.record(&self.restart.store, number);
        inodes.inherit(number, lookups, snap.place(), snap, record);
    }

    /// Counts a lookup of a snapshot inode. Returns its attributes with the kernel's inode number.
    fn register(&self, snap: SnapshotInode, attr: &Attr) -> Attr {
        let record = |number, snap: &SnapshotInode| snap.record(&self.restart.store, number);
        let number = self.snapshots.inodes.add_lookup(snap.place(), snap, record);
        Attr {
            inode: InodeId(number.0),
            ..attr.clone()
        }
    }
}
