//! Sets modes, owners, times, replication and lengths, and checks access.

use super::{direct, once, paths, status};
use crate::call::Call;
use crate::error::{Class, RemoteError, Result};
use crate::proto::*;
use crate::{blocks, writes};
use quarry_client::Client;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::direct::{Change, keeping_set_group_id};
use quarry_common::wire::meta::{
    Attr, Expectation, FileKind, LAYOUT_XATTR, Layout, Op, Read, SetAttr, SetTime, XattrMode,
};

/// The default limit of HDFS.
const REPLICATION_MAX: u16 = 512;

async fn set(call: &Call, shown: &str, set: SetAttr) -> Result<()> {
    let path = paths::live_path(call, shown).await?;
    let done = if let Some(done) = direct::apply(call, &path, Change::SetAttr(set.clone())).await {
        done.map(drop)
    } else {
        let old = Box::pin(paths::find_live(call, shown)).await?;
        let set = keeping_set_group_id(&set, &old);
        call.client.set_attr_inode(old.inode, set).await.map(drop)
    };
    let done = paths::if_present(done).map_err(|error| error.context(shown))?;
    done.ok_or_else(|| paths::not_found(shown))
}

pub(super) async fn set_permission(
    call: &Call,
    request: SetPermissionRequest,
) -> Result<SetPermissionResponse> {
    let change = SetAttr {
        mode: Some(status::mode(&request.permission)),
        ..SetAttr::default()
    };
    set(call, &request.src, change).await?;
    Ok(SetPermissionResponse {})
}

pub(super) async fn set_owner(call: &Call, request: SetOwnerRequest) -> Result<SetOwnerResponse> {
    let change = new_owner(call, &request).await;
    if change.is_err() {
        // A bad path is reported before an unknown name.
        paths::find_live(call, &request.src).await?;
    }
    set(call, &request.src, change?).await?;
    Ok(SetOwnerResponse {})
}

async fn new_owner(call: &Call, request: &SetOwnerRequest) -> Result<SetAttr> {
    let mut change = SetAttr::default();
    if let Some(name) = request.username.as_ref().filter(|name| !name.is_empty()) {
        change.uid = Some(call.uid_of(name).await?);
    }
    if let Some(name) = request.groupname.as_ref().filter(|name| !name.is_empty()) {
        change.gid = Some(call.gid_of(name).await?);
    }
    Ok(change)
}

/// A time that is negative in Java is left unchanged.
fn given_time(millis: u64) -> Option<SetTime> {
    let millis = i64::try_from(millis).ok()?;
    Some(SetTime::To(Nanos(millis.saturating_mul(1_000_000))))
}

pub(super) async fn set_times(call: &Call, request: SetTimesRequest) -> Result<SetTimesResponse> {
    let change = SetAttr {
        mtime: given_time(request.mtime),
        atime: given_time(request.atime),
        ..SetAttr::default()
    };
    set(call, &request.src, change).await?;
    Ok(SetTimesResponse {})
}

/// The number is stored and reported back. The pool decides how many replicas there are.
pub(super) async fn set_replication(
    call: &Call,
    request: SetReplicationRequest,
) -> Result<SetReplicationResponse> {
    let path = &request.src;
    let wanted = request.replication;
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
    let path = &request.src;
    let len = request.new_length;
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
