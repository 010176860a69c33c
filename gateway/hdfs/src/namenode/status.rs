//! Describes single files: their status and their blocks.

use super::names::to_hadoop;
use super::paths::{self, Node};
use crate::blocks::{self, DEFAULT_LAYOUT};
use crate::call::Call;
use crate::error::{Class, Result};
use crate::proto::*;
use quarry_client::Client;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::gateway::Detail;
use quarry_common::wire::meta::{Attr, FileKind, Layout, NewMode};

/// The permission bits that HDFS has: all but set-user-id and set-group-id.
const MODE_BITS: u16 = 0o1777;

/// Marks the permission of a file with an ACL for Hadoop 2, which knows no flags.
const HAS_ACL: u32 = 1 << 12;

/// Returns the permission bits of a request.
pub(super) fn mode(permission: &FsPermission) -> u16 {
    (permission.perm & u32::from(MODE_BITS)) as u16
}

pub(super) fn permission(attr: &Attr) -> FsPermission {
    FsPermission {
        perm: u32::from(attr.mode & MODE_BITS),
    }
}

/// Returns the mode for a new inode. Clients send it with and without their umask, which a default ACL overrides.
pub(crate) fn new_mode(masked: &FsPermission, unmasked: Option<&FsPermission>) -> NewMode {
    let masked = mode(masked);
    let bits = masked | unmasked.map_or(0, mode);
    NewMode {
        bits,
        umask: bits & !masked,
    }
}

/// Returns milliseconds since 1970. Hadoop has no earlier times.
pub(super) fn millis(time: Nanos) -> u64 {
    u64::try_from(time.0 / 1_000_000).unwrap_or(0)
}

/// Returns the status of a file or directory, without a name and without locations.
pub(crate) fn file_status(call: &Call, attr: &Attr, layout: Layout) -> FileStatus {
    let common = FileStatus {
        permission: FsPermission {
            perm: permission(attr).perm | if attr.has_acl { HAS_ACL } else { 0 },
        },
        owner: call.user_name(attr.uid),
        group: call.group_name(attr.gid),
        modification_time: millis(attr.mtime),
        access_time: millis(attr.atime),
        file_id: Some(attr.inode.0),
        flags: Some(if attr.has_acl { FileFlag::HasAcl as u32 } else { 0 }),
        ..FileStatus::default()
    };
    match attr.kind {
        FileKind::Directory => FileStatus {
            file_type: FileType::IsDir as i32,
            block_replication: Some(0),
            blocksize: Some(0),
            children_num: Some(i32::try_from(attr.size).unwrap_or(i32::MAX)),
            ..common
        },
        _ => FileStatus {
            file_type: FileType::IsFile as i32,
            length: attr.size,
            block_replication: Some(layout.replication.into()),
            blocksize: Some(layout.block_size),
            children_num: Some(0),
            ..common
        },
    }
}

/// Like [`file_status`], for an entry that may be a symbolic link.
pub(super) async fn entry_status(
    call: &Call,
    client: &Client,
    attr: &Attr,
    layout: Layout,
) -> Result<FileStatus> {
    let mut status = file_status(call, attr, layout);
    if attr.kind == FileKind::Symlink {
        let target = client.read_link_inode(attr.inode).await?;
        status.file_type = FileType::IsSymlink as i32;
        // A job that takes the link for a file must fail to open it, not skip it as empty.
        status.length = target.len() as u64;
        status.symlink = Some(to_hadoop(&target).into_bytes());
    }
    Ok(status)
}

/// Returns the status of a directory under a name.
pub(super) fn directory_status(call: &Call, attr: &Attr, name: &[u8]) -> FileStatus {
    FileStatus {
        path: to_hadoop(name).into_bytes(),
        ..file_status(call, attr, DEFAULT_LAYOUT)
    }
}

/// Returns the status of what a path leads to, with the locations of a regular file if `is_located` is set.
async fn describe(call: &Call, node: Option<Node>, is_located: bool) -> Result<Option<FileStatus>> {
    let found = match node {
        None => return Ok(None),
        Some(Node::SnapshotFolder(directory)) => {
            return Ok(Some(FileStatus {
                file_id: None,
                children_num: None,
                flags: Some(0),
                ..directory_status(call, &directory.attr, b"")
            }));
        }
        Some(Node::Entry(found)) => found,
    };
    let (client, attr) = (&found.client, &found.attr);
    let mut status = entry_status(call, client, attr, found.layout).await?;
    if is_located && attr.kind == FileKind::File {
        status.locations = Some(blocks::located_blocks(call, &found, 0, u64::MAX).await?);
    }
    Ok(Some(status))
}

pub(super) async fn get_file_info(
    call: &Call,
    request: GetFileInfoRequest,
) -> Result<GetFileInfoResponse> {
    let node = paths::lookup(call, &request.src, Detail::Target).await?;
    let fs = describe(call, node, false).await?;
    Ok(GetFileInfoResponse { fs })
}

pub(super) async fn get_located_file_info(
    call: &Call,
    request: GetLocatedFileInfoRequest,
) -> Result<GetLocatedFileInfoResponse> {
    let node = paths::lookup(call, &request.src.unwrap_or_default(), Detail::Blocks).await?;
    let fs = describe(call, node, true).await?;
    Ok(GetLocatedFileInfoResponse { fs })
}

/// Does not follow a final symbolic link.
pub(super) async fn get_file_link_info(
    call: &Call,
    request: GetFileLinkInfoRequest,
) -> Result<GetFileLinkInfoResponse> {
    let node = paths::lookup(call, &request.src, Detail::Entry).await?;
    let fs = describe(call, node, false).await?;
    Ok(GetFileLinkInfoResponse { fs })
}

pub(super) async fn get_link_target(
    call: &Call,
    request: GetLinkTargetRequest,
) -> Result<GetLinkTargetResponse> {
    let path = &request.path;
    match paths::lookup(call, path, Detail::Entry).await? {
        Some(Node::Entry(link)) if link.attr.kind == FileKind::Symlink => {
            let target = link.client.read_link_inode(link.attr.inode).await?;
            let target_path = Some(to_hadoop(&target));
            Ok(GetLinkTargetResponse { target_path })
        }
        Some(_) => Err(Class::Io.error(format!("Path {path} is not a symbolic link"))),
        None => Err(paths::not_found(path)),
    }
}

pub(super) async fn get_block_locations(
    call: &Call,
    request: GetBlockLocationsRequest,
) -> Result<GetBlockLocationsResponse> {
    let path = &request.src;
    let offset = request.offset;
    let len = request.length;
    if i64::try_from(offset.max(len)).is_err() {
        let text = format!("{path}: the offset and the length cannot be negative");
        return Err(Class::IllegalArgument.error(text));
    }
    let Some(Node::Entry(file)) = paths::lookup(call, path, Detail::Blocks).await? else {
        return Err(paths::not_found(path));
    };
    paths::ensure_file(path, &file.attr)?;
    let blocks = blocks::located_blocks(call, &file, offset, len).await?;
    Ok(GetBlockLocationsResponse {
        locations: Some(blocks),
    })
}

pub(super) async fn get_preferred_block_size(
    call: &Call,
    request: GetPreferredBlockSizeRequest,
) -> Result<GetPreferredBlockSizeResponse> {
    let file = paths::find_file(call, &request.filename).await?;
    let bsize = file.layout.block_size;
    Ok(GetPreferredBlockSizeResponse { bsize })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_umask_is_recovered_from_both_permissions() {
        let of = |perm| FsPermission { perm };
        let mode = new_mode(&of(0o715), Some(&of(0o777)));
        assert_eq!(
            (mode.bits, mode.umask, mode.masked()),
            (0o777, 0o062, 0o715)
        );
        // Bit 12 is the flag of old clients for an ACL.
        assert_eq!(new_mode(&of(0o17777), None), NewMode::from(0o1777));
    }
}
