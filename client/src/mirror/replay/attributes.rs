//! Gives an inode of the target the owner, extended attributes, mode and time of its source.

use super::Replay;
use crate::meta::list_op;
use crate::tree::preserve::{Metadata, Options, Refused, Stage, operations, plan};
use crate::tree::xattrs::{is_acl, is_s3_setting};
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::Attr;
use quarry_common::wire::meta::object::{OBJECT_XATTR, stamp, stamped_digest};

/// The operations in one request. An extended attribute can have 64 KiB.
const OPS_MAX: usize = 8;

impl Replay {
    /// The contents must be complete, because an ETag is bound to their version.
    pub(super) async fn copy_attributes(&self, source: &Attr, target: &Attr) -> Result<()> {
        let mut wanted = self.source.client.xattrs_inode(source, |_| true).await?;
        for (_, value) in wanted.iter_mut().filter(|(name, _)| name == OBJECT_XATTR) {
            if let Some(digest) = stamped_digest(source, value) {
                *value = stamp(target, digest);
            }
        }
        let present = self.writer.client.xattrs_inode(target, |_| true).await?;
        let both = (
            Metadata::new(source, wanted),
            Metadata::new(target, present),
        );
        self.take_steps(target.inode, both, Stage::Complete).await
    }

    /// Revokes the access that `source` does not grant, before an inode gets new contents, entries or names.
    pub(super) async fn restrict(&self, source: &Attr, target: &Attr) -> Result<()> {
        let grants = |name: &[u8]| is_acl(name) || is_s3_setting(name);
        let wanted = self.source.client.xattrs_inode(source, grants).await?;
        let present = self.writer.client.xattrs_inode(target, grants).await?;
        let both = (
            Metadata::new(source, wanted),
            Metadata::new(target, present),
        );
        self.take_steps(target.inode, both, Stage::Updating).await
    }

    async fn take_steps(
        &self,
        inode: InodeId,
        (wanted, present): (Metadata, Metadata),
        stage: Stage,
    ) -> Result<()> {
        let options = Options {
            s3: true,
            prune: true,
            ..Options::new(true)
        };
        let steps = plan(&wanted, &present, options, stage, &Refused::default()).steps;
        for some in operations(inode, &steps).chunks(OPS_MAX) {
            let op = match some {
                [one] => one.clone(),
                _ => list_op(some.to_vec()),
            };
            self.writer.client.mutate_grouped(op).await?;
        }
        Ok(())
    }
}
