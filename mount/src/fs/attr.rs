//! Attributes: reading and setting them.

use super::names::permissions;
use crate::fuse::errno::Answer;
use crate::permissions::access::Want;
use crate::permissions::requester::Asker;
use crate::state::Core;
use fuser::{FileHandle, INodeNo, TimeOrNow};
use quarry_common::error::Code;
use quarry_common::ids::{Gid, InodeId, Uid};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, Expectation, FileKind, Op, SetAttr, SetTime};
use std::time::Instant;

const SET_UID: u16 = 0o4000;
const SET_GID: u16 = 0o2000;
const GROUP_RUNS: u16 = 0o010;

/// What a system call sets.
#[derive(Clone, Copy, Debug, Default)]
pub struct Change {
    /// The mode, the kind of the file in it.
    pub mode: Option<u32>,
    /// The owner.
    pub uid: Option<u32>,
    /// The group.
    pub gid: Option<u32>,
    /// The length.
    pub size: Option<u64>,
    /// Last access.
    pub atime: Option<TimeOrNow>,
    /// Last change of the contents.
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

    /// Whether the right to write is not enough for it.
    fn is_an_owners(&self) -> bool {
        let is_chosen = |time| matches!(time, Some(TimeOrNow::SpecificTime(_)));
        let sets_times = self.size.is_none() && (is_chosen(self.atime) || is_chosen(self.mtime));
        self.is_chown() || self.mode.is_some() || sets_times
    }

    /// All but the length.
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

impl Core {
    pub async fn getattr(&self, number: INodeNo) -> Answer<Attr> {
        let inode = self.inodes.inode(number);
        if let Some(then) = self.past.known.get(number) {
            let attr = then.check(0).await?;
            return Ok(Attr { inode, ..attr });
        }
        self.wait_for_names(inode).await;
        Ok(match self.client.shared_if_open(inode) {
            Some(file) => {
                let attr = file.attr().await?;
                self.fit_pages(&attr).await;
                attr
            }
            None => self.client.stat_inode(inode).await?,
        })
    }

    pub async fn setattr(
        &self,
        asker: Asker,
        number: INodeNo,
        handle: Option<FileHandle>,
        change: Change,
    ) -> Answer<Attr> {
        let _changing = self.changing(number, None);
        let inode = self.present(number)?;
        let mut client = self.rights.client(&self.client, asker);
        if self.rights.are_the_kernels_alone() && change.is_an_owners() {
            let owner = self.as_owner(asker, inode).await?;
            if !change.is_chown() {
                client = owner;
            }
        }
        let mut attr = None;
        if let Some(size) = change.size {
            attr = Some(self.set_size(asker, inode, handle, size).await?);
        }
        let set = self.rights.meant(change.attributes());
        match attr {
            Some(attr) if set == SetAttr::default() => Ok(attr),
            _ => {
                let file = self.client.shared_if_open(inode);
                if let Some(file) = &file
                    && self.rights.is_trusted(asker)
                    && let Some(attr) = file.set_attr_later(&set).await?
                {
                    return Ok(attr);
                }
                self.settle(inode).await?;
                if self.rights.are_the_kernels_alone() && change.is_chown() {
                    // The cluster would leave as much of the set-id bits as it leaves to root.
                    self.wrote(asker, inode).await?;
                }
                // A time that is set is not to be changed by bytes that were written before.
                let attr = match (set.mtime, file) {
                    (Some(_), Some(file)) if self.writes_as_itself(asker, inode) => {
                        file.set_attr_as(client, set).await?
                    }
                    (Some(_), Some(file)) => {
                        file.sync().await?;
                        client.set_attr_inode(inode, set).await?
                    }
                    _ => client.set_attr_inode(inode, set).await?,
                };
                self.check_search_right(inode).await;
                Ok(self.with_written(attr).await?)
            }
        }
    }

    /// Attributes of an open file that were to be set later are set: before the cluster looks at them for somebody.
    pub async fn settle(&self, inode: InodeId) -> Answer<()> {
        if let Some(file) = self.client.shared_if_open(inode) {
            file.settle().await?;
        }
        Ok(())
    }

    /// Whether it makes no difference as whom what was written is committed: it takes set-id bits away unless that is root, or the
    /// mount itself.
    fn writes_as_itself(&self, asker: Asker, inode: InodeId) -> bool {
        let mode = self.inodes.mode(inode, self.ttl.attributes);
        let has_none = mode.is_some_and(|mode| mode & (SET_UID | SET_GID) == 0);
        let is_root = asker.is_root() && !self.rights.are_the_kernels_alone();
        is_root || !self.rights.are_the_kernels() || has_none
    }

    /// Cuts or extends a file. One that is open to be written to may be, whatever its mode says by now.
    async fn set_size(
        &self,
        asker: Asker,
        inode: InodeId,
        handle: Option<FileHandle>,
        size: u64,
    ) -> Answer<Attr> {
        let keeps_set_id = asker.keeps_set_id();
        let open = handle.map(|handle| self.files.get(handle)).transpose()?;
        let file = match open.filter(|open| open.is_written) {
            Some(open) => open.file.clone(),
            None => {
                let want = Want::WRITE.bits();
                self.client.open_shared_to(inode, want).await?.0
            }
        };
        let attr = file.set_len(size).await?;
        match keeps_set_id {
            true => Ok(attr),
            false => self.without_privileges(asker, attr).await,
        }
    }

    /// A file whose contents were changed without CAP_FSETID runs as another user or group no more. The cluster sees to
    /// that where it knows who wrote; contents of a mount for everybody are written by the mount.
    pub async fn without_privileges(&self, asker: Asker, mut attr: Attr) -> Answer<Attr> {
        let inode = attr.inode;
        while attr.kind == FileKind::File && self.rights.are_the_kernels() {
            let mut mode = attr.mode & !SET_UID;
            if mode & SET_GID != 0 && (mode & GROUP_RUNS != 0 || !asker.is_in(attr.gid)) {
                mode &= !SET_GID;
            }
            if mode == attr.mode {
                break;
            }
            let set = SetAttr {
                mode: Some(mode),
                ..SetAttr::default()
            };
            // The other bits are not to come back if another machine has just taken them.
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
            self.inodes.note(&attr);
        }
        Ok(attr)
    }

    /// The same before a write, which asks the cluster only if the file had such bits when the kernel was last told, or that is
    /// long ago.
    pub async fn wrote(&self, asker: Asker, inode: InodeId) -> Answer<()> {
        let known = self
            .client
            .known()
            .attr(inode, Instant::now())
            .map(|attr| attr.mode);
        let mode = known.or_else(|| self.inodes.mode(inode, self.ttl.attributes));
        if mode.is_some_and(|mode| mode & (SET_UID | SET_GID) == 0) || asker.keeps_set_id() {
            return Ok(());
        }
        let attr = self.client.stat_inode(inode).await?;
        self.inodes.note(&attr);
        self.without_privileges(asker, attr).await.map(drop)
    }

    pub async fn access(&self, asker: Asker, number: INodeNo, mask: i32) -> Answer<()> {
        let want = Want::of_access(mask).bits();
        if let Some(then) = self.past.known.get(number) {
            return then.check(want).await.map(drop);
        }
        let client = self.rights.client(&self.client, asker);
        let inode = self.inodes.inode(number);
        self.settle(inode).await?;
        client.check_access(inode, want).await?;
        Ok(())
    }
}
