//! Opening and closing files.

use crate::coherence::inodes::{ContentVersion, PageState};
use crate::fuse::errno::FsResult;
use crate::permissions::access::AccessMask;
use crate::permissions::requester::Requester;
use crate::state::MountState;
use fuser::{Errno, FopenFlags, INodeNo};
use quarry_client::{ReadTimes, SharedFile};
use quarry_common::error::Code;
use quarry_common::ids::LockOwner;
use quarry_common::wire::meta::{Attr, FileKind, NewMode};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

/// An open file: what open(2) made, however many descriptors share it.
pub struct OpenFile {
    /// The file, shared by all who have it open here.
    pub file: Arc<SharedFile>,
    /// It is read and written past the kernel's pages: it was opened for writes that go to the end, or the mount caches nothing.
    is_direct: bool,
    /// It was opened to be written to.
    pub is_written: bool,
    /// The kernel's pages of it are good.
    keeps_pages: bool,
    /// A snapshot shows it: it never changes, and has no locks.
    pub in_snapshot: bool,
    /// What its contents were when it was opened.
    pub version: ContentVersion,
    /// What its times were, if reading it changes them.
    reading: Option<ReadTimes>,
    /// Who has locked ranges through it and not closed it since.
    pub lockers: Mutex<BTreeSet<LockOwner>>,
    /// The losses of appended bytes that were before, or that it was told of.
    pub reported_losses: AtomicU64,
}

impl OpenFile {
    fn new(
        file: Arc<SharedFile>,
        flags: i32,
        version: ContentVersion,
        keeps_pages: bool,
    ) -> OpenFile {
        OpenFile {
            reported_losses: AtomicU64::new(file.appended_losses()),
            file,
            is_direct: flags & libc::O_APPEND != 0,
            is_written: flags & libc::O_ACCMODE != libc::O_RDONLY,
            keeps_pages,
            in_snapshot: false,
            version,
            reading: None,
            lockers: Mutex::default(),
        }
    }

    /// Whether the kernel writes past its pages through it, with the flags that it has now.
    pub fn bypasses_page_cache(&self, flags: i32) -> bool {
        self.is_direct || flags & (libc::O_DIRECT | libc::O_APPEND) != 0
    }

    /// How the kernel is to treat it. Appended bytes go past its cache: where they land the cluster decides, and the kernel would
    /// keep them at the place where it takes the end for.
    pub fn flags(&self) -> FopenFlags {
        match (self.is_direct, self.keeps_pages) {
            (true, _) => FopenFlags::FOPEN_DIRECT_IO,
            (false, true) => FopenFlags::FOPEN_KEEP_CACHE,
            (false, false) => FopenFlags::empty(),
        }
    }
}

impl MountState {
    /// As the options of the mount want it: with its times, unless reading does not change them.
    fn with_options(&self, open: OpenFile, attr: &Attr, flags: i32) -> OpenFile {
        let counts = self.atimes.files && flags & libc::O_NOATIME == 0;
        OpenFile {
            is_direct: open.is_direct || self.is_direct.load(Ordering::Relaxed),
            reading: counts.then(|| self.client.reading(attr)),
            ..open
        }
    }

    /// A file was read.
    pub async fn note_read(&self, open: &OpenFile) {
        let changed_at = Some(open.file.changed_at());
        let counts = |reading| self.client.note_read(reading, changed_at);
        if open.reading.as_ref().is_some_and(counts) {
            // The kernel asks again after a read of its own only, not where it has the pages or others read.
            self.invalidate_attrs_bounded(open.file.inode()).await;
        }
    }

    /// Opens a file as it is: the kernel empties it afterwards, if nobody runs it.
    pub async fn open(&self, number: INodeNo, flags: i32) -> FsResult<OpenFile> {
        if let Some(snap) = self.snapshots.inodes.get(number) {
            let (file, attr) = snap.open(AccessMask::of_open(flags).bits()).await?;
            return Ok(OpenFile {
                in_snapshot: true,
                ..OpenFile::new(file, flags, self.contents(&attr), true)
            });
        }
        let inode = self.inodes.inode(number);
        let opened = match self.permissions.is_admin() {
            // The kernel has checked other callers, and an admin may go on whatever becomes of the mode.
            true => self.client.open_shared(inode).await,
            false => {
                let want = AccessMask::of_open(flags).bits();
                self.client.open_shared_to(inode, want).await
            }
        };
        let (file, attr) = opened?;
        // Another one that opens it now is to find no old pages either.
        self.revalidate_pages(&attr).await;
        let version = self.contents(&attr);
        let keeps_pages = self.inodes.pages(inode) == PageState::Of(version);
        let open = OpenFile::new(file, flags, version, keeps_pages);
        let open = self.with_options(open, &attr, flags);
        if keeps_pages && flags & libc::O_ACCMODE != libc::O_WRONLY {
            // The kernel has read it before, and may do so again without a word.
            self.note_read(&open).await;
        }
        Ok(open)
    }

    pub async fn create(
        &self,
        requester: Requester,
        (parent, name): (INodeNo, &[u8]),
        mode: NewMode,
        flags: i32,
    ) -> FsResult<(Attr, OpenFile)> {
        let _busy = self.mark_busy(parent, None);
        let client = self.permissions.client(&self.client, requester);
        let parent = self.live_dir(parent, name)?;
        let made = client.make_shared(parent, Some(name), mode);
        let (file, attr) = match made.await {
            Err(error) if error.code == Code::Exists && flags & libc::O_EXCL == 0 => {
                // Somebody else made it since the kernel looked.
                let attr = self.client.lookup(parent, name).await?;
                let want = AccessMask::of_open(flags).bits();
                let is_owners =
                    attr.uid.0 == requester.uid && (attr.mode >> 6) as u8 & want == want;
                if attr.kind != FileKind::File
                    || self.permissions.only_kernel_checks() && !is_owners
                {
                    // The kernel looks again, and finds what it is and who may open it.
                    return Err(Errno::ESTALE.into());
                }
                // As its own mode says, which the kernel has not looked at.
                self.settle(attr.inode).await?;
                client.check_access(attr.inode, want).await?;
                let number = self.inodes.number(attr.inode);
                let mut open = self.open(number, flags).await?;
                let attr = match flags & libc::O_TRUNC {
                    0 => open.file.attr().await?,
                    // The kernel takes it for new.
                    _ if requester.is_root() && !self.permissions.only_kernel_checks() => {
                        open.file.set_len(0).await?
                    }
                    _ => {
                        let attr = open.file.set_len(0).await?;
                        self.without_privileges(requester, attr).await?
                    }
                };
                open.version = self.contents(&attr);
                return Ok((attr, open));
            }
            made => made?,
        };
        let version = self.contents(&attr);
        let open = OpenFile::new(file, flags, version, false);
        let open = self.with_options(open, &attr, flags);
        Ok((attr, open))
    }

    pub async fn tmpfile(
        &self,
        requester: Requester,
        parent: INodeNo,
        mode: NewMode,
        flags: i32,
    ) -> FsResult<(Attr, OpenFile)> {
        let client = self.permissions.client(&self.client, requester);
        let parent = self.live_inode(parent)?;
        requester.check_mapped()?;
        let (file, attr) = client.make_shared(parent, None, mode).await?;
        let version = self.contents(&attr);
        let open = OpenFile::new(file, flags, version, false);
        let open = self.with_options(open, &attr, flags);
        Ok((attr, open))
    }

    pub async fn sync(&self, open: Arc<OpenFile>) -> FsResult<()> {
        open.file.sync().await?;
        // Who only reads does not take the error from whoever wrote.
        if open.is_written {
            open.file.check_appended(&open.reported_losses)?;
        }
        Ok(())
    }

    /// What was written through a mapping after the last close is synced here; nobody hears of a failure any more, but the log.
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
