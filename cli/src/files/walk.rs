//! Recursive traversal of a directory in the cluster.

use crate::context::Context;
use crate::error::Failures;
use crate::parse::path::{escaped, join};
use anyhow::Result;
use quarry_client::Client;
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
    let mut waiting = vec![(path.to_vec(), dir)];
    let mut failures = Failures::new(context.command);
    while let Some(dir) = waiting.pop() {
        let walked = one_directory(client, &dir, each, &mut waiting, &mut failures);
        if let Err(error) = walked.await {
            failures.report(&error);
        }
    }
    failures.end()
}

async fn one_directory(
    client: &Client,
    (dir, inode): &(Vec<u8>, InodeId),
    each: &impl AsyncFn(&[u8], &Attr) -> Result<()>,
    waiting: &mut Vec<(Vec<u8>, InodeId)>,
    failures: &mut Failures,
) -> Result<()> {
    let mut entries = client.list(*inode, true);
    let listed = |error: quarry_common::Error| error.context(escaped(dir));
    while let Some(entry) = entries.next().await.map_err(listed)? {
        let path = join(dir, &entry.name);
        let attr = match entry.attr {
            Some(attr) => attr,
            None => match client.lookup(*inode, &entry.name).await {
                Ok(attr) => attr,
                Err(error) => {
                    failures.report(&error.into());
                    continue;
                }
            },
        };
        if let Err(error) = each(&path, &attr).await {
            failures.report(&error);
        }
        if attr.kind == FileKind::Directory {
            waiting.push((path, attr.inode));
        }
    }
    Ok(())
}
