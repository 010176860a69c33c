//! Creates directories, with all missing parents in one transaction.

use super::status::new_mode;
use super::{links, paths};
use crate::call::Call;
use crate::error::{Class, Result};
use crate::proto::*;
use quarry_common::wire::meta::{FileKind, NewMode, Op, OpReply, Outcome, Step, Transaction};

/// The bits that an implicit parent always gets, so that its owner can create the next entry.
const OWNER_WRITE_SEARCH: u16 = 0o300;

fn mkdir_all(path: &[u8], mode: NewMode) -> Step {
    Step::Mkdir {
        path: path.to_vec(),
        mode,
        parents: true,
    }
}

fn implicit(mode: NewMode) -> NewMode {
    NewMode {
        bits: mode.bits | OWNER_WRITE_SEARCH,
        umask: mode.umask & !OWNER_WRITE_SEARCH,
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
    // Jobs often ask for directories that exist, and a read costs much less than a command.
    let found = links::resolve_entry(&call.client, &path).await;
    let entry = match request.create_parent {
        true => paths::if_present(found)?.and_then(|found| found.attr),
        false => found?.attr,
    };
    let existing = match entry {
        Some(link) if link.kind == FileKind::Symlink => {
            paths::if_present(call.client.stat(&path).await)?.or(Some(link))
        }
        entry => entry,
    };
    match existing {
        Some(attr) if attr.kind == FileKind::Directory => {}
        Some(_) => {
            let text = format!("Path is not a directory: {}", request.src);
            return Err(Class::FileAlreadyExists.error(text));
        }
        None => {
            let mode = new_mode(&request.masked, request.unmasked.as_ref());
            let steps = vec![mkdir_all(parent, implicit(mode)), mkdir_all(&path, mode)];
            transact(call, steps).await?;
        }
    }
    Ok(MkdirsResponse { result: true })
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
            let mode = implicit((attr.mode & 0o777).into());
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
