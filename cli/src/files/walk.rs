//! Recursive traversal of a directory in the cluster.

use crate::context::Context;
use crate::error::Failures;
use anyhow::Result;
use quarry_client::{Client, Step, Walk, WalkDir, WalkEntry};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, FileKind};

/// Calls `each` with the path and attributes of every entry below `dir`, parents first. `path` is
/// the path of `dir` and is used only for messages: directories are listed by inode, so concurrent
/// renames do not redirect the walk. Failures are reported and the walk continues.
///
/// # Errors
/// [`crate::error::Reported`] if anything failed.
pub async fn walk(
    context: &Context,
    client: &Client,
    path: &[u8],
    dir: InodeId,
    each: &impl AsyncFn(&[u8], &Attr) -> Result<()>,
) -> Result<()> {
    let attr = Attr {
        inode: dir,
        ..Attr::default()
    };
    let mut walk = Walk::new(WalkDir::new(client, WalkEntry::top(path, attr)));
    let mut failures = Failures::new(context.command);
    while let Some(step) = walk.next().await {
        match step {
            Step::Entry(Ok(entry)) => {
                if let Err(error) = each(&entry.path, &entry.attr).await {
                    failures.report(&error);
                }
                if entry.attr.kind == FileKind::Directory {
                    walk.enter(WalkDir::new(client, entry));
                }
            }
            Step::Entry(Err(error)) | Step::Leave(_, Err(error)) => failures.report(&error.into()),
            Step::Leave(_, Ok(())) => {}
        }
    }
    failures.end()
}
