//! Sets modes, owners, times, replication and lengths, and checks access.

use super::{once, paths, status};
use crate::call::Call;
use crate::error::{Class, RemoteError, Result};
use crate::proto::*;
use crate::{blocks, writes};
use quarry_client::Client;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{
    Attr, Expectation, FileKind, LAYOUT_XATTR, Layout, Op, Read, SetAttr, SetTime, XattrMode,
};

/// The default limit of HDFS.
const REPLICATION_MAX: u16 = 512;

const SET_GROUP_ID: u16 = 0o2000;

async fn set(call: &Call, path: &str, attr: &Attr, set: SetAttr) -> Result<()> {
    let done = call.client.set_attr_inode(attr.inode, set).await;
    done.map(drop)
        .map_err(|error| RemoteError::from(error).context(path))
}

pub(super) async fn set_permission(
    call: &Call,
    request: SetPermissionRequest,
) -> Result<SetPermissionResponse> {
    let attr = paths::find_live(call, &request.src).await?;
    // Hadoop cannot see or set this bit, which makes a directory pass on its group.
    let kept = match attr.kind {
        FileKind::Directory => attr.mode & SET_GROUP_ID,
        _ => 0,
    };
    let change = SetAttr {
        mode: Some(status::mode(&request.permission) | kept),
        ..SetAttr::default()
    };
    set(call, &request.src, &attr, change).await?;
    Ok(SetPermissionResponse {})
}

pub(super) async fn set_owner(call: &Call, request: SetOwnerRequest) -> Result<SetOwnerResponse> {
    let attr = paths::find_live(call, &request.src).await?;
    let mut change = SetAttr::default();
    if let Some(name) = request.username.filter(|name| !name.is_empty()) {
        change.uid = Some(call.uid_of(&name).await?);
    }
    if let Some(name) = request.groupname.filter(|name| !name.is_empty()) {
        change.gid = Some(call.gid_of(&name).await?);
    }
    set(call, &request.src, &attr, change).await?;
    Ok(SetOwnerResponse {})
}

/// A time that is negative in Java is left unchanged.
fn given_time(millis: u64) -> Option<SetTime> {
    let millis = i64::try_from(millis).ok()?;
    Some(SetTime::To(Nanos(millis.saturating_mul(1_000_000))))
}

pub(super) async fn set_times(call: &Call, request: SetTimesRequest) -> Result<SetTimesResponse> {
    let attr = paths::find_live(call, &request.src).await?;
    let change = SetAttr {
        mtime: given_time(request.mtime),
        atime: given_time(request.atime),
        ..SetAttr::default()
    };
    set(call, &request.src, &attr, change).await?;
    Ok(SetTimesResponse {})
}

/// The number is stored and reported back. The pool decides how many replicas there are.
pub(super) async fn set_replication(
    call: &Call,
    request: SetReplicationRequest,
) -> Result<SetReplicationResponse> {
    let (path, wanted) = (&request.src, request.replication);
    let replication = u16::try_from(wanted).unwrap_or(0);
    if !(1..=REPLICATION_MAX).contains(&replication) {
        let text = format!("invalid replication {wanted} for {path}: use 1 to {REPLICATION_MAX}");
        return Err(Class::Io.error(text));
    }
    let attr = match paths::find_live(call, path).await {
        Ok(attr) if attr.kind == FileKind::File => attr,
        Err(error) if error.class != Class::FileNotFound => return Err(error),
        _ => return Ok(SetReplicationResponse { result: false }),
    };
    let layout = Layout {
        replication,
        ..blocks::layout(&call.client, &attr).await?
    };
    call.client
        .set_xattr_inode(attr.inode, LAYOUT_XATTR, &layout.to_bytes(), XattrMode::Set)
        .await
        .map_err(|error| RemoteError::from(error).context(path))?;
    Ok(SetReplicationResponse { result: true })
}

/// Refuses a caller who lacks any of the `rwx` bits in `want`.
pub(super) async fn require(
    client: &Client,
    path: &str,
    attr: &Attr,
    want: FsAction,
) -> Result<()> {
    let read = Read::Open {
        view: client.view(),
        inode: attr.inode,
        want: want as u8,
    };
    let opened = client.read(read).await;
    opened
        .map(drop)
        .map_err(|error| RemoteError::from(error).context(path))
}

pub(super) async fn check_access(
    call: &Call,
    request: CheckAccessRequest,
) -> Result<CheckAccessResponse> {
    let want = FsAction::from_number(request.mode)
        .ok_or_else(|| Class::IllegalArgument.error(format!("invalid action {}", request.mode)))?;
    let found = paths::find(call, &request.path).await?;
    require(&found.client, &request.path, &found.attr, want).await?;
    Ok(CheckAccessResponse {})
}

/// Always answers true: no block needs recovery, so the file can be appended to at once.
pub(super) async fn truncate(call: &Call, request: TruncateRequest) -> Result<TruncateResponse> {
    if once::is_repeated(call).await? {
        return Ok(TruncateResponse { result: true });
    }
    let (path, len) = (&request.src, request.new_length);
    let attr = paths::find_live(call, path).await?;
    paths::ensure_file(path, &attr)?;
    // The metaserver lets an owner truncate a read-only file.
    require(&call.client, path, &attr, FsAction::Write).await?;
    writes::ensure_closed(call, path, attr.inode).await?;
    if len > attr.size {
        let text = format!(
            "Cannot truncate to a larger file size: {path} has {} bytes, not {}",
            attr.size,
            len.cast_signed()
        );
        return Err(Class::IllegalArgument.error(text));
    }
    if len < attr.size {
        let (inode, data_version) = (attr.inode, attr.data_version);
        let unchanged = Expectation::Data {
            inode,
            data_version,
        };
        let set = SetAttr {
            size: Some(len),
            ..SetAttr::default()
        };
        once::apply(call, vec![unchanged], vec![Op::SetAttr { inode, set }]).await?;
    }
    Ok(TruncateResponse { result: true })
}
