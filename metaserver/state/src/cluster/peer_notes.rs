//! The notes that mirrors and `user sync` keep about other clusters, at `peer_note/` and their key in `system`.
//! Only shard 0 has them, and it does not interpret them.

use crate::engine::txn::Txn;
use crate::format::records::Record;
use quarry_common::Result;
use quarry_common::wire::meta::mirror::{NOTES_PAGE_LEN, PeerNote};
use quarry_metaserver_store::{Family, KvRead, after_prefix, try_scan};
use std::ops::ControlFlow;

const PREFIX: &[u8] = b"peer_note/";

impl Record for PeerNote {
    const WHAT: &'static str = "a note about another cluster";
}

/// One page of the notes whose keys start with `prefix` and continue with `from` or more. Their keys lack the prefix.
pub fn page(state: &dyn KvRead, prefix: &[u8], from: &[u8]) -> Result<Vec<(Vec<u8>, PeerNote)>> {
    let prefix = [PREFIX, prefix].concat();
    let from = [&prefix, from].concat();
    let to = after_prefix(&prefix);
    let mut page = Vec::new();
    let mut len = 0;
    try_scan(state, Family::System, &from, to.as_deref(), |key, value| {
        page.push((key[prefix.len()..].to_vec(), PeerNote::from_bytes(value)?));
        len += key.len() + value.len();
        Ok(if len < NOTES_PAGE_LEN {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        })
    })?;
    Ok(page)
}

pub(crate) fn apply(txn: &mut Txn<'_>, changes: Vec<(Vec<u8>, Option<PeerNote>)>) {
    for (key, note) in changes {
        let key = [PREFIX, &key].concat();
        match note {
            Some(note) => txn.put(Family::System, key, &note),
            None => txn.delete(Family::System, key),
        }
    }
}
