//! Lists `.snapshot` and the directories inside snapshots.

use super::{SnapshotInode, inodes};
use crate::fs::dir::{DOTS, DirReply};
use crate::fuse::attributes::file_type;
use crate::fuse::errno::FsResult;
use crate::permissions::access::AccessMask;
use crate::restart::entry::Entry;
use crate::state::MountState;
use crate::state::handles::Reopenable;
use crate::state::listing::{Entries, PAGE_ENTRIES, PageIndex, Place, page_len};
use fuser::{FileHandle, FileType, FopenFlags, INodeNo, ReplyOpen};
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{DirEntry, FileKind, Page, View};
use std::sync::Arc;
use tokio::sync::Mutex;

/// An open directory.
pub struct OpenDir {
    number: INodeNo,
    snap: SnapshotInode,
    places: Mutex<PageIndex>,
}

impl Reopenable for OpenDir {
    fn entry(&self, handle: u64) -> Entry {
        let number = self.number.0;
        Entry::SnapshotDir { handle, number }
    }
}

/// The entries after a position in a directory, possibly more than fit in one reply.
pub struct Listed {
    open: Arc<OpenDir>,
    position: u64,
    entries: Option<Arc<Entries>>,
}

impl SnapshotInode {
    /// The entries after a name. Each entry's `inode` is the kernel's number; the inode id is in
    /// its attributes.
    async fn page(&self, after: Option<&[u8]>, with_attrs: bool) -> Result<Page> {
        let number = |place| InodeId(inodes::usual(place).0);
        let client = &self.client;
        let dir = self.inode;
        if client.view() == View::Live {
            let all = client.snapshots_of(dir).await?.into_iter();
            let entries = all.map(|snapshot| DirEntry {
                inode: number((snapshot.at, dir)),
                name: snapshot.name,
                kind: FileKind::Directory,
                attr: None,
            });
            return Ok(Page {
                entries: entries.collect(),
                more: false,
            });
        }
        let page = client.list_page(dir, after, page_len(PAGE_ENTRIES.1), with_attrs);
        let mut page = page.await?;
        let (at, _) = self.place();
        for entry in &mut page.entries {
            entry.inode = number((at, entry.inode));
        }
        Ok(page)
    }
}

impl MountState {
    /// Opens a directory.
    pub async fn snapshot_opendir(
        &self,
        number: INodeNo,
        snap: SnapshotInode,
    ) -> FsResult<OpenDir> {
        snap.check(AccessMask::READ.bits()).await?;
        Ok(OpenDir {
            number,
            snap,
            places: Mutex::new(PageIndex::new()),
        })
    }

    /// Opens a directory that an earlier process had open. It cannot have changed, so its positions are the same.
    pub fn reopen_snapshot_dir(&self, handle: u64, number: INodeNo) {
        if let Some(snap) = self.snapshots.inodes.get(number) {
            let places = Mutex::new(PageIndex::new());
            self.snapshots.dirs.insert(
                handle,
                OpenDir {
                    number,
                    snap,
                    places,
                },
            );
        }
    }

    /// Lists a directory from a position.
    pub async fn snapshot_readdir(
        &self,
        handle: FileHandle,
        position: u64,
        with_attrs: bool,
    ) -> FsResult<Listed> {
        let open = self.snapshots.dirs.get(handle)?;
        let mut places = open.places.lock().await;
        if position == 0 {
            // Snapshots may have been created or deleted.
            *places = PageIndex::new();
        }
        let entries = loop {
            match places.of(position.saturating_sub(DOTS)) {
                Place::Here(entries) => break Some(entries),
                Place::End => break None,
                Place::After(name) => {
                    places.take(open.snap.page(name.as_deref(), with_attrs).await?);
                }
            }
        };
        drop(places);
        Ok(Listed {
            open,
            position,
            entries,
        })
    }

    /// Adds as many listed entries to a reply as fit.
    fn fill_snapshot_reply<R: DirReply>(&self, listed: &Listed, reply: &mut R) {
        let OpenDir { number, snap, .. } = &*listed.open;
        let dots: [(&[u8], INodeNo); 2] = [(b".", *number), (b"..", snap.parent)];
        for (position, (name, number)) in (1..).zip(dots) {
            let is_next = position > listed.position;
            if is_next && reply.add_name(number, position, FileType::Directory, name, None) {
                return;
            }
        }
        let Some(entries) = &listed.entries else {
            return;
        };
        for (at, found) in entries.from(listed.position.saturating_sub(DOTS)) {
            let reported = found.attr.as_ref().filter(|_| R::WITH_ATTRS).map(|attr| {
                let snap = SnapshotInode::new(snap.client.clone(), attr, *number);
                self.file_attr(&self.register(snap, attr))
            });
            let kind = file_type(found.kind);
            let name = &found.name;
            let number = reported.map_or(INodeNo(found.inode.0), |attr| attr.ino);
            if reply.add_name(number, at + DOTS + 1, kind, name, reported) {
                if reported.is_some() {
                    self.snapshots.inodes.forget(number, 1);
                }
                return;
            }
        }
    }
}

/// Replies to `opendir`.
pub fn opened(state: &MountState, reply: ReplyOpen, open: OpenDir) {
    reply.opened(state.snapshots.dirs.add(open), FopenFlags::empty());
}

/// Replies with the listed entries.
pub fn listed<R: DirReply>(state: &MountState, mut reply: R, listed: Listed) {
    state.fill_snapshot_reply(&listed, &mut reply);
    reply.send();
}
