//! Finds the hosts that hold ranges of files, from the cluster map alone.

use crate::client::Client;
use crate::client::namespace::shown;
use crate::data::fragments::scheme_of;
use crate::meta::unexpected;
use quarry_common::error::{Code, Result};
use quarry_common::ids::{ChunkId, Epoch, PoolId};
use quarry_common::map::ClusterMap;
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::gateway::{Description, Detail, Listing};
use quarry_common::wire::meta::{FileRange, GATEWAY_READS_MAX, GatewayAnswer, GatewayRead};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

/// A host that holds part of a range.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HostShare {
    /// The host's name in the cluster map.
    pub host: String,
    /// The name of its rack.
    pub rack: String,
    /// The bytes that it holds of the range's first 32 extents.
    pub bytes: u64,
}

impl Client {
    /// Returns the hosts of each range, those with the most bytes first. Holes and tiny files have none. Unlike
    /// [`Client::locate`], this asks no dataserver.
    ///
    /// # Errors
    /// Those of any metaserver request. The result for a range is `AccessDenied` if the user may not read its file, and
    /// `Stale` if the file is gone.
    pub async fn locations(&self, ranges: &[FileRange]) -> Result<Vec<Result<Vec<HostShare>>>> {
        let mut all = Vec::with_capacity(ranges.len());
        for some in ranges.chunks(GATEWAY_READS_MAX) {
            let found = match self
                .gateway_read(GatewayRead::Chunks(some.to_vec()))
                .await?
            {
                GatewayAnswer::Chunks(found) if found.len() == some.len() => found,
                _ => return Err(unexpected("the chunks of ranges")),
            };
            let mut map = self.map_with_rows(Epoch::ZERO).await?;
            if found
                .iter()
                .flatten()
                .flatten()
                .any(|(pool, ..)| map.pool(*pool).is_err())
            {
                // The pool is newer than the map.
                if let Some(refusal) = self.context.shared.data.refresh().await {
                    return Err(refusal);
                }
                map = self.map();
            }
            all.extend(found.into_iter().map(|chunks| Ok(hosts(&map, &chunks?))));
        }
        Ok(all)
    }

    /// Resolves and describes a path, with one request per shard. For blocks that are missing, ask [`Client::locations`].
    ///
    /// # Errors
    /// Those of [`Client::stat`].
    #[doc(hidden)]
    #[inline(never)]
    pub fn describe_path<'a>(
        &'a self,
        path: &'a [u8],
        detail: Detail,
    ) -> BoxFuture<'a, Result<Description<HostShare>>> {
        Box::pin(async move {
            let (base, rest) = self.begin(path)?;
            let read = GatewayRead::Describe {
                base,
                path: rest.to_vec(),
                detail,
            };
            let Description {
                attr,
                layout,
                blocks,
            } = match self.gateway_read(read).await {
                Ok(GatewayAnswer::Describe(found)) => *found,
                Ok(_) => return Err(unexpected("the description of a file")),
                Err(error) if error.code == Code::NotSupported => {
                    return self.describe_in_steps(path, detail).await;
                }
                Err(error) => return Err(error.context(shown(path))),
            };
            let map = if blocks.is_empty() {
                self.map()
            } else {
                self.map_with_rows(Epoch::ZERO).await?
            };
            let blocks = blocks
                .iter()
                .filter(|(_, chunks)| chunks.iter().all(|(pool, ..)| map.pool(*pool).is_ok()))
                .map(|(range, chunks)| (*range, hosts(&map, chunks)))
                .collect();
            Ok(Description {
                attr,
                layout,
                blocks,
            })
        })
    }

    /// Like [`Client::describe_path`] for the target of a path, with a page of the directory if the same request can
    /// return one.
    ///
    /// # Errors
    /// Those of [`Client::stat`] and [`Client::list_page`].
    #[doc(hidden)]
    pub async fn describe_and_list(
        &self,
        path: &[u8],
        after: Option<&[u8]>,
        limit: u32,
    ) -> Result<(Description<HostShare>, Option<Listing>)> {
        let (base, rest) = self.begin(path)?;
        let read = GatewayRead::Listing {
            base,
            path: rest.to_vec(),
            after: after.map(<[u8]>::to_vec),
            limit,
        };
        let (attr, layout, listing) = match self.gateway_read(read).await {
            Ok(GatewayAnswer::Listing(listed)) => (listed.0, None, Some(listed.1)),
            Ok(GatewayAnswer::Describe(found)) => (found.attr, found.layout, None),
            Ok(_) => return Err(unexpected("a listing")),
            Err(error) if error.code == Code::NotSupported => {
                return Ok((self.describe_path(path, Detail::Target).await?, None));
            }
            Err(error) => return Err(error.context(shown(path))),
        };
        let blocks = Vec::new();
        Ok((
            Description {
                attr,
                layout,
                blocks,
            },
            listing,
        ))
    }

    /// For metaservers before release 0.3.0.
    async fn describe_in_steps(
        &self,
        path: &[u8],
        detail: Detail,
    ) -> Result<Description<HostShare>> {
        let attr = match detail {
            Detail::Entry => self.lstat(path).await?,
            Detail::Target | Detail::Blocks => self.stat(path).await?,
        };
        let layout = if attr.has_xattrs {
            self.layouts(&[attr.inode]).await?.pop().flatten()
        } else {
            None
        };
        Ok(Description {
            attr,
            layout,
            blocks: Vec::new(),
        })
    }

    /// Returns the name of this machine in the cluster map: [`Options::host`](crate::Options::host) or the host name.
    pub fn host(&self) -> &str {
        &self.context.shared.data.host
    }

    /// Makes this client and its clones prefer placement groups with a disk on this host for chunks that are not small.
    pub fn prefer_own_host(&self) {
        self.context
            .shared
            .data
            .prefers_own_host
            .store(true, Ordering::Relaxed);
    }
}

fn hosts(map: &ClusterMap, chunks: &[(PoolId, ChunkId, u64)]) -> Vec<HostShare> {
    let mut bytes = BTreeMap::new();
    for (pool, chunk, len) in chunks {
        let Ok((_, row)) = map.locate(*pool, *chunk) else {
            continue;
        };
        // Readers use the data fragments of an erasure-coded chunk, and each has an equal share.
        let (positions, share) = match scheme_of(map, *pool) {
            Some(scheme) => (scheme.data(), len.div_ceil(scheme.data() as u64)),
            None => (row.members.len(), *len),
        };
        let disks = row
            .members
            .iter()
            .take(positions)
            .flatten()
            .map(|member| member.disk);
        let servers = disks.filter_map(|disk| Some(map.disk(disk).ok()?.1));
        let mut hosts: Vec<_> = servers.map(|server| (&server.host, &server.rack)).collect();
        hosts.sort_unstable();
        hosts.dedup();
        for host in hosts {
            *bytes.entry(host).or_insert(0) += share;
        }
    }
    let location = |((host, rack), bytes): ((&String, &String), u64)| HostShare {
        host: host.clone(),
        rack: rack.clone(),
        bytes,
    };
    let mut locations: Vec<HostShare> = bytes.into_iter().map(location).collect();
    locations.sort_by_key(|location| std::cmp::Reverse(location.bytes));
    locations
}
