//! Splits the reads that name many inodes into one request per shard.

use super::BORDERS_MAX;
use crate::context::RequestContext;
use crate::meta::unexpected;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::wire::meta::border::{Border, BorderRead, PartialPath};
use quarry_common::wire::meta::{Attr, GatewayAnswer, GatewayRead, Read, ReadReply, View};
use std::collections::{BTreeMap, BTreeSet};
use tokio::task::JoinSet;

/// Whether a read lists inodes, and not all of them are in the first shard.
pub(super) fn is_needed(read: &Read) -> bool {
    let is_elsewhere = |inode: &InodeId| inode.shard() != ShardId::FIRST;
    match read {
        Read::Stat { inodes, .. }
        | Read::Paths { inodes, .. }
        | Read::Gateway {
            read: GatewayRead::Layouts(inodes),
            ..
        } => inodes.iter().any(is_elsewhere),
        Read::Gateway {
            read: GatewayRead::Chunks(ranges),
            ..
        } => ranges.iter().any(|range| is_elsewhere(&range.inode)),
        _ => false,
    }
}

/// Turns the refusal of a shard that does not exist into one error for each of its `count` inodes.
fn each_stale<T>(view: View, error: Error, count: usize) -> Result<Vec<Result<T>>> {
    match (view, error.code) {
        (View::Live, Code::Stale) => Ok((0..count).map(|_| Err(error.clone())).collect()),
        _ => Err(error),
    }
}

fn partial_paths(
    view: View,
    reply: Result<ReadReply>,
    count: usize,
) -> Result<Vec<Result<PartialPath>>> {
    let whole = |path| PartialPath { above: None, path };
    match reply {
        Ok(ReadReply::Paths(paths)) => Ok(paths.into_iter().map(|path| path.map(whole)).collect()),
        Ok(ReadReply::Border(border)) => match *border {
            Border::Paths(paths) => Ok(paths),
            _ => Err(unexpected("paths")),
        },
        Ok(_) => Err(unexpected("paths")),
        Err(error) => each_stale(view, error, count),
    }
}

impl RequestContext {
    /// Answers a read for which [`is_needed`] holds.
    pub(super) async fn read_split(&self, read: Read) -> Result<ReadReply> {
        match read {
            Read::Stat { view, inodes } => self
                .stat_in_shards(view, &inodes)
                .await
                .map(ReadReply::Attrs),
            Read::Paths { view, base, inodes } => {
                let request = |inodes| Read::Paths { view, base, inodes };
                let results = |reply, count| partial_paths(view, reply, count);
                let paths = self
                    .scatter(&inodes, |inode| *inode, request, results)
                    .await?;
                self.complete_paths(view, base, paths)
                    .await
                    .map(ReadReply::Paths)
            }
            Read::Gateway {
                view,
                read: GatewayRead::Layouts(inodes),
            } => {
                let request = |inodes| Read::Gateway {
                    view,
                    read: GatewayRead::Layouts(inodes),
                };
                let results = |reply: Result<ReadReply>, _| match reply? {
                    ReadReply::Gateway(GatewayAnswer::Layouts(layouts)) => Ok(layouts),
                    _ => Err(unexpected("the layouts of files")),
                };
                let layouts = self
                    .scatter(&inodes, |inode| *inode, request, results)
                    .await?;
                Ok(ReadReply::Gateway(GatewayAnswer::Layouts(layouts)))
            }
            Read::Gateway {
                view,
                read: GatewayRead::Chunks(ranges),
            } => {
                let request = |ranges| Read::Gateway {
                    view,
                    read: GatewayRead::Chunks(ranges),
                };
                let results = |reply: Result<ReadReply>, _| match reply? {
                    ReadReply::Gateway(GatewayAnswer::Chunks(chunks)) => Ok(chunks),
                    _ => Err(unexpected("the chunks of files")),
                };
                let chunks = self
                    .scatter(&ranges, |range| range.inode, request, results)
                    .await?;
                Ok(ReadReply::Gateway(GatewayAnswer::Chunks(chunks)))
            }
            _ => Err(Error::bug(
                "a read without a list of inodes cannot be split",
            )),
        }
    }

    /// Fetches the attributes of inodes of any shards.
    pub(super) async fn stat_in_shards(
        &self,
        view: View,
        inodes: &[InodeId],
    ) -> Result<Vec<Result<Attr>>> {
        let request = |inodes| Read::Stat { view, inodes };
        let results = |reply: Result<ReadReply>, count| match reply {
            Ok(ReadReply::Attrs(attrs)) => Ok(attrs),
            Ok(_) => Err(unexpected("attributes")),
            Err(error) => each_stale(view, error, count),
        };
        self.scatter(inodes, |inode| *inode, request, results).await
    }

    /// Extends paths upwards, shard by shard, until all of them start at `base`.
    pub(super) async fn complete_paths(
        &self,
        view: View,
        base: InodeId,
        mut paths: Vec<Result<PartialPath>>,
    ) -> Result<Vec<Result<Vec<u8>>>> {
        for _ in 0..BORDERS_MAX {
            let dirs: BTreeSet<InodeId> = paths
                .iter()
                .flatten()
                .filter_map(|path| path.above)
                .collect();
            if dirs.is_empty() {
                return Ok(paths
                    .into_iter()
                    .map(|path| path.map(|path| path.path))
                    .collect());
            }
            let dirs = Vec::from_iter(dirs);
            let request = |dirs| Read::Border {
                view,
                read: BorderRead::Paths { base, dirs },
            };
            let results = |reply, count| partial_paths(view, reply, count);
            let found = self.scatter(&dirs, |dir| *dir, request, results).await?;
            let found: BTreeMap<InodeId, Result<PartialPath>> =
                dirs.into_iter().zip(found).collect();
            for path in &mut paths {
                if let Ok(end) = path.as_ref()
                    && let Some(dir) = end.above
                {
                    *path = found[&dir].clone().map(|start| joined(start, &end.path));
                }
            }
        }
        Err(unexpected("a path that ends"))
    }

    /// Sends one `request` to each shard that owns some of `items`, concurrently. `results` turns each reply into one
    /// result for each of that shard's items, whose number it receives. Returns the results in the order of `items`.
    async fn scatter<T: Copy, R>(
        &self,
        items: &[T],
        inode_of: impl Fn(&T) -> InodeId,
        request: impl Fn(Vec<T>) -> Read,
        results: impl Fn(Result<ReadReply>, usize) -> Result<Vec<R>>,
    ) -> Result<Vec<R>> {
        let mut by_shard: BTreeMap<ShardId, Vec<T>> = BTreeMap::new();
        for item in items {
            by_shard
                .entry(inode_of(item).shard())
                .or_default()
                .push(*item);
        }
        let last = by_shard.pop_last();
        let mut running = JoinSet::new();
        for (shard, items) in by_shard {
            let context = self.clone();
            let count = items.len();
            let read = request(items);
            running.spawn(async move { (shard, count, context.read_in(shard, read).await) });
        }
        // Most reads concern one shard, and need no task.
        let mut replies = Vec::new();
        if let Some((shard, items)) = last {
            replies.push((
                shard,
                items.len(),
                self.read_in(shard, request(items)).await,
            ));
        }
        while let Some(ended) = running.join_next().await {
            replies.push(ended.map_err(|error| Error::bug("a read failed").with_source(error))?);
        }
        let mut found = BTreeMap::new();
        for (shard, count, reply) in replies {
            found.insert(shard, results(reply, count)?.into_iter());
        }
        let next = |item: &T| found.get_mut(&inode_of(item).shard())?.next();
        let ordered: Option<Vec<R>> = items.iter().map(next).collect();
        ordered.ok_or_else(|| unexpected("one result for each inode"))
    }
}

/// Appends `end` to the path of its directory.
fn joined(mut start: PartialPath, end: &[u8]) -> PartialPath {
    if !start.path.is_empty() {
        start.path.push(b'/');
    }
    start.path.extend_from_slice(end);
    start
}
