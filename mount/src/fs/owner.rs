//! Rechecks ownership for owner-only operations when only the kernel checks permissions.
//!
//! The kernel refreshes invalidated attributes before it checks a mode, but not before chmod(2),
//! chown(2) and similar calls (`setattr_prepare`). Without this check, a process with the file open
//! would keep an owner's rights after another machine gave the file to root.

use crate::fuse::errno::FsResult;
use crate::permissions::requester::Requester;
use crate::state::MountState;
use fuser::Errno;
use quarry_client::Client;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::Caller;

impl MountState {
    /// Checks that the kernel judged the caller against the file's current owner, or that the
    /// caller may act as that owner. Must be called before the request waits.
    ///
    /// Returns a client that acts as the owner, so the cluster refuses it if the owner changes
    /// again.
    ///
    /// # Errors
    /// `ESTALE`, which makes the kernel repeat the lookup and the check.
    pub async fn as_owner(&self, requester: Requester, inode: InodeId) -> FsResult<Client> {
        let (users, groups) = requester.acts_as();
        let (cached_uid, cached_gid) = self.inodes.owners(inode).unzip();
        let attr = self.current_attr(inode).await?;
        let is_owner = cached_uid == Some(attr.uid) || users.contains(attr.uid.0);
        if !is_owner && self.permissions.only_kernel_checks() {
            return Err(Errno::ESTALE.into());
        }
        if self.permissions.is_subtree() {
            // It may not act as another user.
            return Ok(self.client.clone());
        }
        let is_member = cached_gid == Some(attr.gid) || groups.contains(attr.gid.0);
        Ok(self.client.act_as(Caller {
            uid: attr.uid,
            // Only a member of the group keeps the set-group-id bit.
            gids: Vec::from_iter((is_member && !requester.loses_set_id).then_some(attr.gid)),
            superuser: false,
            opened: Vec::new(),
        }))
    }
}
