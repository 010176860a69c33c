//! Completes a page of keys that has remote entries.

use crate::context::RequestContext;
use crate::meta::unexpected;
use quarry_common::error::Result;
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::wire::meta::border::{Border, BorderRead};
use quarry_common::wire::meta::key_listing::{
    KEY_LEN_MAX, KeyEntry, KeyPage, KeyQuery, LISTED_KEYS_MAX,
};
use quarry_common::wire::meta::{GatewayAnswer, GatewayRead, Read, ReadReply, View};
use std::collections::BTreeMap;

/// The keys and inodes of remote entries.
type Remote = Vec<(Vec<u8>, InodeId)>;

impl RequestContext {
    /// Adds the remote entries to a page. If the page ends at a remote directory, it continues in that directory, and
    /// ends there at the latest.
    pub(super) async fn complete_keys(
        &self,
        view: View,
        query: &KeyQuery,
        mut page: Box<KeyPage>,
        mut remote: Remote,
    ) -> Result<Box<KeyPage>> {
        let limit = (query.limit as usize).clamp(1, LISTED_KEYS_MAX);
        // Each round goes deeper, and the length of keys limits the depth.
        loop {
            let mut below = None;
            for entry in self.describe(view, &query.xattr, remote).await? {
                let is_due = entry.key >= query.from;
                // A listing that starts inside a directory fails if the caller may not list it.
                if query.is_recursive && entry.key.ends_with(b"/") && !(is_due && entry.is_denied) {
                    below = Some((entry.key.clone(), entry.attr.inode));
                }
                if is_due {
                    page.entries.push(entry);
                }
            }
            page.entries.sort_by(|a, b| a.key.cmp(&b.key));
            let Some((prefix, dir)) = below else {
                return Ok(page);
            };
            let left = limit.saturating_sub(page.entries.len());
            if left == 0 {
                page.next = Some([&prefix[..], &[0]].concat());
                return Ok(page);
            }
            let inside = KeyQuery {
                base: dir,
                path: Vec::new(),
                below: Vec::new(),
                name_prefix: Vec::new(),
                from: query
                    .from
                    .strip_prefix(&prefix[..])
                    .unwrap_or_default()
                    .to_vec(),
                is_recursive: true,
                limit: left as u32,
                xattr: query.xattr.clone(),
            };
            let (inner, inner_remote) = self.keys_in_shard(view, inside).await?;
            remote = append(&mut page, &prefix, *inner, inner_remote);
        }
    }

    async fn keys_in_shard(&self, view: View, query: KeyQuery) -> Result<(Box<KeyPage>, Remote)> {
        let shard = query.base.shard();
        let read = GatewayRead::Keys(Box::new(query));
        match self.read_in(shard, Read::Gateway { view, read }).await? {
            ReadReply::Gateway(GatewayAnswer::Keys(page)) => Ok((page, Vec::new())),
            ReadReply::Border(border) => match *border {
                Border::Keys { page, remote } => Ok((page, remote)),
                _ => Err(unexpected("a page of keys")),
            },
            _ => Err(unexpected("a page of keys")),
        }
    }

    /// Fetches remote entries from the shards of their inodes, in no order.
    async fn describe(&self, view: View, xattr: &[u8], remote: Remote) -> Result<Vec<KeyEntry>> {
        let mut by_shard: BTreeMap<ShardId, Remote> = BTreeMap::new();
        for (key, inode) in remote {
            by_shard
                .entry(inode.shard())
                .or_default()
                .push((key, inode));
        }
        let mut entries = Vec::new();
        for (shard, mut left) in by_shard {
            while !left.is_empty() {
                let read = BorderRead::KeyEntries {
                    inodes: left.iter().map(|(_, inode)| *inode).collect(),
                    xattr: xattr.to_vec(),
                };
                let found = match self.read_in(shard, Read::Border { view, read }).await? {
                    ReadReply::KeyEntries(found) if (1..=left.len()).contains(&found.len()) => {
                        found
                    }
                    _ => return Err(unexpected("the entries of keys")),
                };
                let keys = left.drain(..found.len()).map(|(key, _)| key);
                entries.extend(
                    keys.zip(found)
                        .map(|(key, entry)| KeyEntry { key, ..entry }),
                );
            }
        }
        Ok(entries)
    }
}

/// Appends the listing of the directory with the key `prefix` to a page, and returns its remote entries.
fn append(page: &mut KeyPage, prefix: &[u8], inner: KeyPage, remote: Remote) -> Remote {
    let whole = |key: &[u8]| [prefix, key].concat();
    let fits = |key: &[u8]| prefix.len() + key.len() <= KEY_LEN_MAX;
    for entry in inner.entries.into_iter().filter(|entry| fits(&entry.key)) {
        let key = whole(&entry.key);
        page.entries.push(KeyEntry { key, ..entry });
    }
    // If the directory has no more, the page already continues after it.
    if let Some(next) = inner.next {
        page.next = Some(whole(&next));
    }
    let remote = remote.into_iter().filter(|(key, _)| fits(key));
    remote.map(|(key, inode)| (whole(&key), inode)).collect()
}
