//! Listing directories of the past.

use super::{Then, inodes};
use crate::fs::dir::{DOTS, Room};
use crate::fuse::attributes::file_type;
use crate::fuse::errno::Answer;
use crate::permissions::access::Want;
use crate::state::Core;
use crate::state::listing::{Entries, PAGE_ENTRIES, Place, Places, page_len};
use fuser::{FileHandle, FileType, FopenFlags, INodeNo, ReplyOpen};
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{DirEntry, FileKind, Page, View};
use std::sync::Arc;
use tokio::sync::Mutex;

/// An open directory.
pub struct OpenDir {
    number: INodeNo,
    then: Then,
    places: Mutex<Places>,
}

/// What comes after a position in a directory: more than one reply may have room for.
pub struct Listed {
    open: Arc<OpenDir>,
    position: u64,
    entries: Option<Arc<Entries>>,
}

impl Then {
    /// Entries after a name. Each has the kernel's number in the place of its inode, which stands in its attributes.
    async fn page(&self, after: Option<&[u8]>, with_attrs: bool) -> Result<Page> {
        let number = |place| InodeId(inodes::usual(place).0);
        let (client, dir) = (&self.client, self.inode);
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

impl Core {
    /// Opens a directory.
    pub async fn open_back(&self, number: INodeNo, then: Then) -> Answer<OpenDir> {
        then.check(Want::READ.bits()).await?;
        Ok(OpenDir {
            number,
            then,
            places: Mutex::new(Places::new()),
        })
    }

    /// Lists it from a position on.
    pub async fn list_back(
        &self,
        handle: FileHandle,
        position: u64,
        with_attrs: bool,
    ) -> Answer<Listed> {
        let open = self.past.dirs.get(handle)?;
        let mut places = open.places.lock().await;
        if position == 0 {
            // Snapshots come and go.
            *places = Places::new();
        }
        let entries = loop {
            match places.of(position.saturating_sub(DOTS)) {
                Place::Here(entries) => break Some(entries),
                Place::End => break None,
                Place::After(name) => {
                    places.take(open.then.page(name.as_deref(), with_attrs).await?);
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

    /// Writes what was listed into a reply, as far as there is room.
    fn fill_back<R: Room>(&self, listed: &Listed, reply: &mut R) {
        let OpenDir { number, then, .. } = &*listed.open;
        let dots: [(&[u8], INodeNo); 2] = [(b".", *number), (b"..", then.parent)];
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
            let told = found.attr.as_ref().filter(|_| R::WITH_ATTRS).map(|attr| {
                let then = Then::new(then.client.clone(), attr, *number);
                self.file_attr(&self.tell(then, attr))
            });
            let (kind, name) = (file_type(found.kind), &found.name);
            let number = told.map_or(INodeNo(found.inode.0), |attr| attr.ino);
            if reply.add_name(number, at + DOTS + 1, kind, name, told) {
                if told.is_some() {
                    self.past.known.forget(number, 1);
                }
                return;
            }
        }
    }
}

/// Answers that a directory is open.
pub fn opened(core: &Core, reply: ReplyOpen, open: OpenDir) {
    reply.opened(core.past.dirs.add(open), FopenFlags::empty());
}

/// Answers with the entries that were read.
pub fn listed<R: Room>(core: &Core, mut reply: R, listed: Listed) {
    core.fill_back(&listed, &mut reply);
    reply.send();
}
