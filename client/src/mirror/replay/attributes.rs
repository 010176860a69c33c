//! Gives an inode of the target the owner, extended attributes, mode and time of its source.

use super::Replay;
use quarry_common::error::Result;
use quarry_common::wire::meta::object::{OBJECT_XATTR, stamp, stamped_digest};
use quarry_common::wire::meta::{Attr, FileKind, Op, SetAttr, SetTime, XattrMode};

/// The operations in one request. An extended attribute can have 64 KiB.
const OPS_MAX: usize = 8;

impl Replay {
    /// The contents must be complete, because an ETag is bound to their version.
    pub(super) async fn copy_attributes(&self, source: &Attr, target: &Attr) -> Result<()> {
        let (client, inode) = (&self.writer.client, target.inode);
        let wanted = self.source.client.xattrs_inode(source, |_| true).await?;
        let present = client.xattrs_inode(target, |_| true).await?;
        let mut ops = Vec::new();
        let has_owner = (target.uid, target.gid) == (source.uid, source.gid);
        for (name, _) in &present {
            if wanted.iter().all(|(other, _)| other != name) {
                ops.push(Op::RemoveXattr {
                    inode,
                    name: name.clone(),
                });
            }
        }
        // This removes capabilities and set-ID bits, so they are set afterwards.
        if !has_owner {
            let set = SetAttr {
                uid: Some(source.uid),
                gid: Some(source.gid),
                ..SetAttr::default()
            };
            ops.push(Op::SetAttr { inode, set });
        }
        for (name, mut value) in wanted {
            if let Some(digest) = stamped_digest(source, &value).filter(|_| name == OBJECT_XATTR) {
                value = stamp(target, digest);
            }
            if !has_owner
                || !present
                    .iter()
                    .any(|other| (&other.0, &other.1) == (&name, &value))
            {
                ops.push(Op::SetXattr {
                    inode,
                    name,
                    value,
                    mode: XattrMode::Set,
                });
            }
        }
        if !ops.is_empty() || (target.mode, target.mtime) != (source.mode, source.mtime) {
            let mode = (source.kind != FileKind::Symlink).then_some(source.mode);
            let set = SetAttr {
                mode,
                mtime: Some(SetTime::To(source.mtime)),
                ..SetAttr::default()
            };
            ops.push(Op::SetAttr { inode, set });
        }
        for some in ops.chunks(OPS_MAX) {
            let op = match some {
                [one] => one.clone(),
                _ => Op::List {
                    expectations: Vec::new(),
                    ops: some.to_vec(),
                },
            };
            client.mutate_grouped(op).await?;
        }
        Ok(())
    }
}
