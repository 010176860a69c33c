//! The past: every directory has its snapshots in `.snapshot`, which no listing shows (DESIGN §6).
//!
//! An inode has one number in the present and in all snapshots, so the kernel knows what is in the past by [`SnapshotInodeTable`] of their own.
//! Whatever reads looks there first; whatever changes something asks for an inode of the present ([`MountState::live_inode`]).

mod dir;
mod inodes;

pub use dir::{OpenDir, listed, opened};

use self::inodes::{SnapshotInodeTable, SnapshotKey};
use crate::coherence::inodes::HasXattrs;
use crate::coherence::ttl::SNAPSHOT_TTL;
use crate::fuse::errno::FsResult;
use crate::permissions::access::AccessMask;
use crate::state::MountState;
use crate::state::handles::Handles;
use fuser::{Errno, Generation, INodeNo, ReplyEntry};
use quarry_client::{Client, Point, SNAPSHOT_FOLDER, SharedFile, SnapshotWanted};
use quarry_common::ids::{InodeId, Version};
use quarry_common::wire::meta::{Attr, View};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// What the kernel knows and uses in the past.
#[derive(Default)]
pub struct SnapshotView {
    /// What it knows.
    pub inodes: SnapshotInodeTable<SnapshotInode>,
    /// Open directories.
    pub dirs: Handles<OpenDir>,
    /// Snapshots that were found lately, by directory and name: each path through one asks for it anew.
    found: Mutex<HashMap<(InodeId, Vec<u8>), Found>>,
}

/// A snapshot, when it was asked for, and the attributes of its directory.
type Found = (Point, SnapshotInode, Attr);

/// So many are remembered.
const FOUND_MAX: usize = 1_024;

/// Something in the past.
#[derive(Clone)]
pub struct SnapshotInode {
    /// Sees the snapshot. Of a `.snapshot`, which is in none, it sees the present.
    client: Client,
    /// The inode; of a `.snapshot`, the directory whose snapshots it has.
    inode: InodeId,
    /// The directory in which it was found.
    parent: INodeNo,
    /// What it has, now and for ever.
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

    fn place(&self) -> SnapshotKey {
        match self.client.view() {
            View::Live => (Version(0), self.inode),
            View::Snapshot { at, .. } => (at, self.inode),
        }
    }

    /// Whether it is the directory of a snapshot: its name may lead elsewhere a moment later.
    fn is_snapshot(&self) -> bool {
        matches!(self.client.view(), View::Snapshot { dir, .. } if dir == self.inode)
    }

    /// Its attributes, if the user of the mount may do that with it: bits as access(2) has them.
    pub async fn check(&self, want: u8) -> FsResult<Attr> {
        check(&self.client, self.inode, want).await
    }

    /// Opens a file; `want` as in [`SnapshotInode::check`].
    pub async fn open(&self, want: u8) -> FsResult<(Arc<SharedFile>, Attr)> {
        let attr = self.check(want).await?;
        let name = format!("inode {} in a snapshot", self.inode);
        let file = SharedFile::new(self.client.clone(), self.inode, name)?;
        Ok((file, attr))
    }

    /// The client that sees it, and what it is there.
    pub fn seen(self) -> (Client, InodeId) {
        (self.client, self.inode)
    }
}

/// [`Client::check_access`]; by a client that sees the present, of the `.snapshot` of a directory: who may search the one may list the
/// other.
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
        // As where the directories in one are not counted.
        links: 1,
        has_xattrs: false,
        has_acl: false,
        ..dir
    })
}

/// Answers a lookup.
pub fn found(state: &MountState, reply: ReplyEntry, (snap, attr): (SnapshotInode, Attr)) {
    let names = match snap.is_snapshot() {
        true => Duration::ZERO,
        false => SNAPSHOT_TTL,
    };
    let shown = state.file_attr(&state.register(snap, &attr));
    reply.entry_with_ttls(&SNAPSHOT_TTL, &names, &shown, Generation(0));
}

impl MountState {
    /// An inode that is to be changed.
    ///
    /// # Errors
    /// `EROFS` in the past.
    pub fn live_inode(&self, number: INodeNo) -> Result<InodeId, Errno> {
        match self.snapshots.inodes.contains(number) {
            true => Err(Errno::EROFS),
            false => Ok(self.inodes.inode(number)),
        }
    }

    /// The directory of a name that is to be made, moved or removed.
    ///
    /// # Errors
    /// As [`MountState::live_inode`]; the same for `.snapshot`.
    pub fn live_dir(&self, parent: INodeNo, name: &[u8]) -> Result<InodeId, Errno> {
        match name {
            SNAPSHOT_FOLDER => Err(Errno::EROFS),
            _ => self.live_inode(parent),
        }
    }

    /// Whether a name leads into the past, or is there.
    pub fn is_snapshot_path(&self, parent: INodeNo, name: &[u8]) -> bool {
        name == SNAPSHOT_FOLDER || self.snapshots.inodes.contains(parent)
    }

    /// What such a name leads to.
    pub async fn snapshot_lookup(
        &self,
        parent: INodeNo,
        name: &[u8],
    ) -> FsResult<(SnapshotInode, Attr)> {
        let (client, attr) = match self.snapshots.inodes.get(parent) {
            None => {
                let attr = check(&self.client, self.inodes.inode(parent), 0).await?;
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

    /// The snapshot of a directory that has a name. Nobody is asked if the metaserver would have told of a change.
    async fn find_snapshot(
        &self,
        dir: InodeId,
        parent: INodeNo,
        name: &[u8],
    ) -> FsResult<(SnapshotInode, Attr)> {
        let found = || {
            self.snapshots
                .found
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
        };
        let place = (dir, name.to_vec());
        let known = found().get(&place).cloned();
        let (is_known, asked) = {
            let (reported, now) = (self.client.known(), Instant::now());
            let is_same = |point| reported.is_unchanged(point, dir, now) == Some(true);
            let is_known = known.as_ref().is_some_and(|(point, ..)| is_same(*point));
            (is_known, reported.point(now))
        };
        if let Some((_, snap, attr)) = known.filter(|_| is_known) {
            return Ok((snap, attr));
        }
        let all = self.client.snapshots_of(dir).await?;
        let snapshot = SnapshotWanted::named(name).find(&all);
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

    /// The kernel is told of something in the past: returns its attributes, with the kernel's number of it.
    fn register(&self, snap: SnapshotInode, attr: &Attr) -> Attr {
        let number = self.snapshots.inodes.add_lookup(snap.place(), snap);
        Attr {
            inode: InodeId(number.0),
            ..attr.clone()
        }
    }
}
