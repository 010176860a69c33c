//! Opens and lists directories.

use super::ErrorReply;
use crate::coherence::dir_cache::{Claim, DirVersion};
use crate::coherence::ttl::{LEASED, SNAPSHOT_TTL};
use crate::fuse::attributes::{file_type, no_attr};
use crate::fuse::errno::FsResult;
use crate::permissions::access::AccessMask;
use crate::restart::entry::{self, SavedDir, SavedListing};
use crate::state::handles::Reopenable;
use crate::state::listing::{Entries, Listing, PAGE_ENTRIES, page_len};
use crate::state::{Dentry, MountState};
use fuser::{
    Errno, FileAttr, FileType, FopenFlags, Generation, INodeNo, ReplyDirectory, ReplyDirectoryPlus,
};
use quarry_client::{Client, MetadataCache, ReadTimes};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, DirEntry, FileKind};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// The number of positions taken by `.` and `..`, which come first.
pub const DOTS: u64 = 2;

/// Limit on entries with attributes per reply, because each is checked against the open files.
const WITH_ATTRS_MAX: usize = 256;

/// An open directory.
pub struct OpenDir {
    /// A client that keeps read permission for as long as the directory is open.
    client: Client,
    reading: ReadTimes,
    dir: Attr,
    parent: InodeId,
    listing: Listing,
    /// Set if the kernel caches the listing read through this handle.
    claim: Option<Claim>,
    /// The flags for the `opendir` reply.
    pub flags: FopenFlags,
    /// The caller's position is from a process that crashed. It is valid only if the directory has not changed.
    is_renumbered: AtomicBool,
}

impl Reopenable for OpenDir {
    fn entry(&self, handle: u64) -> entry::Entry {
        entry::Entry::Dir(SavedDir {
            handle,
            inode: self.dir.inode,
            version: self.dir.modified_at,
            is_cached: self.claim.is_some(),
        })
    }
}

impl OpenDir {
    /// The listing for the next process, unless its positions are in doubt.
    pub async fn save_listing(&self) -> Option<SavedListing> {
        let listing = self.listing.save().await;
        (!self.is_renumbered.load(Ordering::Relaxed)).then_some(listing)
    }

    /// Continues the listing of the previous process.
    pub async fn restore_listing(&self, saved: SavedListing) {
        self.listing.restore(saved).await;
        self.is_renumbered.store(false, Ordering::Relaxed);
    }

    /// Fails rather than skip or repeat entries. Call this after fetching the entries at `position`.
    async fn check_position(&self, position: u64) -> FsResult<()> {
        if self.is_renumbered.load(Ordering::Relaxed)
            && position > DOTS
            && self.client.stat_inode(self.dir.inode).await?.modified_at != self.dir.modified_at
        {
            return Err(Errno::EIO.into());
        }
        self.is_renumbered.store(false, Ordering::Relaxed);
        Ok(())
    }
}

/// The entries after a position in a directory, possibly more than fit in one reply.
pub struct Listed {
    open: Arc<OpenDir>,
    position: u64,
    /// The number of the first entry after the position.
    number: u64,
    entries: Option<Arc<Entries>>,
    /// The entries were just fetched. Otherwise they are valid only if known to be unchanged.
    are_new: bool,
    /// Attributes of open files and delegated directories, including uncommitted changes.
    written: HashMap<InodeId, Attr>,
}

impl Listed {
    /// Whether an entry is unchanged since its page was fetched, as far as the mount can know.
    ///
    /// The kernel assumes that a reply is newer than every change before its request, so stale
    /// attributes would truncate a file or undo a mode change.
    fn is_as_found(&self, cached: &MetadataCache, found: &DirEntry) -> bool {
        let now = Instant::now();
        if !cached.covers(found.inode) {
            // Only a lookup can vouch for the attributes of an inode in another shard.
            return false;
        }
        if cached.stream_id(now).is_none() {
            return self.are_new;
        }
        let is_written = self.written.contains_key(&found.inode);
        cached.name(self.open.dir.inode, &found.name, now) == Some(Some(found.inode))
            && (is_written || cached.attr(found.inode, now) == found.attr.as_ref())
    }
}

/// A directory entry in the kernel's terms.
pub struct Entry<'a> {
    dir: InodeId,
    number: INodeNo,
    /// The position at which the listing continues after this entry.
    position: u64,
    kind: FileType,
    name: &'a [u8],
    /// The entry's attributes, which count as a lookup, except for `.` and `..`. With `None`, the kernel looks the name up
    /// on first use.
    attr: Option<&'a Attr>,
}

/// A `readdir` or `readdirplus` reply, which takes entries until it is full.
pub trait DirReply: ErrorReply {
    /// Whether entries carry attributes.
    const WITH_ATTRS: bool;

    /// Adds an entry. Returns true if it did not fit.
    fn add_entry(&mut self, state: &MountState, cached: &MetadataCache, entry: &Entry<'_>) -> bool;

    /// Adds a name, which counts as a lookup if it has attributes. Returns true if it did not fit.
    fn add_name(
        &mut self,
        number: INodeNo,
        position: u64,
        kind: FileType,
        name: &[u8],
        attr: Option<FileAttr>,
    ) -> bool;

    /// Sends the reply.
    fn send(self);
}

impl DirReply for ReplyDirectory {
    const WITH_ATTRS: bool = false;

    fn add_entry(&mut self, _core: &MountState, _known: &MetadataCache, entry: &Entry<'_>) -> bool {
        self.add_name(entry.number, entry.position, entry.kind, entry.name, None)
    }

    fn add_name(
        &mut self,
        number: INodeNo,
        position: u64,
        kind: FileType,
        name: &[u8],
        _attr: Option<FileAttr>,
    ) -> bool {
        self.add(number, position, kind, OsStr::from_bytes(name))
    }

    fn send(self) {
        self.ok();
    }
}

impl DirReply for ReplyDirectoryPlus {
    const WITH_ATTRS: bool = true;

    fn add_entry(&mut self, state: &MountState, cached: &MetadataCache, entry: &Entry<'_>) -> bool {
        let Some(attr) = entry.attr else {
            return self.add_name(entry.number, entry.position, entry.kind, entry.name, None);
        };
        let name = OsStr::from_bytes(entry.name);
        let shown = state.file_attr(attr);
        let named = Dentry {
            parent: entry.dir,
            name: entry.name,
        };
        // The reply has a single TTL for the dentry and the attributes.
        let ttl = state.ttl_for(cached, Some(named), attr);
        let ttl = ttl.names.min(ttl.attributes);
        let generation = state.generation(attr);
        let stream = cached.stream_id(Instant::now()).filter(|_| ttl == LEASED);
        let by = stream.map(|stream| state.inodes.dentry_key(stream, entry.dir, entry.name));
        let full = self.add(entry.number, entry.position, name, &ttl, &shown, generation);
        if !full && !matches!(entry.name, b"." | b"..") {
            state.add_lookup(cached, attr, Some(named));
            state.inodes.set_cached_dentry(attr.inode, by);
            if ttl == LEASED {
                state.note_dentry(attr.inode, named);
            }
        }
        full
    }

    fn add_name(
        &mut self,
        number: INodeNo,
        position: u64,
        kind: FileType,
        name: &[u8],
        attr: Option<FileAttr>,
    ) -> bool {
        // Without attributes, the kernel looks the name up on first use.
        let attr = attr.unwrap_or(FileAttr { kind, ..no_attr() });
        let name = OsStr::from_bytes(name);
        let unused = Generation(0);
        self.add(number, position, name, &SNAPSHOT_TTL, &attr, unused)
    }

    fn send(self) {
        self.ok();
    }
}

/// Replies with the listed entries.
pub fn listed<R: DirReply>(state: &MountState, mut reply: R, listed: Listed) {
    let cached = state.client.metadata_cache_of(listed.open.dir.inode);
    state.fill(&listed, &cached, &mut reply);
    reply.send();
}

/// The current version of an open directory, if it is cached and its parent is unchanged.
fn stamp(cached: &MetadataCache, opened: &Attr) -> Option<DirVersion> {
    let now = Instant::now();
    let dir = cached
        .attr(opened.inode, now)
        .filter(|dir| dir.parent == opened.parent)?;
    Some(DirVersion {
        stream: cached.stream_id(now)?,
        modified_at: dir.modified_at,
    })
}

impl MountState {
    pub async fn opendir(&self, number: INodeNo) -> FsResult<OpenDir> {
        let inode = self.inodes.inode(number);
        let predicted = self.predicted(inode, AccessMask::READ.bits()).await?;
        let is_delegated = predicted.is_some();
        let (client, dir) = match (predicted, self.permissions.is_admin()) {
            (Some(dir), _) => (self.client.clone(), dir),
            // The kernel has checked other callers, and an admin keeps access after a mode change.
            (None, true) => (self.client.clone(), self.client.stat_inode(inode).await?),
            (None, false) => {
                self.client
                    .with_open_file(inode, AccessMask::READ.bits())
                    .await?
            }
        };
        if dir.kind != FileKind::Directory {
            return Err(Errno::ENOTDIR.into());
        }
        let mut open = self.new_open_dir(client, dir);
        // A cached listing ends at a position that it does not contain, such as that of a deleted name.
        if !is_delegated
            && self.export.is_none()
            && (1..=u64::from(PAGE_ENTRIES.1)).contains(&open.dir.size)
        {
            self.claim_pages(&mut open);
            if !open.flags.contains(FopenFlags::FOPEN_KEEP_CACHE)
                && self
                    .inodes
                    .file(inode, |state| std::mem::replace(&mut state.was_read, true))
            {
                // Linux 6.9 to 6.12 keep the listing whatever the flags say.
                self.invalidate_pages(inode).await;
            }
        }
        Ok(open)
    }

    fn new_open_dir(&self, client: Client, dir: Attr) -> OpenDir {
        let inode = dir.inode;
        let parent = if inode == self.inodes.root() { inode } else { dir.parent };
        let with_attrs = self.uses_readdirplus();
        OpenDir {
            reading: client.begin_read(&dir),
            client,
            dir,
            parent,
            listing: Listing::new(inode, with_attrs),
            claim: None,
            // The pages belong to another handle.
            flags: FopenFlags::FOPEN_KEEP_CACHE,
            is_renumbered: AtomicBool::new(false),
        }
    }

    /// Opens a directory that an earlier process had open.
    pub fn reopen_dir(&self, saved: &SavedDir, dir: &Attr) -> OpenDir {
        let mut open = self.new_open_dir(self.client.clone(), dir.clone());
        open.dir.modified_at = saved.version;
        open.is_renumbered = AtomicBool::new(self.export.is_none());
        open.claim = saved.is_cached.then(|| self.dir_cache.inherit(dir.inode));
        open
    }

    /// Lets the kernel cache the listing, or use its cached one.
    fn claim_pages(&self, open: &mut OpenDir) {
        let dir = open.dir.inode;
        // Hold the lock, so that a concurrent invalidation sees the claim.
        let cached = self.client.metadata_cache_of(dir);
        let Some((claim, kept)) =
            stamp(&cached, &open.dir).and_then(|now| self.dir_cache.claim(dir, now))
        else {
            return;
        };
        drop(cached);
        (open.claim, open.flags) = (Some(claim), FopenFlags::FOPEN_CACHE_DIR);
        if let Some(entries) = kept {
            // The kernel may list them without sending a request.
            if self.atimes.directories && self.client.note_read(&open.reading, None) {
                self.kernel.file(dir).invalidate_attrs();
            }
            open.client.handle_listed(dir, entries.all(), true);
            open.listing.take_whole(entries);
            open.flags |= FopenFlags::FOPEN_KEEP_CACHE;
        }
    }

    /// Passes the directory's current version to `is_old`, and invalidates the pages if it returns
    /// true.
    async fn revalidate_listing(
        &self,
        open: &OpenDir,
        is_old: impl FnOnce(&Claim, Option<DirVersion>) -> bool,
    ) {
        let dir = open.dir.inode;
        // Hold the cache's lock, as in `claim_pages`.
        let is_old = |claim| is_old(claim, stamp(&self.client.metadata_cache_of(dir), &open.dir));
        if open.claim.as_ref().is_some_and(is_old) {
            self.invalidate_pages(dir).await;
        }
    }

    /// Starts a listing of a delegated directory. Returns false for any other directory.
    async fn list_delegated(&self, open: &OpenDir, position: u64) -> FsResult<bool> {
        let Some(cache) = &self.writeback else {
            return Ok(false);
        };
        if position > 0 && !open.listing.is_new().await {
            return Ok(false);
        }
        let limit = page_len(PAGE_ENTRIES.0) as usize;
        let Some(entries) = cache.list(open.dir.inode, limit).await? else {
            return Ok(false);
        };
        open.listing.restart_with(entries).await;
        Ok(true)
    }

    pub async fn readdir(
        &self,
        open: Arc<OpenDir>,
        position: u64,
        with_attrs: bool,
    ) -> FsResult<Listed> {
        let is_delegated = self.list_delegated(&open, position).await?;
        if position == 0 && !is_delegated {
            self.fetch_search_permission(open.dir.inode).await?;
            self.revalidate_listing(&open, Claim::handle_begun).await;
            open.listing.rewind().await;
        } else if position <= DOTS && self.export.is_some() {
            open.listing.rewind().await;
        }
        if position == 0 && self.atimes.directories {
            self.client.note_read(&open.reading, None);
        }
        let number = match &self.export {
            Some(positions) if position > DOTS => {
                let name = Box::pin(positions.name(&open.client, open.dir.inode, position)).await?;
                open.listing.seek_after(name).await
            }
            _ => position.saturating_sub(DOTS),
        };
        let found = open.listing.entries(&open.client, number).await?;
        open.check_position(position).await?;
        let (entries, are_new) = found.unzip();
        if entries.is_none() && position >= DOTS {
            let whole = open.listing.whole().await;
            self.revalidate_listing(&open, |claim, now| claim.handle_ended(now, whole))
                .await;
        }
        let mut written = HashMap::new();
        if let (Some(entries), true) = (&entries, with_attrs) {
            for (_, entry) in entries.from(number).take(WITH_ATTRS_MAX) {
                if entry.attr.is_none() {
                    continue;
                }
                if self.is_delegated(entry.inode) {
                    written.insert(entry.inode, self.current_attr(entry.inode).await?);
                } else if let Some(file) = self.file_if_open(entry.inode) {
                    let attr = self.attr_of(&file).await?;
                    self.revalidate_pages(&attr).await;
                    written.insert(entry.inode, attr);
                }
            }
        }
        Ok(Listed {
            open,
            position,
            number,
            entries,
            are_new: are_new.unwrap_or_default(),
            written,
        })
    }

    /// Adds as many listed entries to a reply as fit.
    fn fill<R: DirReply>(&self, listed: &Listed, cached: &MetadataCache, reply: &mut R) {
        let open = &listed.open;
        let dots: [(&[u8], InodeId); 2] = [(b".", open.dir.inode), (b"..", open.parent)];
        for (position, (name, inode)) in (1..).zip(dots) {
            let attr = Attr {
                inode,
                ..open.dir.clone()
            };
            let entry = Entry {
                dir: open.dir.inode,
                number: self.inodes.number(inode),
                position,
                kind: FileType::Directory,
                name,
                attr: Some(&attr),
            };
            if position > listed.position && reply.add_entry(self, cached, &entry) {
                return;
            }
        }
        let Some(entries) = &listed.entries else {
            return;
        };
        let most = if R::WITH_ATTRS { WITH_ATTRS_MAX } else { usize::MAX };
        let stream = cached.stream_id(Instant::now());
        // Sending attributes again would make the kernel discard what it has cached since, such as
        // the absence of ACLs.
        let is_dentry_cached = |found: &DirEntry| {
            let by =
                stream.map(|stream| self.inodes.dentry_key(stream, open.dir.inode, &found.name));
            by.is_some_and(|by| self.inodes.is_dentry_cached(found.inode, by))
        };
        // A listing from before the adoption of its directory must not bring back a removed name.
        let is_delegated = self.is_delegated(open.dir.inode);
        for (number, found) in entries.from(listed.number).take(most) {
            let written = listed.written.get(&found.inode);
            // A caller without search permission gets no attributes.
            let attr = found.attr.as_ref().map(|attr| written.unwrap_or(attr));
            let entry = Entry {
                dir: open.dir.inode,
                number: self.inodes.number(found.inode),
                position: match &self.export {
                    Some(positions) => positions.after(&found.name),
                    None => number + DOTS + 1,
                },
                kind: file_type(found.kind),
                name: &found.name,
                attr: attr.filter(|_| {
                    !is_delegated && !is_dentry_cached(found) && listed.is_as_found(cached, found)
                }),
            };
            if reply.add_entry(self, cached, &entry) {
                return;
            }
        }
    }
}
