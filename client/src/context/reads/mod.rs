//! Sends each read to the shards that can answer it, and completes the replies that stop at a border. Callers get the
//! same replies as from a cluster with one shard.

mod keys;
mod split;

use super::RequestContext;
use crate::meta::unexpected;
use quarry_common::error::{Code, Result};
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::limits::{PATH_LEN_MAX, SYMLINKS_MAX};
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::border::Border;
use quarry_common::wire::meta::files::FileReply;
use quarry_common::wire::meta::{GatewayAnswer, GatewayRead, Page, Read, ReadReply, View};

/// How often a read starts again because a remote entry was renamed or removed between two of its requests.
const RESTARTS_MAX: usize = 32;

/// More borders than a path can cross, even with all of its symbolic links expanded.
const BORDERS_MAX: usize = (SYMLINKS_MAX as usize + 1) * PATH_LEN_MAX;

impl RequestContext {
    /// Answers a read, with as many requests as the shards that it touches need.
    #[inline(never)]
    pub fn read(&self, read: Read) -> BoxFuture<'_, Result<ReadReply>> {
        Box::pin(async move {
            if split::is_needed(&read) {
                return Box::pin(self.read_split(read)).await;
            }
            let shard = read.main_inode().map_or(ShardId::FIRST, InodeId::shard);
            match self.read_in(shard, read.clone()).await? {
                reply @ ReadReply::Border(_) => Box::pin(self.complete(shard, read, reply)).await,
                reply => Ok(reply),
            }
        })
    }

    /// Completes `reply`, which `shard` gave to `read`.
    async fn complete(
        &self,
        shard: ShardId,
        read: Read,
        mut reply: ReadReply,
    ) -> Result<ReadReply> {
        let mut restarts_left = match read.view() {
            View::Live => RESTARTS_MAX,
            View::Snapshot { .. } => 0,
        };
        loop {
            match Box::pin(self.cross(&read, reply)).await {
                Err(error) if error.code == Code::Stale && restarts_left > 0 => restarts_left -= 1,
                result => return result,
            }
            reply = self.read_in(shard, read.clone()).await?;
        }
    }

    /// Crosses borders until the reply is complete. Fails with `Stale` if a remote entry has changed meanwhile.
    async fn cross(&self, read: &Read, mut reply: ReadReply) -> Result<ReadReply> {
        let view = read.view();
        for _ in 0..BORDERS_MAX {
            let ReadReply::Border(border) = reply else {
                return Ok(reply);
            };
            reply = match (*border, read) {
                (Border::Path(cursor), _) => {
                    let shard = cursor.at.shard();
                    self.read_in(shard, cursor.into_read(view)).await?
                }
                (Border::Page { page, .. }, Read::List { .. }) => {
                    ReadReply::Page(self.with_remote_attrs(view, page).await?)
                }
                (Border::Page { page, contents }, Read::Files { .. }) => {
                    let page = self.with_remote_attrs(view, page).await?;
                    ReadReply::Files(FileReply::Page { page, contents })
                }
                (Border::Paths(paths), Read::Paths { base, .. }) => {
                    ReadReply::Paths(self.complete_paths(view, *base, paths).await?)
                }
                (
                    Border::Keys { page, remote },
                    Read::Gateway {
                        read: GatewayRead::Keys(query),
                        ..
                    },
                ) => {
                    let page = Box::pin(self.complete_keys(view, query, page, remote)).await?;
                    ReadReply::Gateway(GatewayAnswer::Keys(page))
                }
                _ => break,
            };
        }
        Err(unexpected("the rest of a read that spans shards"))
    }

    /// Fetches the attributes of a page's remote entries.
    async fn with_remote_attrs(&self, view: View, mut page: Page) -> Result<Page> {
        let remote = page.entries.iter().filter(|entry| entry.attr.is_none());
        let inodes: Vec<InodeId> = remote.map(|entry| entry.inode).collect();
        let attrs = self.stat_in_shards(view, &inodes).await?;
        let remote = page.entries.iter_mut().filter(|entry| entry.attr.is_none());
        for (entry, attr) in remote.zip(attrs) {
            entry.attr = Some(attr?);
        }
        Ok(page)
    }
}
