//! The settings of buckets. Each is an extended attribute of the directory, which only its owner can change.

mod absent;
mod cache;
mod operations;
mod summary;

pub(crate) use absent::*;
pub(crate) use cache::{Settings, SettingsCache};
pub(crate) use operations::*;
pub use summary::Summary;

use crate::context::Context;
use crate::error::{from_cluster, not_finalized};
use crate::{buckets, object};
use quarry_common::Code;
use quarry_common::limits::XATTR_LEN_MAX;
use quarry_common::wire::meta::object::{ACL_XATTR, POLICY_XATTR};
use quarry_common::wire::meta::{Attr, Op};
use s3s::{S3Response, S3Result, s3_error};

/// A setting. A policy is stored as JSON, an ACL as its name, and the others as S3's XML.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Acl,
    Policy,
    Cors,
    Lifecycle,
    Tags,
}

impl Kind {
    fn xattr(self) -> &'static [u8] {
        match self {
            Kind::Acl => ACL_XATTR,
            Kind::Policy => POLICY_XATTR,
            Kind::Cors => b"user.s3.owner.cors",
            Kind::Lifecycle => b"user.s3.owner.lifecycle",
            Kind::Tags => b"user.s3.owner.tags",
        }
    }
}

/// Reads a setting, if it is set.
pub(crate) async fn read(context: &Context, attr: &Attr, kind: Kind) -> S3Result<Option<Vec<u8>>> {
    if !attr.has_xattrs || !context.gateway.keys.has_s3_access() {
        return Ok(None);
    }
    match Box::pin(context.client.get_xattr_inode(attr.inode, kind.xattr())).await {
        Err(error) if error.code == Code::NoAttribute => Ok(None),
        value => value.map(Some).map_err(from_cluster),
    }
}

/// Replaces a setting, or removes it if the value is empty.
async fn write(context: &Context, bucket: &str, kind: Kind, value: Vec<u8>) -> S3Result<()> {
    if value.len() > XATTR_LEN_MAX {
        return Err(s3_error!(
            MaxMessageLengthExceeded,
            "a bucket's configuration is limited to {XATTR_LEN_MAX} bytes"
        ));
    }
    let attr = buckets::open(context, bucket).await?;
    if !value.is_empty() {
        check_enforceable(context, &attr).await?;
    }
    let ops = object::replace_xattr(attr.inode, kind.xattr(), value);
    let written = context
        .client
        .mutate(Op::List {
            expectations: Vec::new(),
            ops,
        })
        .await;
    context.gateway.settings.invalidate();
    written.map(drop).map_err(from_cluster)
}

/// Refuses a setting that would have no effect. The gateway finds buckets as itself, and then acts as their owners.
async fn check_enforceable(context: &Context, bucket: &Attr) -> S3Result<()> {
    let gateway = &context.gateway;
    if !gateway.keys.has_s3_access() {
        return Err(not_finalized("configuring a bucket"));
    }
    if gateway.keys.user(bucket.uid).is_none() {
        let uid = bucket.uid;
        return Err(s3_error!(
            AccessDenied,
            "the bucket's owner, uid {uid}, is not a user: change it with 'quarry chown'"
        ));
    }
    let listed = gateway.client.list_page(bucket.parent, None, 1, true).await;
    listed.map(drop).map_err(|error| {
        from_cluster(error.context("the gateway's own user must be able to list the buckets"))
    })
}

/// The response without contents.
fn done<T: Default>((): ()) -> S3Response<T> {
    S3Response::new(T::default())
}
