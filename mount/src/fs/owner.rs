//! What only an owner may do, where the kernel alone checks permissions.
//!
//! Before it judges by a mode the kernel asks for attributes that were taken from it. Before chmod(2), chown(2) and their like it does
//! not (`setattr_prepare`): who has a file open would stay its owner for good, though another machine has given it to root.

use crate::fuse::errno::FsResult;
use crate::permissions::requester::Requester;
use crate::state::MountState;
use fuser::Errno;
use quarry_client::Client;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::Caller;

impl MountState {
    /// Makes sure that the kernel has judged a caller by the owner that a file has, or else that the caller's thread may act as that.
    /// Gives a client that acts as this owner, and so is refused if there is yet another by then. To be called before a request waits.
    ///
    /// # Errors
    /// `ESTALE`, upon which the kernel looks a path up again and judges anew.
    pub async fn as_owner(&self, requester: Requester, inode: InodeId) -> FsResult<Client> {
        let (users, groups) = requester.acts_as();
        let (told_user, told_group) = self.inodes.owners(inode).unzip();
        let attr = self.client.stat_inode(inode).await?;
        let attr = self.with_pending_writes(attr).await?;
        let is_owner = told_user == Some(attr.uid) || users.contains(attr.uid.0);
        if !is_owner && self.permissions.only_kernel_checks() {
            return Err(Errno::ESTALE.into());
        }
        let is_member = told_group == Some(attr.gid) || groups.contains(attr.gid.0);
        Ok(self.client.act_as(Caller {
            uid: attr.uid,
            // Only a member keeps the set-group-id bit.
            gids: Vec::from_iter((is_member && !requester.loses_set_id).then_some(attr.gid)),
            superuser: false,
            opened: Vec::new(),
        }))
    }
}
