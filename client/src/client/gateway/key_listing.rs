//! Lists a tree in the order of an object store, and describes the path to a key.

use crate::client::Client;
use crate::meta::expect_reply;
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::key_listing::{KeyPage, KeyQuery};
use quarry_common::wire::meta::{GatewayAnswer, GatewayRead, PathEntry};

impl Client {
    /// Returns a page of the files and directories below a directory, with their attributes and one extended attribute,
    /// in [key order](quarry_common::wire::meta::key_listing). This is one request, however many directories it covers.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `AccessDenied`; `Invalid` for a malformed query.
    pub async fn list_keys(&self, query: KeyQuery) -> Result<KeyPage> {
        let reply = self
            .gateway_read(GatewayRead::Keys(Box::new(query)))
            .await?;
        expect_reply!(reply, GatewayAnswer::Keys(page) => *page, "a page of keys")
    }

    /// Returns the entries that lead from `dir` along `names`, as far as they exist. Symbolic links are not followed.
    ///
    /// # Errors
    /// `AccessDenied`, `Stale`; `NotSupported` from a metaserver of release 0.3.0 or earlier.
    #[doc(hidden)]
    pub async fn path_entries(&self, mut dir: InodeId, names: &[&[u8]]) -> Result<Vec<PathEntry>> {
        let mut entries = Vec::new();
        while entries.len() < names.len() {
            let path = names[entries.len()..].join(&b'/');
            let reply = self
                .gateway_read(GatewayRead::Entries { dir, path })
                .await?;
            entries.extend(expect_reply!(reply, GatewayAnswer::Entries(some) => some, "entries")?);
            match entries.last() {
                Some(last) if last.is_directory && last.inode.shard() != dir.shard() => {
                    dir = last.inode
                }
                _ => break,
            }
        }
        Ok(entries)
    }
}
