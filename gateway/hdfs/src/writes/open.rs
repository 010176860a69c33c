//! Opens files for writing: `create` and `append`.

use super::leases::{being_written, ensure_closed, live_lease};
use crate::blocks::{self, Access, BLOCK_SIZES, BlockId, Nodes, located_block};
use crate::call::Call;
use crate::error::{Class, RemoteError, Result};
use crate::namenode::status::{file_status, new_mode};
use crate::namenode::{direct, links, make_parents, paths};
use crate::proto::{
    AppendRequest, AppendResponse, CreateFlag, CreateRequest, CreateResponse, FileStatus,
};
use quarry_common::wire::meta::direct::Change;
use quarry_common::wire::meta::{Attr, FileKind, Layout, OpReply, Resolved};
use quarry_common::{Code, Error};

/// The largest replication that HDFS accepts.
const REPLICATION_MAX: u32 = 512;

fn status_for_writer(
    call: &Call,
    attr: &Attr,
    layout: Layout,
    continues_block: bool,
) -> FileStatus {
    let layout = Layout {
        replication: blocks::replication_for_writer(continues_block),
        ..layout
    };
    file_status(call, attr, layout)
}

/// Creates an empty file and leases it to the client.
pub(crate) async fn create(call: &Call, request: CreateRequest) -> Result<CreateResponse> {
    let src = &request.src;
    let layout = requested_layout(&request).map_err(|error| error.context(src))?;
    let mode = new_mode(&request.masked, request.unmasked.as_ref());
    let path = paths::live_path(call, src).await?;
    let replace = request.create_flag & CreateFlag::Overwrite as u32 != 0;
    let change = Change::Create {
        mode,
        parents: request.create_parent,
        replace,
        layout,
        holder: request.client_name.clone(),
        call: call.key,
    };
    let created = match direct::apply(call, &path, change).await {
        Some(Ok(OpReply::Leased { attr, lease })) => Ok((attr, *lease)),
        Some(Ok(_)) => Err(Error::bug("the metaserver did not lease a new file")),
        Some(Err(error)) if error.code == Code::NotFound => return Err(no_parent(src)),
        Some(Err(error)) => Err(error),
        None => {
            let place = Box::pin(find_place(call, &request, &path)).await?;
            check_replaceable(src, place.attr.as_ref())?;
            // An existing file is left to the metaserver, which recognizes one that an earlier attempt created.
            let at = (place.parent.inode, place.name.as_slice());
            let holder = (request.client_name.as_str(), call.key);
            call.client
                .create_leased(at, mode, replace, Some(layout), holder)
                .await
        }
    };
    match created {
        Ok((attr, lease)) => {
            call.gateway.recent_leases.insert(attr.inode, lease);
            let fs = Some(status_for_writer(call, &attr, layout, false));
            Ok(CreateResponse { fs })
        }
        Err(error) if error.code == Code::Exists => {
            // The entry only refines the error, and may be gone by now.
            if let Ok(old) = call.client.lstat(&path).await {
                check_replaceable(src, Some(&old))?;
                if let Ok(Some(lease)) = Box::pin(live_lease(call, old.inode)).await {
                    return Err(being_written(src, &lease));
                }
            }
            Err(Class::FileAlreadyExists.error(format!("{src} already exists")))
        }
        Err(error) => Err(RemoteError::from(error).context(src)),
    }
}

fn check_replaceable(src: &str, old: Option<&Attr>) -> Result<()> {
    let what = match old.map(|old| old.kind) {
        None | Some(FileKind::File) => return Ok(()),
        Some(FileKind::Directory) => "a directory",
        Some(_) => "a special file",
    };
    Err(Class::FileAlreadyExists.error(format!("{src} already exists as {what}")))
}

fn no_parent(src: &str) -> RemoteError {
    Class::FileNotFound.error(format!("{src}: the parent directory does not exist"))
}

fn requested_layout(request: &CreateRequest) -> Result<Layout> {
    if !BLOCK_SIZES.contains(&request.block_size) {
        return Err(Class::Io.error(format!(
            "invalid block size {}: set dfs.blocksize to between 512 bytes and 1 TiB",
            request.block_size as i64
        )));
    }
    if !(1..=REPLICATION_MAX).contains(&request.replication) {
        return Err(Class::Io.error(format!(
            "invalid replication {}: set dfs.replication to between 1 and {REPLICATION_MAX}",
            request.replication as i32
        )));
    }
    Ok(Layout {
        block_size: request.block_size,
        replication: request.replication as u16,
    })
}

/// Resolves the directory and name of a new file, and creates the directory if the request allows it.
async fn find_place(call: &Call, request: &CreateRequest, path: &[u8]) -> Result<Resolved> {
    match links::resolve_file(&call.client, path).await {
        Err(error) if error.code == Code::NotFound && request.create_parent => {
            make_parents(call, path).await?;
            Ok(links::resolve_file(&call.client, path).await?)
        }
        Err(error) if error.code == Code::NotFound => Err(no_parent(&request.src)),
        found => Ok(found?),
    }
}

/// Leases an existing file to the client, and names its last block if that has space left.
pub(crate) async fn append(call: &Call, request: AppendRequest) -> Result<AppendResponse> {
    let src = &request.src;
    let found = paths::find_live(call, src).await?;
    if found.kind != FileKind::File {
        let text = format!("cannot append to {src}: it is not a regular file");
        return Err(Class::FileAlreadyExists.error(text));
    }
    let inode = found.inode;
    let holder = (request.client_name.as_str(), call.key);
    // Read first, so that a failure leaves no lease behind.
    let layout = blocks::layout(&call.client, &found).await?;
    let mut acquired = call.client.acquire_lease(inode, holder).await;
    if acquired
        .as_ref()
        .is_err_and(|error| error.code == Code::Busy)
    {
        ensure_closed(call, src, inode).await?;
        acquired = call.client.acquire_lease(inode, holder).await;
    }
    let (attr, lease) = acquired.map_err(|error| match error.code {
        Code::Busy => Class::AlreadyBeingCreated.error(error.to_string()),
        _ => RemoteError::from(error).context(src),
    })?;

    let used = attr.size % layout.block_size;
    let wants_new_block = request.flag.unwrap_or(0) & CreateFlag::NewBlock as u32 != 0;
    let block = (used > 0 && !wants_new_block).then(|| {
        let start = attr.size - used;
        let generation = lease.generation;
        let block = BlockId { inode, start };
        let nodes = Nodes::of(call).pipeline(&[], &[]);
        located_block(call, (block, used), Access::Write { generation }, nodes)
    });
    Ok(AppendResponse {
        stat: Some(status_for_writer(call, &attr, layout, block.is_some())),
        block,
    })
}
