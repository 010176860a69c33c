//! The search for the files that use given chunks or placement groups.

use crate::client::Client;
use crate::meta::unexpected;
use quarry_common::error::Result;
use quarry_common::ids::ShardId;
use quarry_common::wire::meta::fsck::{FileUse, FsckOp, FsckReply, Selection};

impl Client {
    /// Passes each file that uses the selected chunks to `visit`, including removed files and those in snapshots. A file
    /// whose old contents are in a snapshot is passed again for them. The search reads all extents of the cluster.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is an admin; `Invalid` for a selection that is too large; those of
    /// [`Client::admin`].
    pub async fn files_using(
        &self,
        selection: Selection,
        mut visit: impl FnMut(FileUse),
    ) -> Result<()> {
        for shard in self.all_shards().await? {
            self.files_in_shard(shard, &selection, &mut visit).await?;
        }
        Ok(())
    }

    async fn files_in_shard(
        &self,
        shard: ShardId,
        selection: &Selection,
        mut visit: impl FnMut(FileUse),
    ) -> Result<()> {
        let mut from = None;
        let mut last = None::<FileUse>;
        loop {
            let selection = selection.clone();
            let reply = self
                .fsck_request(shard, FsckOp::Files { selection, from })
                .await?;
            let FsckReply::Files { files, next } = reply else {
                return Err(unexpected("a page of files"));
            };
            for file in files {
                let new = match &mut last {
                    Some(last) => last.absorb(file),
                    None => Some(file),
                };
                if let Some(complete) = new.and_then(|new| last.replace(new)) {
                    visit(complete);
                }
            }
            from = next;
            if from.is_none() {
                last.into_iter().for_each(visit);
                return Ok(());
            }
        }
    }
}
