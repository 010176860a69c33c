//! Extended attributes.

use crate::SUBTYPE;
use crate::coherence::inodes::HasXattrs;
use crate::fuse::errno::FsResult;
use crate::permissions::requester::Requester;
use crate::state::MountState;
use crate::writeback::{LOSSES, PROGRESS};
use fuser::{Errno, INodeNo, ReplyXattr};
use quarry_client::Client;
use quarry_common::acl;
use quarry_common::error::Code;
use quarry_common::ids::InodeId;
use quarry_common::permissions::CAPABILITIES;
use quarry_common::wire::meta::object::OWNER_XATTRS;
use quarry_common::wire::meta::{Op, XattrMode};
use rustix::thread::CapabilitySet;
use std::time::Instant;

/// An unlisted attribute with the mount's pid, for `quarry umount`.
///
/// It works during an outage: the mount answers without the cluster, and the kernel checks no
/// permissions for `system.` names, which could require a request.
pub const PROCESS: &[u8] = b"system.quarry.mount.process";

/// An unlisted attribute with a file's cluster and inode id, for programs that have only its local
/// path. The mount answers without the cluster.
pub const ORIGIN: &[u8] = b"system.quarry.mount.origin";

/// The `system` namespace, in which the cluster stores only ACLs.
const SYSTEM: &[u8] = b"system.";

/// The SELinux label. `ls -l` requests it for every name until it learns that labels are
/// unsupported.
const LABEL: &[u8] = b"security.selinux";

/// The namespace that only root can see.
const TRUSTED: &[u8] = b"trusted.";

/// The namespaces that the cluster stores.
const KINDS: [&[u8]; 3] = [b"user.", TRUSTED, b"security."];

fn is_acl(name: &[u8]) -> bool {
    name == acl::ACCESS || name == acl::DEFAULT
}

/// Replies with a value, or with its length if the caller's buffer size is 0.
pub fn answer(reply: ReplyXattr, value: &[u8], buffer_len: u32) {
    match buffer_len {
        0 => reply.size(value.len() as u32),
        buffer_len if value.len() > buffer_len as usize => reply.error(Errno::ERANGE),
        _ => reply.data(value),
    }
}

impl MountState {
    /// Whether an inode is known to have no extended attributes.
    fn lacks_xattrs(&self, number: INodeNo) -> bool {
        if let Some(snap) = self.snapshots.inodes.get(number) {
            return !snap.xattrs.any;
        }
        let inode = self.inodes.inode(number);
        let cached = self.client.metadata_cache_of(inode);
        let attr = cached.attr(inode, Instant::now());
        attr.is_some_and(|attr| !attr.has_xattrs)
    }

    /// Whether the cached attributes show that an extended attribute is absent.
    ///
    /// The kernel requests ACLs after each attribute refresh, and ls(1) does for each name, but
    /// there are almost never any.
    pub fn lacks_xattr(&self, number: INodeNo, name: &[u8]) -> bool {
        let inode = self.inodes.inode(number);
        let is_asked = KINDS.iter().any(|kind| name.starts_with(kind)) && name != LABEL;
        if !is_asked && !is_acl(name) || self.is_delegated(inode) {
            return false;
        }
        let snap = self.snapshots.inodes.get(number);
        let now = Instant::now();
        let cached = self.client.metadata_cache_of(inode);
        let has = match snap {
            Some(snap) => Some(snap.xattrs),
            None if cached.stream_id(now).is_some() => cached.attr(inode, now).map(HasXattrs::of),
            None => self
                .inodes
                .xattrs(inode, self.ttl.attributes, Instant::now()),
        };
        has.is_some_and(|has| !has.any || is_acl(name) && !has.lists)
    }

    /// The client and inode id to use for a kernel inode number, live or in a snapshot.
    pub fn seen(&self, number: INodeNo) -> (Client, InodeId) {
        match self.snapshots.inodes.get(number) {
            Some(snap) => snap.seen(),
            None => (self.client.clone(), self.inodes.inode(number)),
        }
    }

    /// Whether an inode has an ACL.
    ///
    /// The kernel caches an ACL, or its absence, until the attributes are invalidated. So they are
    /// invalidated at once if the next change would not do so.
    async fn has_acl(&self, inode: InodeId) -> FsResult<bool> {
        let attr = self.client.stat_inode(inode).await?;
        let ttl = self.ttl_for(&self.client.metadata_cache_of(inode), None, &attr);
        if ttl.attributes.is_zero() {
            self.kernel.file(inode).invalidate_attrs();
        }
        Ok(attr.has_acl)
    }

    async fn getxattr_delegated(&self, number: INodeNo, name: &[u8]) -> FsResult<Option<Vec<u8>>> {
        let (Some(cache), Ok(inode)) = (&self.writeback, self.live_inode(number)) else {
            return Ok(None);
        };
        match cache.get_xattr(inode, name).await {
            Ok(Some(acl)) if is_acl(name) => Ok(Some(self.permissions.acl(&acl)?)),
            Err(error) if name == LABEL && error.code == Code::NoAttribute => {
                Err(Errno::EOPNOTSUPP.into())
            }
            value => Ok(value?),
        }
    }

    pub async fn getxattr(
        &self,
        requester: Requester,
        number: INodeNo,
        name: &[u8],
    ) -> FsResult<Vec<u8>> {
        if name == PROCESS && number == INodeNo::ROOT {
            return Ok(std::process::id().to_string().into_bytes());
        }
        if name == crate::supervisor::ADDRESS && number == INodeNo::ROOT {
            let address = quarry_common::sync::lock(&self.restart.supervisor).clone();
            return Ok(address.ok_or(Errno::EOPNOTSUPP)?.into_bytes());
        }
        if name == PROGRESS && number == INodeNo::ROOT {
            return Ok(self.writeback_progress().ok_or(Errno::EOPNOTSUPP)?);
        }
        if name == LOSSES && number == INodeNo::ROOT {
            return self.losses(requester.uid);
        }
        if name == ORIGIN {
            let cluster = self.client.file().cluster;
            let inode = self.live_inode(number)?;
            return Ok(format!("{cluster} {}", inode.0).into_bytes());
        }
        if let Some(value) = self.getxattr_delegated(number, name).await? {
            return Ok(value);
        }
        let (client, inode) = self.seen(number);
        if is_acl(name) {
            if !self.snapshots.inodes.contains(number) && !self.has_acl(inode).await? {
                return Err(Errno::ENODATA.into());
            }
            let acl = client.get_xattr_inode(inode, name).await?;
            return Ok(self.permissions.acl(&acl)?);
        }
        // After `EOPNOTSUPP`, ls(1) stops requesting labels.
        let is_no_label = name == LABEL && self.lacks_xattrs(number);
        if name.starts_with(SYSTEM) || is_no_label || name.starts_with(SUBTYPE.as_bytes()) {
            return Err(Errno::EOPNOTSUPP.into());
        }
        // Committing a write clears file capabilities, so commit first: modified code must not run
        // with them.
        if name == CAPABILITIES
            && let Some(file) = self.client.shared_if_open(self.inodes.inode(number))
        {
            file.sync().await?;
        }
        Ok(client.get_xattr_inode(inode, name).await?)
    }

    pub async fn listxattr(&self, requester: Requester, number: INodeNo) -> FsResult<Vec<u8>> {
        let predicted = match (&self.writeback, self.live_inode(number)) {
            (Some(cache), Ok(inode)) => cache.list_xattrs(inode).await?,
            _ => None,
        };
        let names = match predicted {
            Some(names) => names,
            None if self.lacks_xattrs(number) => return Ok(Vec::new()),
            None => {
                let (client, inode) = self.seen(number);
                client.list_xattr_inode(inode).await?
            }
        };
        // Programs copy the attributes that are listed, and S3's settings belong to one bucket or object.
        let portable = names.iter().filter(|name| !name.starts_with(OWNER_XATTRS));
        let seen = portable.filter(|name| {
            !name.starts_with(TRUSTED)
                || requester.is_root()
                || requester.has(CapabilitySet::SYS_ADMIN)
        });
        Ok(seen.flat_map(|name| [name, &b"\0"[..]].concat()).collect())
    }

    /// The client that sets or removes an attribute on behalf of a caller.
    async fn setting(&self, requester: Requester, inode: InodeId, name: &[u8]) -> FsResult<Client> {
        // No other client can have changed the owner of a predicted inode.
        let is_alone =
            self.permissions.only_kernel_checks() && self.predicted(inode, 0).await?.is_none();
        let loses_set_id = self.permissions.is_trusted(requester) && requester.loses_set_id;
        if is_acl(name) && (is_alone || loses_set_id) {
            return self.as_owner(requester, inode).await;
        }
        if name == CAPABILITIES && is_alone {
            self.as_owner(requester, inode).await?;
        }
        Ok(self.permissions.client(&self.client, requester))
    }

    pub async fn setxattr(
        &self,
        requester: Requester,
        number: INodeNo,
        name: &[u8],
        value: &[u8],
        flags: i32,
    ) -> FsResult<()> {
        // An archive or a local copy may still have S3's settings.
        if name.starts_with(OWNER_XATTRS) {
            return Err(Errno::EOPNOTSUPP.into());
        }
        let _locked = self.kernel.mark_locked(number);
        let mode = match flags {
            libc::XATTR_CREATE => XattrMode::Create,
            libc::XATTR_REPLACE => XattrMode::Replace,
            0 => XattrMode::Set,
            _ => return Err(Errno::EINVAL.into()),
        };
        let inode = self.live_inode(number)?;
        let client = self.setting(requester, inode, name).await?;
        let acl = if is_acl(name) { Some(self.permissions.acl(value)?) } else { None };
        let value = acl.as_deref().unwrap_or(value);
        let op = || Op::SetXattr {
            inode,
            name: name.to_vec(),
            value: value.to_vec(),
            mode,
        };
        if self.queue(&client, op).await?.is_none() {
            self.flush_deferred(inode).await?;
            client.set_xattr_inode(inode, name, value, mode).await?;
        }
        self.recheck_search_permission(inode).await;
        self.inodes.expire_reported(inode);
        Ok(())
    }

    pub async fn removexattr(
        &self,
        requester: Requester,
        number: INodeNo,
        name: &[u8],
    ) -> FsResult<()> {
        if let Some(probe) = self.kernel.probes.find_by_xattr(name) {
            return Err(probe.hold_lock().await.into());
        }
        if name == LOSSES && number == INodeNo::ROOT {
            return self.acknowledge_losses(requester.uid);
        }
        let _locked = self.kernel.mark_locked(number);
        let inode = self.live_inode(number)?;
        let client = self.setting(requester, inode, name).await?;
        let op = || Op::RemoveXattr {
            inode,
            name: name.to_vec(),
        };
        let removed = match self.queue(&client, op).await {
            Ok(None) => {
                self.flush_deferred(inode).await?;
                client.remove_xattr_inode(inode, name).await
            }
            queued => queued.map(drop),
        };
        match removed {
            // The kernel removes capabilities as the user who writes, truncates or chowns the file,
            // and continues only after this reply (`cap_inode_killpriv`). The cluster clears them
            // as part of that change.
            Err(error) if name == CAPABILITIES && error.code == Code::NotPermitted => {
                return Err(Errno::EOPNOTSUPP.into());
            }
            removed => removed?,
        }
        self.recheck_search_permission(inode).await;
        self.inodes.expire_reported(inode);
        Ok(())
    }
}
