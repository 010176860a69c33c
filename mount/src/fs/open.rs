//! Opens, syncs and closes files.

use crate::coherence::file::{ContentVersion, PageState};
use crate::coherence::marks::Mark;

use crate::fuse::errno::FsResult;
use crate::permissions::access::AccessMask;
use crate::permissions::requester::Requester;
use crate::restart::entry::{Entry, SavedFile};
use crate::restart::risks::key_of;
use crate::restart::store::Record;
use crate::state::MountState;
use crate::state::handles::Reopenable;
use crate::state::temporary::{NewFile, UnnamedFile};
use crate::writeback::QueuedFile;
use fuser::{Errno, FopenFlags, INodeNo};
use quarry_client::{ReadTimes, SharedFile};
use quarry_common::error::Code;
use quarry_common::ids::{InodeId, LockOwner, Version};
use quarry_common::sync::lock;
use quarry_common::wire::meta::{Attr, FileKind, NewMode, View};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

/// An open file description, shared by all descriptors that came from one open(2).
pub struct OpenFile {
    /// The file, shared by all opens on this mount.
    pub file: Arc<SharedFile>,
    /// The file that serves this open's reads once `file` has lost writes.
    pub successor: Mutex<Option<Arc<SharedFile>>>,
    /// IO bypasses the page cache, because the file was opened for appending or the mount caches nothing.
    is_direct: bool,
    /// The open is write-only, and its writes bypass the page cache, where a size probe could get them refused.
    avoids_probes: bool,
    /// The file was opened for reading.
    pub is_read: bool,
    /// The file was opened for writing.
    pub is_written: bool,
    /// The kernel's cached pages are still valid.
    keeps_pages: bool,
    /// The file is in a snapshot: it never changes and has no locks.
    pub in_snapshot: bool,
    /// The snapshot, or the live tree.
    view: View,
    /// The flags of open(2).
    open_flags: i32,
    /// The uid that has opened the file. The kernel names no user when it writes back a mapping.
    pub opener: u32,
    /// The content version at open.
    pub version: ContentVersion,
    /// The file's times at open, if reads update its atime.
    reading: Option<ReadTimes>,
    /// The owners that locked ranges through this file and have not closed it since.
    pub lockers: Mutex<BTreeMap<LockOwner, Record>>,
    /// flock(2) has locked this file, or an earlier process has opened it.
    pub may_have_flock: AtomicBool,
    /// The count of failed appends that predate this open or were reported to it by `fsync` or `close`.
    pub reported_losses: AtomicU64,
    /// The count of those that no further write must report. The kernel turns the error of a long write's later piece into a
    /// short count, so that does not count as a report.
    pub losses_at_write: AtomicU64,
    /// Whether it has appended since its last sync.
    pub has_appended: AtomicBool,
    /// The offset of a direct write that has failed, until the kernel's truncation may have followed.
    pub failed_write: Mutex<Option<u64>>,
    /// Set if this is the lock table of an LMDB environment. It marks the data file.
    pub lmdb_data: OnceLock<Mark>,
    /// Set if the file can be mapped for writing through this open.
    _mappable: Option<Mark>,
    /// Set if the live file can be read through this open.
    _readable: Option<Mark>,
    /// Set if this open created the file as mkstemp(3) does.
    _new: Option<NewFile>,
    /// Set if this open created the file in a delegated tree.
    _queued: Option<QueuedFile>,
}

impl OpenFile {
    fn new(
        file: Arc<SharedFile>,
        flags: i32,
        version: ContentVersion,
        keeps_pages: bool,
    ) -> OpenFile {
        OpenFile {
            losses_at_write: AtomicU64::new(file.appended_losses()),
            reported_losses: AtomicU64::new(file.appended_losses()),
            file,
            successor: Mutex::default(),
            is_direct: flags & libc::O_APPEND != 0,
            is_read: flags & libc::O_ACCMODE != libc::O_WRONLY,
            is_written: flags & libc::O_ACCMODE != libc::O_RDONLY,
            keeps_pages,
            in_snapshot: false,
            view: View::Live,
            open_flags: flags,
            opener: 0,
            version,
            reading: None,
            lockers: Mutex::default(),
            may_have_flock: AtomicBool::new(false),
            has_appended: AtomicBool::new(false),
            avoids_probes: false,
            failed_write: Mutex::default(),
            lmdb_data: OnceLock::new(),
            _mappable: None,
            _readable: None,
            _new: None,
            _queued: None,
        }
    }

    /// The flags for the `open` reply. Appends bypass the page cache, because the cluster decides
    /// their offset and the kernel would cache them at its own idea of the end.
    pub fn flags(&self) -> FopenFlags {
        let mut flags = FopenFlags::empty();
        flags.set(
            FopenFlags::FOPEN_DIRECT_IO,
            self.is_direct || self.avoids_probes,
        );
        flags.set(
            FopenFlags::FOPEN_KEEP_CACHE,
            self.keeps_pages && !self.is_direct,
        );
        flags
    }
}

impl Reopenable for OpenFile {
    fn counter(&self) -> u64 {
        self.opener.into()
    }

    fn entry(&self, handle: u64) -> Entry {
        Entry::File(SavedFile {
            handle,
            inode: self.file.inode(),
            view: self.view,
            flags: self.open_flags,
            key: key_of(&self.file),
            is_lost: self.file.check().is_err(),
            tokens: self.file.tokens(),
            incarnation: self.file.incarnation(),
        })
    }
}

impl MountState {
    /// Opens a file that an earlier process had open. `attr` is `None` if the live file is gone.
    pub fn reopen(
        &self,
        saved: &SavedFile,
        file: Arc<SharedFile>,
        attr: Option<&Attr>,
        opener: u32,
    ) -> OpenFile {
        let unknown = ContentVersion {
            version: Version::default(),
            losses: 0,
        };
        let open = OpenFile {
            in_snapshot: saved.view != View::Live,
            view: saved.view,
            opener,
            may_have_flock: AtomicBool::new(true),
            ..OpenFile::new(file, saved.flags, unknown, false)
        };
        match attr.filter(|_| !open.in_snapshot) {
            Some(attr) => self.with_options(open, attr, saved.flags),
            None => open,
        }
    }

    /// Applies the mount's direct IO and atime options, and registers an open that can be mapped.
    fn with_options(&self, open: OpenFile, attr: &Attr, flags: i32) -> OpenFile {
        let counts = self.atimes.files && flags & libc::O_NOATIME == 0;
        let is_mappable = open.is_read && open.is_written;
        OpenFile {
            avoids_probes: !open.is_read
                && (self.may_be_shared(attr.inode) || self.readable.contains(attr.inode)),
            _mappable: is_mappable.then(|| self.mappable.mark(attr.inode)),
            _readable: open.is_read.then(|| self.readable.mark(attr.inode)),
            is_direct: open.is_direct || self.is_direct(),
            reading: counts.then(|| self.client.begin_read(attr)),
            ..open
        }
    }

    /// Updates the atime after a read.
    pub async fn note_read(&self, open: &OpenFile) {
        let changed_at = Some(open.file.changed_at());
        let counts = |reading| self.client.note_read(reading, changed_at);
        if open.reading.as_ref().is_some_and(counts) {
            // The kernel refreshes the atime only after its own read requests, not after cache hits
            // or other clients' reads.
            self.kernel
                .file(open.file.inode())
                .invalidate_attrs_bounded()
                .await;
        }
    }

    /// Opens a file without truncating it. The kernel truncates it afterwards, unless it is being
    /// executed. `may_retry` says that the kernel repeats the lookup after `ESTALE`.
    pub async fn open(&self, number: INodeNo, flags: i32, may_retry: bool) -> FsResult<OpenFile> {
        if let Some(snap) = self.snapshots.inodes.get(number) {
            let (file, attr) = snap.open(AccessMask::of_open(flags).bits()).await?;
            return Ok(OpenFile {
                in_snapshot: true,
                view: snap.view(),
                ..OpenFile::new(file, flags, self.kernel.contents(&attr), true)
            });
        }
        let inode = self.inodes.inode(number);
        // Before the attributes are fetched, so that any later invalidation refreshes the pages.
        let _readable =
            (flags & libc::O_ACCMODE != libc::O_WRONLY).then(|| self.readable.mark(inode));
        let is_for_change = AccessMask::of_open(flags) != AccessMask::READ;
        if may_retry && self.may_have_stale_name(inode, is_for_change) {
            return Err(Errno::ESTALE.into());
        }
        if let Some(cache) = self.writeback.as_ref().filter(|_| !is_for_change)
            && let Some(attr) = Box::pin(cache.open_to_read(inode)).await?
        {
            // Without cached pages, the first read reaches the mount and hands the file over.
            let file = self.client.shared_file(&attr)?;
            let open = OpenFile::new(file, flags, self.kernel.contents(&attr), false);
            return Ok(self.with_options(open, &attr, flags));
        }
        self.hand_over(inode).await?;
        let (file, attr) = self.open_live(inode, AccessMask::of_open(flags)).await?;
        if attr.links == 0 && is_for_change && may_retry {
            // If a stale dentry led here, the writes would be lost with the deleted file.
            return Err(Errno::ESTALE.into());
        }
        if flags & libc::O_ACCMODE != libc::O_RDONLY
            && Box::pin(self.is_in_removed_tree(&attr)).await?
        {
            return Err(Errno::ENOENT.into());
        }
        if flags & libc::O_ACCMODE == libc::O_RDWR && self.claims.lmdb_data.contains(inode) {
            Box::pin(self.claim_lmdb_tables(inode)).await?;
        }
        // A concurrent open must not find stale pages either.
        self.revalidate_pages(&attr).await;
        let version = self.kernel.contents(&attr);
        let keeps_pages = self.inodes.pages(inode) == PageState::Of(version);
        let open = OpenFile::new(file, flags, version, keeps_pages);
        let open = self.with_options(open, &attr, flags);
        if open.is_written && self.may_hide_data(&attr) {
            // The kernel may have cached a block count of zero.
            self.kernel.file(inode).invalidate_attrs_bounded().await;
        }
        if keeps_pages && flags & libc::O_ACCMODE != libc::O_WRONLY {
            // The kernel has cached pages and may read them without sending a request.
            self.note_read(&open).await;
        }
        Ok(open)
    }

    /// Opens a live file, without a request if the mount needs no token for it.
    async fn open_live(
        &self,
        inode: InodeId,
        want: AccessMask,
    ) -> FsResult<(Arc<SharedFile>, Attr)> {
        // A machine can become read-only, which ends its stream. So its first open for writing in each stream asks.
        let stream = (want != AccessMask::READ && self.permissions.is_subtree()).then(|| {
            let cached = self.client.metadata_cache_of(inode);
            (inode.shard(), cached.stream_id(Instant::now()))
        });
        let is_allowed = stream.is_none_or(|(shard, id)| {
            id.is_some() && lock(&self.writable_streams).get(&shard) == Some(&id)
        });
        if is_allowed && self.permissions.overrides_modes() {
            // The kernel has checked the caller.
            let attr = self.client.stat_inode(inode).await?;
            if !(self.squashed(inode).await?).is_some_and(|ids| ids.spares(attr.uid)) {
                return Ok((self.client.shared_file(&attr)?, attr));
            }
        }
        let opened = self.client.open_shared_to(inode, want.bits()).await?;
        lock(&self.writable_streams).extend(stream);
        Ok(opened)
    }

    pub async fn create(
        &self,
        requester: Requester,
        (parent, name): (INodeNo, &[u8]),
        mode: NewMode,
        flags: i32,
    ) -> FsResult<(Attr, OpenFile)> {
        let _locked = self.kernel.mark_locked(parent);
        let client = self.permissions.client(&self.client, requester);
        let parent = self.live_dir(parent, name)?;
        let made = loop {
            if let Some((file, attr, queued)) =
                self.create_delegated(&client, (parent, name), mode).await?
            {
                break Ok((file, attr, Some(queued)));
            }
            match self
                .client
                .make_shared_as(&client, parent, Some(name), mode)
                .await
            {
                Err(error) if error.code == Code::Exists && flags & libc::O_EXCL == 0 => {}
                made => break Ok(made.map(|(file, attr)| (file, attr, None))?),
            }
            // Another client has created the file after the kernel's lookup, and may have removed it again.
            match self.client.lookup(parent, name).await {
                Err(error) if error.code == Code::NotFound => {}
                existing => break Err(existing?),
            }
        };
        let (file, attr, _queued) = match made {
            Err(attr) => {
                let want = AccessMask::of_open(flags).bits();
                let is_owners =
                    attr.uid.0 == requester.uid && (attr.mode >> 6) as u8 & want == want;
                if attr.kind != FileKind::File
                    || self.permissions.only_kernel_checks() && !is_owners
                {
                    // The kernel repeats the lookup and checks the file's type and permissions.
                    return Err(Errno::ESTALE.into());
                }
                // The kernel has not checked the existing file's mode.
                self.flush_deferred(attr.inode).await?;
                client.check_access(attr.inode, want).await?;
                let number = self.inodes.number(attr.inode);
                let mut open = self.open(number, flags, false).await?;
                let attr = match flags & libc::O_TRUNC {
                    0 => self.attr_of(&open.file).await?,
                    // The kernel assumes that the file is new, and will not truncate it.
                    _ if requester.is_root() && !self.permissions.only_kernel_checks() => {
                        open.file.set_len(0).await?
                    }
                    _ => {
                        let attr = open.file.set_len(0).await?;
                        self.clear_set_id(requester, attr).await?
                    }
                };
                open.version = self.kernel.contents(&attr);
                open.opener = requester.uid;
                return Ok((attr, open));
            }
            Ok(made) => made,
        };
        let version = self.kernel.contents(&attr);
        let like_mkstemp = flags & (libc::O_EXCL | libc::O_ACCMODE) == libc::O_EXCL | libc::O_RDWR;
        let open = OpenFile {
            _new: like_mkstemp.then(|| self.temporary.handle_created(parent, name, attr.inode)),
            _queued,
            opener: requester.uid,
            ..OpenFile::new(file, flags, version, false)
        };
        let open = self.with_options(open, &attr, flags);
        Ok((attr, open))
    }

    pub async fn tmpfile(
        &self,
        requester: Requester,
        parent: INodeNo,
        mode: NewMode,
        flags: i32,
    ) -> FsResult<((Attr, OpenFile), UnnamedFile)> {
        let client = self.permissions.client(&self.client, requester);
        let parent = self.live_inode(parent)?;
        requester.check_mapped()?;
        self.hand_over_for(requester, parent).await?;
        let slot = self.temporary.reserve().await?;
        let (file, attr) = self
            .client
            .make_shared_as(&client, parent, None, mode)
            .await?;
        let unnamed = self.temporary.adopt(slot, parent, attr.inode);
        let version = self.kernel.contents(&attr);
        let open = OpenFile {
            opener: requester.uid,
            ..OpenFile::new(file, flags, version, false)
        };
        let open = self.with_options(open, &attr, flags);
        Ok(((attr, open), unnamed))
    }

    pub async fn sync(&self, open: Arc<OpenFile>) -> FsResult<()> {
        self.check_root().await?;
        if let Err(error) = open.file.sync().await {
            self.take_unreported(open.file.inode());
            Box::pin(self.drop_lost_pages(&open)).await;
            return Err(error.into());
        }
        // A read-only handle must not consume a writer's error.
        let appended = if open.is_written {
            open.file.check_appended(&open.reported_losses)
        } else {
            Ok(())
        };
        open.losses_at_write.fetch_max(
            open.reported_losses.load(Ordering::Relaxed),
            Ordering::Relaxed,
        );
        self.settle(&open);
        if open.has_appended.swap(false, Ordering::Relaxed) {
            Box::pin(self.after_sync(&open.file)).await;
        }
        Ok(appended?)
    }

    /// Like [`MountState::sync`], but also waits for the changes that `-o writeback` has queued.
    pub async fn fsync(&self, uid: u32, open: Arc<OpenFile>) -> FsResult<()> {
        let queued = if open.in_snapshot {
            Ok(())
        } else {
            self.sync_queue(uid, open.file.inode()).await
        };
        let has_lost = !open.in_snapshot && self.take_unreported(open.file.inode());
        self.sync(open).await?;
        queued?;
        if has_lost { Err(Errno::EIO.into()) } else { Ok(()) }
    }

    /// Prepares an open file for a read or a lock, which `-o writeback` does not answer.
    pub async fn hand_over_open(&self, open: &OpenFile) -> FsResult<()> {
        if !open.in_snapshot {
            self.hand_over(open.file.inode()).await?;
        }
        Ok(())
    }

    /// Syncs data written through a mapping after the last close. A failure can only be logged.
    pub async fn release(&self, open: Arc<OpenFile>) -> FsResult<()> {
        if let Err(error) = open.file.sync().await {
            tracing::error!(
                "inode {}: the most recent writes were lost: {error}",
                open.file.inode()
            );
        }
        Ok(())
    }
}
