//! Reads and writes the notes that a cluster keeps about another one.

use crate::client::Client;
use crate::meta::expect_reply;
use quarry_common::codec;
use quarry_common::error::{Code, Result};
use quarry_common::wire::meta::AdminOp;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::mirror::{NOTES_PAGE_LEN, PeerNote};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

/// A stored map. The encodings of `K` and `V` are stored formats, so a new layout needs a new name.
/// Below feature level 4, the map is always empty.
pub struct Notes<K, V> {
    pub entries: BTreeMap<K, V>,
    pub is_supported: bool,
    client: Client,
    prefix: Vec<u8>,
}

impl<K, V> Notes<K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: PartialEq + Serialize + DeserializeOwned,
{
    /// Reads the map with this name.
    ///
    /// # Errors
    /// The client is not an admin's; cluster errors.
    pub async fn read(client: &Client, name: &str) -> Result<Self> {
        let prefix = format!("{name}/").into_bytes();
        let mut entries = BTreeMap::new();
        let mut from = Vec::new();
        let is_supported = loop {
            let prefix = prefix.clone();
            let reply = match client.admin(AdminOp::PeerNotes { prefix, from }).await {
                Err(error) if error.code == Code::NotSupported => break false,
                reply => reply?,
            };
            let page = expect_reply!(reply, AdminReply::PeerNotes(page) => page, "notes")?;
            match page.last() {
                Some((last, _)) => from = [&last[..], &[0]].concat(),
                None => break true,
            }
            for (key, note) in page {
                entries.insert(codec::decode(name, &key)?, codec::decode(name, &note.0)?);
            }
        };
        Ok(Notes {
            entries,
            is_supported,
            client: client.clone(),
            prefix,
        })
    }

    /// Stores the differences to `new`. Only each entry changes atomically.
    ///
    /// # Errors
    /// Cluster errors.
    pub async fn replace(self, new: &BTreeMap<K, V>) -> Result<()> {
        let stored = |key: &K| [&self.prefix[..], &codec::encode(key)].concat();
        let mut changes = Vec::new();
        for (key, value) in new {
            if self.is_supported && self.entries.get(key) != Some(value) {
                changes.push((stored(key), Some(PeerNote(codec::encode(value)))));
            }
        }
        for key in self.entries.keys().filter(|key| !new.contains_key(key)) {
            changes.push((stored(key), None));
        }
        while !changes.is_empty() {
            let mut page = Vec::new();
            let mut len = 0;
            while len < NOTES_PAGE_LEN
                && let Some(change) = changes.pop()
            {
                len += codec::encode(&change).len();
                page.push(change);
            }
            self.client.admin(AdminOp::ChangePeerNotes(page)).await?;
        }
        Ok(())
    }
}
