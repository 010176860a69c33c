//! Checks the reads of a squashed root. The kernel lets root pass, and the mount reads with the rights of any user.

use crate::fuse::errno::FsResult;
use crate::permissions::access::AccessMask;
use crate::permissions::requester::Requester;
use crate::state::MountState;
use fuser::INodeNo;
use quarry_common::error::Code;
use quarry_common::wire::meta::View;

impl MountState {
    /// Checks a squashed root's access to an inode, and its path from the mount's root, as the user `nobody`.
    pub async fn check_squashed(
        &self,
        requester: Requester,
        number: INodeNo,
        want: AccessMask,
    ) -> FsResult<()> {
        if !self.permissions.squashes(requester) {
            return Ok(());
        }
        let (viewer, mut inode) = self.seen(number);
        if let Some(cache) = self.writeback.as_ref().filter(|it| it.contains(inode)) {
            // The cluster decides, so it must have the inode as it is now.
            cache.flush().await?;
        }
        let (mut client, mut want) = (viewer.act_as(requester.caller()), want);
        loop {
            let parent = match client.check_access(inode, want.bits()).await {
                // The way up has left the snapshot.
                Err(error) if error.code == Code::Stale && client.view() != View::Live => {
                    client = self.client.act_as(requester.caller());
                    continue;
                }
                attr => attr?.parent,
            };
            if inode == self.inodes.root() || inode == parent {
                return Ok(());
            }
            (inode, want) = (parent, AccessMask::SEARCH);
        }
    }
}
