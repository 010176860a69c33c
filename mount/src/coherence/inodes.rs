//! The inodes that the kernel knows, and their numbers there.

use crate::coherence::eviction::Remembered;
use fuser::INodeNo;
use quarry_common::ids::{Gid, InodeId, Uid, Version};
use quarry_common::wire::meta::Attr;
use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Whoever asked for something has taken the answer up after this, however busy the machine is.
pub const WAKES_WITHIN: Duration = Duration::from_millis(500);

/// What the kernel has written into its pages has come here after this.
const COMES_WITHIN: Duration = Duration::from_secs(1);

/// The inodes that the kernel knows.
///
/// Its number of an inode is ours, which is never used again: generations are not needed. But the root of a mount is 1 for the
/// kernel, whatever directory it is, and what is 1 for us takes its number: it is above what is mounted and never seen.
#[derive(Debug)]
pub struct Inodes {
    root: InodeId,
    known: Mutex<Remembered<InodeId, Known>>,
    hasher: RandomState,
    /// How often names were taken from the kernel to make room for others.
    names_taken: AtomicU64,
}

/// What is remembered of an inode while the kernel knows it.
#[derive(Clone, Copy, Debug)]
struct Known {
    /// The permission bits that were told last, and what extended attributes there are.
    mode: u16,
    xattrs: HasXattrs,
    /// The version of the contents that is the oldest of which it was told: it may have ignored all others.
    contents: Version,
    /// Owner and group, unless it was told others too and may have ignored either. What is no newer than the version it does ignore.
    owners: Option<((Uid, Gid), Version)>,
    /// When it was told last, if that is so still.
    noted_at: Option<Instant>,
    /// By which name the kernel was told of it last so that it believes that for long, and its attributes too.
    believed_by: Option<NameNumber>,
    /// The kernel's pages.
    pages: Pages,
    /// When they were dropped last.
    dropped_at: Option<Instant>,
}

impl Known {
    fn note(&mut self, attr: &Attr) {
        (self.mode, self.xattrs) = (attr.mode, HasXattrs::of(attr));
        self.noted_at = Some(Instant::now());
        self.owners
            .take_if(|(told, at)| (attr.uid, attr.gid) != *told && attr.modified_at > *at);
    }
}

/// A name in a directory during one watch, as a number. That two share one costs a question.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NameNumber(u64);

/// What is known of the kernel's pages of a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Pages {
    /// It has none.
    #[default]
    None,
    /// They are of these contents.
    Of(Contents),
    /// Some may be older than others.
    Mixed,
}

/// What extended attributes an inode has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HasXattrs {
    /// Any.
    pub any: bool,
    /// Access control lists.
    pub lists: bool,
}

impl HasXattrs {
    /// What its attributes say.
    pub fn of(attr: &Attr) -> HasXattrs {
        HasXattrs {
            any: attr.has_xattrs,
            lists: attr.has_acl,
        }
    }
}

/// Contents that a file had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contents {
    /// Their version.
    pub version: Version,
    /// How often this client had lost bytes by then, which are in the kernel's pages and nowhere else.
    pub losses: u64,
}

impl Inodes {
    /// None but the root is known.
    pub fn new(root: InodeId) -> Inodes {
        Inodes {
            root,
            known: Mutex::default(),
            hasher: RandomState::new(),
            names_taken: AtomicU64::new(0),
        }
    }

    fn known(&self) -> MutexGuard<'_, Remembered<InodeId, Known>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn swapped(&self, number: u64) -> u64 {
        match number {
            1 => self.root.0,
            number if number == self.root.0 => 1,
            number => number,
        }
    }

    /// The kernel's number of an inode.
    pub fn number(&self, inode: InodeId) -> INodeNo {
        INodeNo(self.swapped(inode.0))
    }

    /// The inode of a number.
    pub fn inode(&self, number: INodeNo) -> InodeId {
        InodeId(self.swapped(number.0))
    }

    /// The directory that is mounted.
    pub fn root(&self) -> InodeId {
        self.root
    }

    /// The kernel is told of an inode by a name, and will forget it as often. Returns whether the inode is new to it.
    pub fn add_lookup(&self, attr: &Attr) -> bool {
        let (mode, xattrs) = (attr.mode, HasXattrs::of(attr));
        let mut known = self.known();
        let new = Known {
            mode,
            xattrs,
            contents: attr.data_version,
            owners: Some(((attr.uid, attr.gid), Version(0))),
            noted_at: None,
            believed_by: None,
            pages: Pages::None,
            dropped_at: None,
        };
        let is_new = known.get(&attr.inode).is_none();
        let entry = known.add_lookup(attr.inode, new);
        entry.note(attr);
        entry.contents = entry.contents.min(attr.data_version);
        is_new
    }

    /// A name in a directory during a watch, until names are taken from the kernel for others.
    pub fn name_number(&self, watch: u64, parent: InodeId, name: &[u8]) -> NameNumber {
        let taken = self.names_taken.load(Ordering::Relaxed);
        NameNumber(self.hasher.hash_one((watch, taken, parent, name)))
    }

    /// Names are taken from the kernel: nobody knows any more by which ones it believes anything. (Measured before: `find -size` over 300,000
    /// files looked each of them up.)
    pub fn handle_names_taken(&self) {
        self.names_taken.fetch_add(1, Ordering::Relaxed);
    }

    /// The kernel is told of an inode by a name, and believes both for long; `None`: it does not any more.
    pub fn note_believed(&self, inode: InodeId, by: Option<NameNumber>) {
        if let Some(known) = self.known().get_mut(&inode) {
            known.believed_by = by;
        }
    }

    /// Whether the kernel was told of an inode by that name, and believes it still, unless it needed the room.
    pub fn is_believed(&self, inode: InodeId, by: NameNumber) -> bool {
        let known = self.known();
        known
            .get(&inode)
            .is_some_and(|known| known.believed_by == Some(by))
    }

    /// The kernel is told attributes of what it knows.
    pub fn note(&self, attr: &Attr) {
        if let Some(known) = self.known().get_mut(&attr.inode) {
            known.note(attr);
        }
    }

    /// It is told them as the answer to setting some, which it never ignores.
    pub fn note_owners(&self, attr: &Attr) {
        if let Some(known) = self.known().get_mut(&attr.inode) {
            known.owners = Some(((attr.uid, attr.gid), attr.modified_at));
        }
    }

    /// Whom the kernel takes for owner and group, if that is sure.
    pub fn owners(&self, inode: InodeId) -> Option<(Uid, Gid)> {
        Some(self.known().get(&inode)?.owners?.0)
    }

    /// Whether the kernel was told attributes of no older contents than these.
    pub fn is_told_of(&self, inode: InodeId, contents: Version) -> bool {
        let known = self.known();
        known
            .get(&inode)
            .is_none_or(|known| known.contents == contents)
    }

    /// What was told of its mode and lists is not so any more.
    pub fn forget_noted(&self, inode: InodeId) {
        if let Some(known) = self.known().get_mut(&inode) {
            known.noted_at = None;
        }
    }

    /// The permission bits that the kernel was told last, if that was not longer ago.
    pub fn mode(&self, inode: InodeId, at_most: Duration) -> Option<u16> {
        self.noted(inode, at_most).map(|known| known.mode)
    }

    /// What extended attributes it had when the kernel was told of it last, if that was not longer ago.
    pub fn xattrs(&self, inode: InodeId, at_most: Duration) -> Option<HasXattrs> {
        self.noted(inode, at_most).map(|known| known.xattrs)
    }

    fn noted(&self, inode: InodeId, at_most: Duration) -> Option<Known> {
        let known = self.known().get(&inode).copied();
        known.filter(|known| {
            let since = known.noted_at.map(|at| at.elapsed());
            since.is_some_and(|since| since <= at_most)
        })
    }

    /// Whether the kernel was told of an inode just now: it may not know it yet, since whoever asked has not woken up.
    pub fn is_told_lately(&self, inode: InodeId) -> bool {
        let known = self.known();
        let known = known.get(&inode);
        let noted_at = known.and_then(|known| known.noted_at);
        noted_at.is_some_and(|at| at.elapsed() < WAKES_WITHIN)
    }

    /// All inodes that the kernel knows.
    pub fn all(&self) -> Vec<InodeId> {
        self.known().keys().copied().collect()
    }

    /// The kernel's pages of a file. What was read before the last open is not newer than they, so that the contents then
    /// count, whatever was read or written since.
    pub fn pages(&self, inode: InodeId) -> Pages {
        let known = self.known();
        known.get(&inode).map_or(Pages::None, |known| known.pages)
    }

    /// The kernel was told to keep its pages, or to drop them.
    pub fn note_pages(&self, inode: InodeId, pages: Pages) {
        let mut all = self.known();
        all.handle_opened(&inode);
        if let Some(known) = all.get_mut(&inode) {
            known.pages = pages;
        }
    }

    /// The kernel's pages of a file are being dropped, or were just now.
    pub fn note_dropped(&self, inode: InodeId) {
        if let Some(known) = self.known().get_mut(&inode) {
            known.dropped_at = Some(Instant::now());
        }
    }

    /// Whether the pages of a file may have been dropped after the kernel had written something into them that came here at a time.
    pub fn were_dropped(&self, inode: InodeId, came_at: Instant) -> bool {
        let known = self.known();
        let dropped_at = known.get(&inode).and_then(|known| known.dropped_at);
        dropped_at.is_some_and(|at| came_at.saturating_duration_since(at) < COMES_WITHIN)
    }

    /// The contents of a file were changed here, through the kernel's pages, and by nobody else in between.
    pub fn handle_written(&self, inode: InodeId, from: Version, to: Version) {
        if let Some(known) = self.known().get_mut(&inode)
            && let Pages::Of(contents) = &mut known.pages
            && contents.version == from
        {
            contents.version = to;
        }
    }

    /// The kernel forgets so many lookups of an inode.
    pub fn forget(&self, number: INodeNo, lookups: u64) {
        self.known().forget(&self.inode(number), lookups);
    }

    /// As [`Remembered::surplus`].
    pub fn surplus(&self, most: usize) -> Vec<INodeNo> {
        let surplus = self.known().surplus(most).into_iter();
        surplus.map(|inode| self.number(inode)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuse::attributes::tests::attr;

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn the_root_of_a_mount_is_1_whatever_it_is() {
        let whole = Inodes::new(InodeId::ROOT);
        assert_eq!(whole.number(InodeId::ROOT), INodeNo::ROOT);
        assert_eq!(whole.inode(INodeNo(7)), InodeId(7));
        let part = Inodes::new(InodeId(77));
        assert_eq!(part.number(InodeId(77)), INodeNo::ROOT);
        assert_eq!(part.inode(INodeNo::ROOT), InodeId(77));
        assert_eq!(part.inode(part.number(InodeId::ROOT)), InodeId::ROOT);
        assert_eq!(part.number(InodeId(5)), INodeNo(5));
    }

    #[test]
    fn an_inode_is_known_until_it_was_forgotten_as_often_as_it_was_told() {
        let inodes = Inodes::new(InodeId::ROOT);
        let mut file = attr(9);
        file.mode = 0o640;
        inodes.note(&file);
        assert_eq!(inodes.mode(file.inode, LONG), None, "nobody asked for it");
        inodes.add_lookup(&file);
        inodes.add_lookup(&file);
        file.mode = 0o4755;
        inodes.note(&file);
        let contents = |version, losses| Contents {
            version: Version(version),
            losses,
        };
        assert_eq!(inodes.pages(file.inode), Pages::None);
        inodes.note_pages(file.inode, Pages::Of(contents(5, 0)));
        inodes.handle_written(file.inode, Version(5), Version(6));
        assert_eq!(inodes.pages(file.inode), Pages::Of(contents(6, 0)));
        inodes.handle_written(file.inode, Version(7), Version(8));
        assert_eq!(inodes.pages(file.inode), Pages::Of(contents(6, 0)));
        let by = |watch| inodes.name_number(watch, InodeId(2), b"a");
        inodes.note_believed(file.inode, Some(by(1)));
        assert!(inodes.is_believed(file.inode, by(1)) && !inodes.is_believed(file.inode, by(2)));
        inodes.forget(INodeNo(9), 1);
        assert_eq!(inodes.mode(file.inode, LONG), Some(0o4755));
        inodes.forget(INodeNo(9), 1);
        assert_eq!(inodes.mode(file.inode, LONG), None);
        assert!(!inodes.is_believed(file.inode, by(1)));
        inodes.forget(INodeNo(9), 1);
    }
}
