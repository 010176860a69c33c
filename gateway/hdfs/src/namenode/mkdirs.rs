//! Creates directories, with all missing parents in one transaction.

use super::status::new_mode;
use super::{direct, links, paths};
use crate::call::Call;
use crate::error::{Class, RemoteError, Result};
use crate::proto::*;
use quarry_common::Code;
use quarry_common::sync::lock;
use quarry_common::wire::meta::direct::{Change, parent_mode};
use quarry_common::wire::meta::{FileKind, NewMode, Op, OpReply, Outcome, Step, Transaction};

fn mkdir_all(path: &[u8], mode: NewMode) -> Step {
    Step::Mkdir {
        path: path.to_vec(),
        mode,
        parents: true,
    }
}

/// The steps are idempotent, so the call need not be recorded.
async fn transact(call: &Call, steps: Vec<Step>) -> Result<()> {
    let transaction = Transaction {
        steps,
        ..Transaction::default()
    };
    match call.client.mutate(Op::Transact(transaction)).await? {
        OpReply::Transacted(Outcome::Aborted { error, .. }) => Err(error.into()),
        _ => Ok(()),
    }
}

pub(super) async fn mkdirs(call: &Call, request: MkdirsRequest) -> Result<MkdirsResponse> {
    let path = paths::live_path(call, &request.src).await?;
    let Some((parent, _)) = paths::split(&path) else {
        return Ok(MkdirsResponse { result: true });
    };
    let known = &call.gateway.existing_directories;
    let mode = new_mode(&request.masked, request.unmasked.as_ref());
    let parents = request.create_parent;
    let reads_first = lock(known).is_likely(&path);
    let result = if reads_first {
        None
    } else {
        direct::apply(call, &path, Change::Mkdir { mode, parents }).await
    };
    let existed = match result {
        Some(Err(error)) if error.code == Code::Exists => return Err(not_a_directory(&request)),
        Some(reply) => matches!(reply?, OpReply::Attr(_)),
        None if exists(call, &request, &path).await? => true,
        None => {
            let steps = vec![mkdir_all(parent, parent_mode(mode)), mkdir_all(&path, mode)];
            transact(call, steps).await?;
            false
        }
    };
    lock(known).record(&path, existed);
    Ok(MkdirsResponse { result: true })
}

fn not_a_directory(request: &MkdirsRequest) -> RemoteError {
    Class::FileAlreadyExists.error(format!("Path is not a directory: {}", request.src))
}

/// Whether the directory exists. Fails if its path rules out creating it.
async fn exists(call: &Call, request: &MkdirsRequest, path: &[u8]) -> Result<bool> {
    let found = links::resolve_entry(&call.client, path).await;
    let entry = if request.create_parent {
        paths::if_present(found)?.and_then(|found| found.attr)
    } else {
        found?.attr
    };
    let existing = match entry {
        Some(link) if link.kind == FileKind::Symlink => {
            paths::if_present(call.client.stat(path).await)?.or(Some(link))
        }
        entry => entry,
    };
    match existing {
        Some(attr) if attr.kind == FileKind::Directory => Ok(true),
        Some(_) => Err(not_a_directory(request)),
        None => Ok(false),
    }
}

/// Creates the missing parents of a new file. As in HDFS, they get the mode of the nearest existing one.
pub(crate) async fn make_parents(call: &Call, path: &[u8]) -> Result<()> {
    let Some((parent, _)) = paths::split(path) else {
        return Ok(());
    };
    let mut nearest = parent;
    while let Some((above, _)) = paths::split(nearest) {
        nearest = above;
        if let Some(attr) = paths::if_present(call.client.stat(nearest).await)? {
            let mode = parent_mode((attr.mode & 0o777).into());
            return transact(call, vec![mkdir_all(parent, mode)]).await;
        }
    }
    Ok(())
}

/// HDFS has this call disabled too.
pub(super) async fn create_symlink(
    _: &Call,
    _: CreateSymlinkRequest,
) -> Result<CreateSymlinkResponse> {
    let text = "Symlinks not supported: create them with 'quarry ln -s' or on a mount";
    Err(Class::UnsupportedOperation.error(text))
}
