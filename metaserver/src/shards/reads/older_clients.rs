//! Serves the clients of release 0.1.0, which can list remote entries but cannot follow them.

use super::{ask, merge, snapshot_deleted};
use crate::shards::link::{Host, join_all};
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::wire::meta::border::Border;
use quarry_common::wire::meta::{Caller, Page, Read, ReadReply, View};
use quarry_common::{Code, Error, Result};
use std::collections::BTreeMap;

/// Turns the result of a read into one for a client that knows only the first shard.
///
/// # Errors
/// `NotSupported` if the read leads into another shard. Such a client would take `Stale` or `NotFound` for a deletion,
/// and leave the files out of a backup.
pub async fn for_older_client(
    host: &dyn Host,
    caller: &Caller,
    view: View,
    result: Result<ReadReply>,
) -> Result<ReadReply> {
    match result {
        Ok(ReadReply::Border(border)) => match *border {
            Border::Page { page, .. } => with_attrs(host, caller, view, page).await,
            _ => Err(upgrade()),
        },
        Err(error) if error.code == Code::CrossDevice => Err(upgrade()),
        result => result,
    }
}

/// The error for a client of the first release that reaches into another shard.
pub fn upgrade() -> Error {
    let text = "this is stored in another metadata shard, which release 0.1.0 cannot reach: upgrade the client";
    Error::new(Code::NotSupported, text)
}

/// Fills in the attributes of remote entries. Without them, the client would conclude that it may not search the
/// directory.
async fn with_attrs(
    host: &dyn Host,
    caller: &Caller,
    view: View,
    mut page: Page,
) -> Result<ReadReply> {
    let mut remote: BTreeMap<ShardId, Vec<InodeId>> = BTreeMap::new();
    for entry in page.entries.iter().filter(|entry| entry.attr.is_none()) {
        remote
            .entry(entry.inode.shard())
            .or_default()
            .push(entry.inode);
    }
    let stat = |(shard, inodes)| ask(host, shard, caller, Read::Stat { view, inodes });
    let asked: Vec<_> = remote.into_iter().map(stat).collect();
    let mut found = BTreeMap::new();
    for part in join_all(asked).await {
        let ReadReply::Attrs(attrs) = part?.ok_or_else(snapshot_deleted)? else {
            return Err(merge::mismatch());
        };
        found.extend(attrs.into_iter().flatten().map(|attr| (attr.inode, attr)));
    }
    for entry in page.entries.iter_mut().filter(|entry| entry.attr.is_none()) {
        let Some(attr) = found.remove(&entry.inode) else {
            let text = format!(
                "inode {} was removed during the listing: try again",
                entry.inode
            );
            return Err(Error::new(Code::Overloaded, text));
        };
        entry.attr = Some(attr);
    }
    Ok(ReadReply::Page(page))
}
