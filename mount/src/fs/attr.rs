//! Gets and sets attributes.

use super::names::permissions;

use crate::coherence::driver::open_retries::Attempt;
use crate::coherence::file::Need;
use crate::fuse::errno::FsResult;
use crate::permissions::access::AccessMask;
use crate::permissions::requester::Requester;
use crate::state::MountState;
use fuser::{FileHandle, INodeNo, TimeOrNow};
use quarry_common::error::Code;
use quarry_common::ids::{Gid, InodeId, Uid};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, Expectation, FileKind, Op, SetAttr, SetTime};
use std::time::Instant;

const SET_UID: u16 = 0o4000;
const SET_GID: u16 = 0o2000;
const GROUP_RUNS: u16 = 0o010;

/// The attributes that a `setattr` request changes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Change {
    /// The mode, including the file type bits.
    pub mode: Option<u32>,
    /// The owner.
    pub uid: Option<u32>,
    /// The group.
    pub gid: Option<u32>,
    /// The size in bytes.
    pub size: Option<u64>,
    /// The access time.
    pub atime: Option<TimeOrNow>,
    /// The modification time.
    pub mtime: Option<TimeOrNow>,
}

fn set_time(time: TimeOrNow) -> SetTime {
    match time {
        TimeOrNow::Now => SetTime::Now,
        TimeOrNow::SpecificTime(time) => SetTime::To(Nanos::from(time)),
    }
}

impl Change {
    fn is_chown(&self) -> bool {
        self.uid.is_some() || self.gid.is_some()
    }

    /// Whether the change requires ownership, not just write permission.
    fn is_an_owners(&self) -> bool {
        let is_chosen = |time| matches!(time, Some(TimeOrNow::SpecificTime(_)));
        let sets_times = self.size.is_none() && (is_chosen(self.atime) || is_chosen(self.mtime));
        self.is_chown() || self.mode.is_some() || sets_times
    }

    /// The changes other than the size.
    fn attributes(&self) -> SetAttr {
        SetAttr {
            mode: self.mode.map(permissions),
            uid: self.uid.map(Uid),
            gid: self.gid.map(Gid),
            size: None,
            mtime: self.mtime.map(set_time),
            atime: self.atime.map(set_time),
        }
    }
}

impl MountState {
    pub async fn getattr(&self, number: INodeNo) -> FsResult<Attr> {
        let inode = self.inodes.inode(number);
        if let Some(snap) = self.snapshots.inodes.get(number) {
            let attr = snap.check(0).await?;
            return Ok(Attr { inode, ..attr });
        }
        self.kernel.wait_for_removals(inode).await;
        if let Some(attr) = self.predicted(inode, 0).await? {
            return Ok(attr);
        }
        Ok(match self.file_if_open(inode) {
            Some(file) => {
                let attr = self.attr_of(&file).await?;
                // Reads, seeks and page faults go on with the kernel's size, not with that of the reply.
                self.kernel.revalidate(&attr, Need::Size).await;
                attr
            }
            None => self.client.stat_inode(inode).await?,
        })
    }

    pub async fn setattr(
        &self,
        requester: Requester,
        attempt: Attempt,
        number: INodeNo,
        handle: Option<FileHandle>,
        change: Change,
    ) -> FsResult<Attr> {
        let _locked = self.kernel.mark_locked(number);
        let inode = self.live_inode(number)?;
        self.check_root().await?;
        self.check_name_of(inode, attempt).await?;
        let set = self.permissions.to_cluster_ids(change.attributes());
        let with_size = SetAttr {
            size: change.size,
            ..set.clone()
        };
        if let Some(attr) = self.setattr_delegated(requester, inode, with_size).await? {
            return Ok(attr);
        }
        let mut client = self.permissions.client(&self.client, requester);
        if self.permissions.only_kernel_checks() && change.is_an_owners() {
            let owner = self.as_owner(requester, inode).await?;
            if !change.is_chown() {
                client = owner;
            }
        }
        let mut attr = None;
        if let Some(size) = change.size {
            attr = Some(self.set_size(requester, inode, handle, size).await?);
        } else if let Some(attr) = self.setattr_redundant(requester, inode, &set) {
            return Ok(attr);
        }
        match attr {
            Some(attr) if set == SetAttr::default() => Ok(attr),
            _ => {
                let file = self.client.shared_if_open(inode);
                let sets_id = set.mode.is_some_and(|mode| mode & (SET_UID | SET_GID) != 0);
                if let Some(file) = file
                    .as_ref()
                    .filter(|_| sets_id && self.permissions.is_subtree())
                {
                    // This mount's commits clear those bits.
                    file.sync().await?;
                }
                if let Some(file) = &file
                    && self.permissions.is_trusted(requester)
                    && let Some(attr) = file.set_attr_deferred(&set).await?
                {
                    return Ok(attr);
                }
                self.flush_deferred(inode).await?;
                if self.permissions.only_kernel_checks() && change.is_chown() {
                    // The cluster would keep the set-id bits that it keeps for root.
                    self.clear_set_id_for_write(requester, inode).await?;
                }
                // Earlier writes must not overwrite an explicitly set mtime when they commit.
                let attr = match (set.mtime, file) {
                    (Some(_), Some(file)) if self.writes_as_itself(requester, inode) => {
                        file.set_attr_as(client, set).await?
                    }
                    (Some(_), Some(file)) => {
                        file.sync().await?;
                        client.set_attr_inode(inode, set).await?
                    }
                    _ => client.set_attr_inode(inode, set).await?,
                };
                self.recheck_search_permission(inode).await;
                Ok(self.with_pending_writes(attr).await?)
            }
        }
    }

    /// Flushes an open file's deferred attributes, before the cluster checks permissions against
    /// them.
    pub async fn flush_deferred(&self, inode: InodeId) -> FsResult<()> {
        if let Some(file) = self.client.shared_if_open(inode) {
            file.flush_deferred().await?;
        }
        Ok(())
    }

    /// Whether pending writes may be committed as the requester with the same result. A commit
    /// clears set-id bits unless it is made by root or by the mount itself.
    fn writes_as_itself(&self, requester: Requester, inode: InodeId) -> bool {
        let mode = self.inodes.mode(inode, self.ttl.attributes, Instant::now());
        let has_none = mode.is_some_and(|mode| mode & (SET_UID | SET_GID) == 0);
        let is_root = requester.is_root() && !self.permissions.only_kernel_checks();
        is_root || !self.permissions.kernel_checks() || has_none
    }

    /// Truncates or extends a file. A handle that is open for writing may do so regardless of the
    /// current mode.
    async fn set_size(
        &self,
        requester: Requester,
        inode: InodeId,
        handle: Option<FileHandle>,
        size: u64,
    ) -> FsResult<Attr> {
        let keeps_set_id = requester.keeps_set_id();
        let open = handle.map(|handle| self.files.get(handle)).transpose()?;
        let file = match open.filter(|open| open.is_written) {
            Some(open) => {
                if let Some(unchanged) = Box::pin(self.check_rollback(&open, size)).await? {
                    return Ok(unchanged);
                }
                if size > 0 {
                    open.check_earlier_appends().await?;
                }
                open.file.clone()
            }
            None => {
                let number = self.inodes.number(inode);
                let want = AccessMask::WRITE;
                self.check_squashed(requester, number, want).await?;
                let want = want.bits();
                self.client.open_shared_to(inode, want).await?.0
            }
        };
        let attr = file.set_len(size).await?;
        if keeps_set_id { Ok(attr) } else { self.clear_set_id(requester, attr).await }
    }

    /// Clears the set-id bits of a file that was changed without `CAP_FSETID`.
    ///
    /// The cluster does this when it knows the writer, but a multi-user mount writes all data as
    /// itself.
    pub async fn clear_set_id(&self, requester: Requester, mut attr: Attr) -> FsResult<Attr> {
        let inode = attr.inode;
        while attr.kind == FileKind::File && self.permissions.kernel_checks() {
            let mut mode = attr.mode & !SET_UID;
            if mode & SET_GID != 0 && (mode & GROUP_RUNS != 0 || !requester.is_in(attr.gid)) {
                mode &= !SET_GID;
            }
            if mode == attr.mode {
                break;
            }
            let set = SetAttr {
                mode: Some(mode),
                ..SetAttr::default()
            };
            // Do not restore other bits that another machine has just cleared.
            let modified_at = attr.modified_at;
            let list = Op::List {
                expectations: vec![Expectation::Inode { inode, modified_at }],
                ops: vec![Op::SetAttr { inode, set }],
            };
            if let Err(error) = self.client.mutate(list).await
                && error.code != Code::Changed
            {
                return Err(error.into());
            }
            attr = self.client.stat_inodes(&[inode]).await?.swap_remove(0)?;
            self.inodes.note(&attr, Instant::now());
        }
        Ok(attr)
    }

    /// Clears set-id bits before a write. Asks the cluster only if the cached mode has such bits or
    /// is too old.
    pub async fn clear_set_id_for_write(
        &self,
        requester: Requester,
        inode: InodeId,
    ) -> FsResult<()> {
        let cached = self
            .client
            .metadata_cache_of(inode)
            .attr(inode, Instant::now())
            .map(|attr| attr.mode);
        let mode = cached.or_else(|| self.inodes.mode(inode, self.ttl.attributes, Instant::now()));
        if mode.is_some_and(|mode| mode & (SET_UID | SET_GID) == 0) || requester.keeps_set_id() {
            return Ok(());
        }
        let attr = self.client.stat_inode(inode).await?;
        self.inodes.note(&attr, Instant::now());
        self.clear_set_id(requester, attr).await.map(drop)
    }

    pub async fn access(&self, requester: Requester, number: INodeNo, mask: i32) -> FsResult<()> {
        let want = AccessMask::of_access(mask).bits();
        if let Some(snap) = self.snapshots.inodes.get(number) {
            return snap.check(want).await.map(drop);
        }
        let client = self.permissions.client(&self.client, requester);
        let inode = self.inodes.inode(number);
        if let Some(cache) = &self.writeback
            && cache.attr(&client, inode, want).await?.is_some()
        {
            return Ok(());
        }
        self.flush_deferred(inode).await?;
        client.check_access(inode, want).await?;
        Ok(())
    }
}
