//! How a quota is stored: after the fields of its directory's inode record, and as a key in the index of all quotas.
//!
//! Other inodes keep the released format, and whatever reads or locks a directory also reads or locks its quota.

use super::shares;
use crate::engine::txn::{Txn, load};
use crate::format::data_records::Present;
use crate::format::records::InodeRecord;
use crate::format::{hidden, keys};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::quota::Quota;
use quarry_common::{Error, Result};
use quarry_metaserver_store::{Family, KvRead, after_prefix, first_key, try_scan};
use std::ops::ControlFlow;

/// The prefix of the index in `system`. The id of a directory or shadow with a quota follows.
const PREFIX: &[u8] = b"quota/";

/// A longer path is shortened, to bound messages and replies.
const PATH_LEN_MAX: usize = 4_096;

fn key(dir: InodeId) -> Vec<u8> {
    [PREFIX, &dir.0.to_be_bytes()].concat()
}

/// Gives a directory or shadow a quota, or takes it away. The caller writes the record.
pub(crate) fn store(txn: &mut Txn<'_>, dir: InodeId, record: &mut InodeRecord, quota: Quota) {
    if record.quota() == quota {
        return;
    }
    record.set_quota(quota);
    shares::revoke(txn, dir);
    txn.shard_state.has_quotas = None;
    if quota == Quota::NONE {
        txn.delete(Family::System, key(dir));
    } else {
        txn.put(Family::System, key(dir), &Present);
        // The allowances of the delegations below were granted under other limits.
        txn.tracked().handle_moved(dir);
    }
}

/// Whether any directory or shadow of this shard has a quota.
pub(crate) fn any(state: &dyn KvRead) -> Result<bool> {
    Ok(first_key(state, Family::System, PREFIX)?.is_some())
}

/// Up to `limit` directories and shadows with a quota whose ids are greater than `after`, ascending.
pub(crate) fn indexed_after(
    state: &dyn KvRead,
    after: InodeId,
    limit: usize,
) -> Result<Vec<InodeId>> {
    let from = [&key(after)[..], &[0]].concat();
    let to = after_prefix(PREFIX);
    let mut found = Vec::new();
    try_scan(state, Family::System, &from, to.as_deref(), |key, _| {
        let id = key[PREFIX.len()..].try_into().map(u64::from_be_bytes);
        let id = id.map_err(|_| Error::malformed("invalid key of a quota"))?;
        found.push(InodeId(id));
        Ok(if found.len() < limit {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        })
    })?;
    Ok(found)
}

/// A directory or shadow and all above it. The last is `/`, unless one of them was removed.
pub(crate) fn ancestry(state: &dyn KvRead, dir: InodeId) -> Result<Vec<(InodeId, InodeRecord)>> {
    let mut found = Vec::new();
    let mut next = Some(dir);
    while let Some(dir) = next.filter(|dir| !hidden::is_hidden(*dir))
        && let Some(record) = load::<InodeRecord>(state, Family::Inodes, &keys::inode(dir))?
    {
        next = (record.parent != dir).then_some(record.parent);
        found.push((dir, record));
    }
    Ok(found)
}

/// The path of the first directory of an [`ancestry`]. `None` if it is in no tree below `/`.
pub(crate) fn path_of(ancestry: &[(InodeId, InodeRecord)]) -> Option<Vec<u8>> {
    let ((top, _), below) = ancestry.split_last()?;
    if *top != InodeId::ROOT {
        return None;
    }
    let mut len = 0;
    let shown = below.iter().take_while(|(_, record)| {
        len += 1 + record.name.len();
        len <= PATH_LEN_MAX
    });
    let shown = &below[..shown.count()];
    let mut path = Vec::new();
    if shown.len() < below.len() {
        path.extend_from_slice(b"...");
    }
    for (_, record) in shown.iter().rev() {
        path.push(b'/');
        path.extend_from_slice(&record.name);
    }
    if path.is_empty() {
        path.push(b'/');
    }
    Some(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::records::Record;
    use quarry_common::ids::{Gid, Uid, Version};
    use quarry_common::time::Nanos;
    use quarry_common::wire::meta::FileKind;

    fn directory() -> InodeRecord {
        InodeRecord::new(FileKind::Directory, 0, Uid(0), Gid(0), Version(1), Nanos(1))
    }

    #[test]
    fn a_quota_is_stored_before_the_bytes_of_a_newer_program() {
        let mut plain = directory();
        plain.unknown = b"newer".to_vec();
        let (mut record, mut quota) = (plain.clone(), Quota::NONE);
        for files in [0, 0x0102] {
            quota.files = Some(files);
            record.set_quota(quota);
            let stored = InodeRecord::from_bytes(&record.to_bytes()).unwrap();
            assert_eq!(stored.quota(), quota);
        }
        let golden = b"\0\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\x01\x02newer";
        assert_eq!(record.unknown, golden);
        record.set_quota(Quota::NONE);
        assert_eq!(record, plain);
    }

    #[test]
    fn a_long_path_keeps_its_end() {
        let mut record = directory();
        record.name = vec![b'n'; 255];
        let mut all = vec![(InodeId(9), record); 17];
        assert_eq!(path_of(&all), None);
        all.push((InodeId::ROOT, directory()));
        assert!(path_of(&all).unwrap().starts_with(b".../n"));
        assert_eq!(path_of(&all[1..]).unwrap().len(), PATH_LEN_MAX);
        assert_eq!(path_of(&all[17..]).unwrap(), b"/");
    }
}
