//! The past: every directory has its snapshots in `.snapshot`, which no listing shows (DESIGN §6).
//!
//! An inode has one number in the present and in all snapshots, so the kernel knows what is in the past by [`Numbers`] of their own.
//! Whatever reads looks there first; whatever changes something asks for an inode of the present ([`Core::present`]).

mod dir;
mod inodes;

pub use dir::{OpenDir, listed, opened};

use self::inodes::{Numbers, Place};
use crate::coherence::inodes::HasXattrs;
use crate::coherence::ttl::IN_SNAPSHOT;
use crate::fuse::errno::Answer;
use crate::permissions::access::Want;
use crate::state::Core;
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
pub struct Past {
    /// What it knows.
    pub known: Numbers<Then>,
    /// Open directories.
    pub dirs: Handles<OpenDir>,
    /// Snapshots that were found lately, by directory and name: each path through one asks for it anew.
    found: Mutex<HashMap<(InodeId, Vec<u8>), Found>>,
}

/// A snapshot, when it was asked for, and the attributes of its directory.
type Found = (Point, Then, Attr);

/// So many are remembered.
const FOUND_MAX: usize = 1_024;

/// Something in the past.
#[derive(Clone)]
pub struct Then {
    /// Sees the snapshot. Of a `.snapshot`, which is in none, it sees the present.
    client: Client,
    /// The inode; of a `.snapshot`, the directory whose snapshots it has.
    inode: InodeId,
    /// The directory in which it was found.
    parent: INodeNo,
    /// What it has, now and for ever.
    pub xattrs: HasXattrs,
}

impl Then {
    fn new(client: Client, attr: &Attr, parent: INodeNo) -> Then {
        Then {
            client,
            inode: attr.inode,
            parent,
            xattrs: HasXattrs::of(attr),
        }
    }

    fn place(&self) -> Place {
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
    pub async fn check(&self, want: u8) -> Answer<Attr> {
        check(&self.client, self.inode, want).await
    }

    /// Opens a file; `want` as in [`Then::check`].
    pub async fn open(&self, want: u8) -> Answer<(Arc<SharedFile>, Attr)> {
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
async fn check(client: &Client, inode: InodeId, want: u8) -> Answer<Attr> {
    if client.view() != View::Live {
        return Ok(client.check_access(inode, want).await?);
    }
    if want & Want::WRITE.bits() != 0 {
        return Err(Errno::EROFS.into());
    }
    let dir = client.check_access(inode, Want::SEARCH.bits()).await?;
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
pub fn found(core: &Core, reply: ReplyEntry, (then, attr): (Then, Attr)) {
    let names = match then.is_snapshot() {
        true => Duration::ZERO,
        false => IN_SNAPSHOT,
    };
    let shown = core.file_attr(&core.tell(then, &attr));
    reply.entry_with_ttls(&IN_SNAPSHOT, &names, &shown, Generation(0));
}

impl Core {
    /// An inode that is to be changed.
    ///
    /// # Errors
    /// `EROFS` in the past.
    pub fn present(&self, number: INodeNo) -> Result<InodeId, Errno> {
        match self.past.known.contains(number) {
            true => Err(Errno::EROFS),
            false => Ok(self.inodes.inode(number)),
        }
    }

    /// The directory of a name that is to be made, moved or removed.
    ///
    /// # Errors
    /// As [`Core::present`]; the same for `.snapshot`.
    pub fn present_dir(&self, parent: INodeNo, name: &[u8]) -> Result<InodeId, Errno> {
        match name {
            SNAPSHOT_FOLDER => Err(Errno::EROFS),
            _ => self.present(parent),
        }
    }

    /// Whether a name leads into the past, or is there.
    pub fn leads_back(&self, parent: INodeNo, name: &[u8]) -> bool {
        name == SNAPSHOT_FOLDER || self.past.known.contains(parent)
    }

    /// What such a name leads to.
    pub async fn look_back(&self, parent: INodeNo, name: &[u8]) -> Answer<(Then, Attr)> {
        let (client, attr) = match self.past.known.get(parent) {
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
        Ok((Then::new(client, &attr, parent), attr))
    }

    /// The snapshot of a directory that has a name. Nobody is asked if the metaserver would have told of a change.
    async fn find_snapshot(
        &self,
        dir: InodeId,
        parent: INodeNo,
        name: &[u8],
    ) -> Answer<(Then, Attr)> {
        let found = || {
            self.past
                .found
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
        };
        let place = (dir, name.to_vec());
        let known = found().get(&place).cloned();
        let (is_known, asked) = {
            let (told, now) = (self.client.known(), Instant::now());
            let is_same = |point| told.is_unchanged(point, dir, now) == Some(true);
            let is_known = known.as_ref().is_some_and(|(point, ..)| is_same(*point));
            (is_known, told.point(now))
        };
        if let Some((_, then, attr)) = known.filter(|_| is_known) {
            return Ok((then, attr));
        }
        let all = self.client.snapshots_of(dir).await?;
        let snapshot = SnapshotWanted::named(name).find(&all);
        let client = self
            .client
            .in_snapshot(snapshot.ok_or(Errno::ENOENT)?, b"/");
        let attr = client.stat_inode(dir).await?;
        let then = Then::new(client, &attr, parent);
        if let Some(asked) = asked {
            let mut found = found();
            if found.len() >= FOUND_MAX {
                found.clear();
            }
            found.insert(place, (asked, then.clone(), attr.clone()));
        }
        Ok((then, attr))
    }

    /// The kernel is told of something in the past: returns its attributes, with the kernel's number of it.
    fn tell(&self, then: Then, attr: &Attr) -> Attr {
        let number = self.past.known.add_lookup(then.place(), then);
        Attr {
            inode: InodeId(number.0),
            ..attr.clone()
        }
    }
}
