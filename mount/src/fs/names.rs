//! Namespace operations: lookup, create, link, rename and remove.

use crate::fuse::attributes::node_kind;
use crate::fuse::errno::FsResult;
use crate::permissions::requester::Requester;
use crate::state::listing::PAGE_ENTRIES;
use crate::state::{Dentry, MountState};
use fuser::{Errno, INodeNo, RenameFlags};
use quarry_common::error::Code;
use quarry_common::ids::InodeId;
use quarry_common::limits::NAME_LEN_MAX;
use quarry_common::wire::meta::{Attr, FileKind, NewMode, NodeKind, Op, RenameMode};
use std::time::{Duration, Instant};

/// A lookup waits this long for the listing of its directory. That lasts longer if another entry is delegated to a client
/// that is stuck.
const LISTING_TIMEOUT: Duration = Duration::from_secs(2);

/// The permission bits of a mode.
pub fn permissions(mode: u32) -> u16 {
    (mode & 0o7777) as u16
}

/// The mode and umask for a new inode.
pub fn new_mode(mode: u32, umask: u32) -> NewMode {
    NewMode {
        bits: permissions(mode),
        umask: permissions(umask) & 0o777,
    }
}

impl MountState {
    /// Looks up a name. Returns `None` if it does not exist. `thread` is the caller, if the result goes to the kernel.
    pub async fn lookup(
        &self,
        thread: Option<u32>,
        parent: INodeNo,
        name: &[u8],
    ) -> FsResult<Option<Attr>> {
        let found = self.find(thread, parent, name).await;
        match found.map_err(|failure| failure.errno("lookup")) {
            Ok(attr) => Ok(Some(attr)),
            Err(errno) if errno.code() == libc::ENOENT => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    async fn find(&self, thread: Option<u32>, parent: INodeNo, name: &[u8]) -> FsResult<Attr> {
        if matches!(name, b"." | b"..") {
            return Box::pin(self.find_by_handle(parent, name == b"..")).await;
        }
        let parent = self.inodes.inode(parent);
        if let Some(thread) = thread {
            let wanted = Dentry { parent, name };
            self.complete_dentry_move(thread, Some(wanted)).await;
        }
        let attr = match self.lookup_delegated(parent, name).await? {
            Some(file) if file.kind != FileKind::Directory => return Ok(file),
            Some(subdirectory) => subdirectory,
            None => {
                self.fetch_search_permission(parent).await?;
                match self.cached_attr(parent, name)? {
                    Some(attr) => attr,
                    None => self.fetch_attr(parent, name).await?,
                }
            }
        };
        if attr.kind == FileKind::Directory
            && let Some(thread) = thread
            && let Some(old) = self.inodes.moved_from(attr.inode, parent)
        {
            Box::pin(self.prepare_dentry_move(thread, attr.inode, old, parent)).await;
            self.recheck_search_permission(attr.inode).await;
            // The attributes may have changed during the wait.
            return Ok(self.current_attr(attr.inode).await?);
        }
        if self.is_delegated(attr.inode) {
            return Ok(self.current_attr(attr.inode).await?);
        }
        if attr.kind == FileKind::Directory {
            self.recheck_search_permission(attr.inode).await;
        }
        Ok(self.with_pending_writes(attr).await?)
    }

    /// Asks the metaserver for a name. After many lookups in one directory, lists it instead.
    async fn fetch_attr(&self, parent: InodeId, name: &[u8]) -> FsResult<Attr> {
        let now = Instant::now();
        let dir = self
            .client
            .metadata_cache_of(parent)
            .attr(parent, now)
            .cloned();
        if dir.is_some_and(|dir| {
            self.caches_dentries() && self.lookup_stats.should_list(parent, name, dir.size, now)
        }) {
            let most = PAGE_ENTRIES.1;
            // A user may have search permission without read permission.
            let listing = self.client.list_page(parent, None, most, true);
            if let Ok(Err(error)) = tokio::time::timeout(LISTING_TIMEOUT, listing).await
                && error.code != Code::AccessDenied
            {
                return Err(error.into());
            }
            if let Some(attr) = self.cached_attr(parent, name)? {
                return Ok(attr);
            }
        }
        Ok(self.client.lookup(parent, name).await?)
    }

    /// Looks up a name in the metadata cache, if the user may search its directory.
    ///
    /// # Errors
    /// `ENOENT` if the name is known not to exist.
    pub(super) fn cached_attr(&self, parent: InodeId, name: &[u8]) -> Result<Option<Attr>, Errno> {
        let cached = self.client.metadata_cache_of(parent);
        let now = Instant::now();
        if !self.caches_dentries_in(&cached, parent) {
            return Ok(None);
        }
        match cached.name(parent, name, now) {
            Some(None) => Err(Errno::ENOENT),
            Some(Some(inode)) if cached.covers(inode) => Ok(cached.attr(inode, now).cloned()),
            Some(Some(inode)) => {
                drop(cached);
                Ok(self
                    .client
                    .metadata_cache_of(inode)
                    .attr(inode, now)
                    .cloned())
            }
            // Answer the first few misses from the complete listing. The kernel can cache a negative
            // dentry only if the leader tracks this exact name, so a later miss goes to the
            // leader.
            None if cached.is_complete(parent, now)
                && name.len() <= NAME_LEN_MAX
                && self.lookup_stats.is_new(parent, name) =>
            {
                Err(Errno::ENOENT)
            }
            None => Ok(None),
        }
    }

    pub async fn readlink(&self, number: INodeNo) -> FsResult<Vec<u8>> {
        if let Some(snap) = self.snapshots.inodes.get(number) {
            let (client, inode) = snap.seen();
            return Ok(client.read_link_inode(inode).await?);
        }
        let inode = self.inodes.inode(number);
        let predicted = match &self.writeback {
            Some(cache) => cache.read_link(inode).await?,
            None => None,
        };
        let target = match predicted {
            Some(target) => target,
            None => self.client.read_link_inode(inode).await?,
        };
        if self.atimes.files {
            self.client.note_read_inode(inode);
        }
        Ok(target)
    }

    pub async fn mknod(
        &self,
        requester: Requester,
        (parent, name): (INodeNo, &[u8]),
        (mode, bits): (u32, NewMode),
        device: u32,
    ) -> FsResult<Attr> {
        let _locked = self.kernel.mark_locked(parent);
        let client = self.permissions.client(&self.client, requester);
        let parent = self.live_dir(parent, name)?;
        let kind = node_kind(mode, device);
        let op = || match kind {
            Some(kind) => Op::MakeNode {
                parent,
                name: name.to_vec(),
                mode: bits,
                kind,
            },
            None => Op::Create {
                parent,
                name: name.to_vec(),
                mode: bits,
                exclusive: true,
            },
        };
        if let Some(attr) = self.queue(&client, op).await? {
            return Ok(attr);
        }
        Ok(match kind {
            Some(kind) => client.make_node_in(parent, name, bits, kind).await?,
            None => client.create_in(parent, name, bits, true).await?,
        })
    }

    pub async fn mkdir(
        &self,
        requester: Requester,
        (parent, name): (INodeNo, &[u8]),
        mode: NewMode,
    ) -> FsResult<Attr> {
        let _locked = self.kernel.mark_locked(parent);
        let client = self.permissions.client(&self.client, requester);
        let parent = self.live_dir(parent, name)?;
        let _changing = self.changing_names.mark((parent, name.into()));
        Ok(match &self.writeback {
            Some(cache) => Box::pin(cache.mkdir(&client, (parent, name), mode)).await?,
            None => client.mkdir_in(parent, name, mode).await?,
        })
    }

    pub async fn symlink(
        &self,
        requester: Requester,
        (parent, name): (INodeNo, &[u8]),
        target: &[u8],
    ) -> FsResult<Attr> {
        let _locked = self.kernel.mark_locked(parent);
        let client = self.permissions.client(&self.client, requester);
        let parent = self.live_dir(parent, name)?;
        let op = || Op::Symlink {
            parent,
            name: name.to_vec(),
            target: target.to_vec(),
            mtime: None,
        };
        if let Some(attr) = self.queue(&client, op).await? {
            return Ok(attr);
        }
        Ok(client.symlink_in(target, parent, name).await?)
    }

    pub async fn link(
        &self,
        requester: Requester,
        number: INodeNo,
        (parent, name): (INodeNo, &[u8]),
    ) -> FsResult<Attr> {
        let _locked = self.kernel.mark_locked(parent);
        let client = self.permissions.client(&self.client, requester);
        let parent = self.live_dir(parent, name)?;
        // `EXDEV`, as if snapshots were separate file systems, makes programs fall back to copying.
        let inode = self.live_inode(number).map_err(|_| Errno::EXDEV)?;
        Box::pin(self.commit_file(inode)).await?;
        let op = || Op::Link {
            inode,
            parent,
            name: name.to_vec(),
        };
        if self.queue(&client, op).await?.is_some() {
            return Ok(self.current_attr(inode).await?);
        }
        let attr = client.link_in(inode, parent, name).await?;
        self.temporary.handle_linked(inode);
        Ok(self.with_pending_writes(attr).await?)
    }

    pub async fn unlink(
        &self,
        requester: Requester,
        (parent, name): (INodeNo, &[u8]),
    ) -> FsResult<()> {
        let _locked = self.kernel.mark_locked(parent);
        let client = self.permissions.client(&self.client, requester);
        self.check_root().await?;
        let parent = self.live_dir(parent, name)?;
        self.flush_deferred_by_name(requester, parent, name).await?;
        if let Some(inode) = self.temporary.find_new(parent, name) {
            self.hand_over(inode).await?;
        }
        let temporary = self.temporary.find_unwritten(parent, name).await;
        let _changing = self.changing_names.mark((parent, name.into()));
        let op = || Op::Unlink {
            parent,
            name: name.to_vec(),
        };
        if self.queue(&client, op).await?.is_none() {
            client.unlink_in(parent, name).await?;
        }
        if let Some(inode) = temporary {
            // Only a committed removal can be purged.
            self.hand_over(inode).await?;
            self.temporary.purge(parent, name, inode);
        }
        Ok(())
    }

    /// Flushes a file's deferred attributes before its name is removed, because the cluster checks
    /// its owner in a sticky directory.
    async fn flush_deferred_by_name(
        &self,
        requester: Requester,
        parent: InodeId,
        name: &[u8],
    ) -> FsResult<()> {
        let found = self
            .client
            .metadata_cache_of(parent)
            .name(parent, name, Instant::now());
        match found.flatten() {
            Some(inode) if !self.permissions.is_trusted(requester) => {
                self.flush_deferred(inode).await
            }
            _ => Ok(()),
        }
    }

    pub async fn rmdir(
        &self,
        requester: Requester,
        (parent, name): (INodeNo, &[u8]),
    ) -> FsResult<()> {
        let _locked = self.kernel.mark_locked(parent);
        let client = self.permissions.client(&self.client, requester);
        self.check_root().await?;
        let parent = self.live_dir(parent, name)?;
        let _changing = self.changing_names.mark((parent, name.into()));
        let op = || Op::Rmdir {
            parent,
            name: name.to_vec(),
        };
        if self.queue(&client, op).await?.is_none() {
            client.rmdir_in(parent, name).await?;
        }
        Ok(())
    }

    pub async fn rename(
        &self,
        requester: Requester,
        (from, from_name): (INodeNo, &[u8]),
        (to, to_name): (INodeNo, &[u8]),
        flags: RenameFlags,
    ) -> FsResult<()> {
        let _locked = [from, to].map(|dir| self.kernel.mark_locked(dir));
        let _moving = (from != to).then(|| self.moving.mark(()));
        let client = self.permissions.client(&self.client, requester);
        self.check_root().await?;
        let from = self.live_dir(from, from_name)?;
        let to = self.live_dir(to, to_name)?;
        self.flush_deferred_by_name(requester, from, from_name)
            .await?;
        self.flush_deferred_by_name(requester, to, to_name).await?;
        let leaves_whiteout = flags.contains(RenameFlags::RENAME_WHITEOUT);
        let mode = match flags - RenameFlags::RENAME_WHITEOUT {
            none if none.is_empty() => RenameMode::Replace,
            RenameFlags::RENAME_NOREPLACE => RenameMode::NoReplace,
            RenameFlags::RENAME_EXCHANGE if !leaves_whiteout => RenameMode::Exchange,
            _ => return Err(Errno::EINVAL.into()),
        };
        let source = (from, from_name);
        let target = (to, to_name);
        let back = (mode == RenameMode::Exchange).then_some((target, source));
        for ((dir, name), (new_dir, new_name)) in [(source, target)].into_iter().chain(back) {
            if self.restart.names.lease(dir, name).is_some() {
                // The kernel carries the TTL over to the new name.
                self.restart.names.add(new_dir, new_name);
            }
            Box::pin(self.commit_named(dir, name)).await?;
        }
        let _changing =
            [source, target].map(|(dir, name)| self.changing_names.mark((dir, name.into())));
        let mut op = Op::Rename {
            from,
            from_name: from_name.to_vec(),
            to,
            to_name: to_name.to_vec(),
            mode,
        };
        if leaves_whiteout {
            requester.check_mapped()?;
            // An overlayfs whiteout is a character device 0:0, created atomically at the old name.
            let whiteout = Op::MakeNode {
                parent: from,
                name: from_name.to_vec(),
                mode: 0.into(),
                kind: NodeKind::CharDevice(0),
            };
            op = Op::List {
                expectations: Vec::new(),
                ops: vec![op, whiteout],
            };
        }
        if self.queue(&client, || op.clone()).await?.is_none() {
            client.mutate(op).await?;
        }
        Ok(())
    }
}
