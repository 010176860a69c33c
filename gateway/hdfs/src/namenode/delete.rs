//! Deletes files and trees.

use super::{direct, once, paths};
use crate::call::Call;
use crate::error::{Class, RemoteError, Result};
use crate::proto::*;
use quarry_common::Code;
use quarry_common::wire::meta::direct::Change;
use quarry_common::wire::meta::{Removal, Step};

pub(super) async fn delete(call: &Call, request: DeleteRequest) -> Result<DeleteResponse> {
    let shown = &request.src;
    let path = paths::live_path(call, shown).await?;
    if path == b"/" {
        if !request.recursive && call.client.stat(&path).await?.size > 0 {
            return Err(Class::PathIsNotEmptyDirectory.error("/ is not empty"));
        }
        return Ok(DeleteResponse { result: false });
    }
    let what = if request.recursive { Removal::Tree } else { Removal::FileOrEmptyDirectory };
    let result = match remove(call, &path, what).await {
        Ok(()) => true,
        Err(error)
            if matches!(
                error.code,
                Code::NotFound | Code::NotDirectory | Code::Changed
            ) =>
        {
            false
        }
        Err(error)
            if matches!(error.code, Code::TooBig | Code::CrossDevice) && request.recursive =>
        {
            Box::pin(delete_large_tree(call, &path)).await?;
            true
        }
        // A transaction empties every directory first, so only snapshots can be left in one.
        Err(error) if error.code == Code::NotEmpty && request.recursive => {
            return Err(Class::Snapshot.error(format!("cannot delete {shown}: {error}")));
        }
        Err(error) => {
            return Err(RemoteError::from(error).context(format!("cannot delete {shown}")));
        }
    };
    Ok(DeleteResponse { result })
}

async fn remove(call: &Call, path: &[u8], what: Removal) -> quarry_common::Result<()> {
    if let Some(result) = direct::apply(call, path, Change::Remove(what)).await {
        return result.map(drop);
    }
    let step = Step::Remove {
        path: path.to_vec(),
        what,
        force: false,
    };
    Box::pin(once::transact(call, &[path], None, step)).await
}

/// Deletes a tree that exceeds a transaction, in batches. It stays in place meanwhile: a retry then continues the work,
/// a crash leaves nothing hidden behind, and `quarry undelete` finds the tree under its name.
async fn delete_large_tree(call: &Call, path: &[u8]) -> Result<()> {
    paths::if_present(call.client.remove_tree(path).await)?;
    // Records the call, so that a retry does not delete a new tree of that name.
    Ok(once::apply(call, Vec::new(), Vec::new()).await?)
}
