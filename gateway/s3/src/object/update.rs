//! Changes the metadata of an object in its file, which keeps its owner, permissions and other names.

use super::digest::{Digest, stored_digest};
use super::metadata::{Metadata, encode};
use super::source::Object;
use crate::context::Context;
use quarry_common::ids::InodeId;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::object::{
    METADATA_XATTR, OBJECT_XATTR, TAGS_XATTR, fingerprint, stamp,
};
use quarry_common::wire::meta::{Attr, Expectation, Op, OpReply, SetAttr, SetTime, XattrMode};
use quarry_common::{Error, Result};

const OWNER_WRITES: u16 = 0o200;

/// The operations that set an extended attribute, or remove it if the value is empty.
pub(crate) fn replace_xattr(inode: InodeId, name: &[u8], value: Vec<u8>) -> Vec<Op> {
    // An empty value is set first, because removing a missing attribute is an error.
    let removal = value.is_empty().then(|| Op::RemoveXattr {
        inode,
        name: name.to_vec(),
    });
    let set = Op::SetXattr {
        inode,
        name: name.to_vec(),
        value,
        mode: XattrMode::Set,
    };
    [set].into_iter().chain(removal).collect()
}

/// Replaces the digest, headers and tags of a file and its modification time, in one step.
///
/// # Errors
/// `Changed` or `Stale` if the file is no longer as it was found; `AccessDenied` unless the user owns or may write it.
pub(super) async fn update(
    context: &Context,
    object: &Object,
    digest: Option<&Digest>,
    metadata: &Metadata,
) -> Result<Attr> {
    let attr = Attr {
        mtime: Nanos::now(),
        ..object.attr.clone()
    };
    let (inode, modified_at) = (attr.inode, attr.modified_at);
    let is_owner = context.user.admin || context.user.uid == attr.uid;
    let set_attr = |mode, mtime| Op::SetAttr {
        inode,
        set: SetAttr {
            mode,
            mtime,
            ..SetAttr::default()
        },
    };
    // Extended attributes need write permission even from the owner.
    let read_only = (is_owner && attr.mode & OWNER_WRITES == 0).then_some(attr.mode);
    let mut ops = Vec::from_iter(read_only.map(|mode| set_attr(Some(mode | OWNER_WRITES), None)));
    let described = [stored_digest(digest), fingerprint(&attr)].concat();
    for (name, value) in [
        (OBJECT_XATTR, stamp(&attr, &described)),
        (METADATA_XATTR, encode(&metadata.headers)),
        (TAGS_XATTR, encode(&metadata.tags)),
    ] {
        ops.extend(replace_xattr(inode, name, value));
    }
    // Only the owner may choose the time, and so make it match the fingerprint.
    let mtime = if is_owner { SetTime::To(attr.mtime) } else { SetTime::Now };
    ops.push(set_attr(read_only, Some(mtime)));
    ops.extend(
        metadata
            .acl
            .into_iter()
            .flat_map(|acl| acl.operations(&attr)),
    );
    let expectations = vec![Expectation::Inode { inode, modified_at }];
    let reply = context
        .client
        .mutate(Op::List { expectations, ops })
        .await?;
    if let OpReply::List(mut replies) = reply
        && let Some(OpReply::Attr(attr)) = replies.pop()
    {
        return Ok(attr);
    }
    Err(Error::bug("a list of operations returned no attributes"))
}
