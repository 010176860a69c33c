//! The records of mirrors, at `mirror/` and the big-endian id in `system`. Only shard 0 has them.

use crate::engine::txn::Txn;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::Record;
use crate::namespace::fences;
use quarry_common::wire::meta::mirror::{Mirror, MirrorChange};
use quarry_common::{Code, Result, codec};
use quarry_metaserver_store::{Family, KvRead, read_all};
use std::collections::BTreeMap;

const PREFIX: &[u8] = b"mirror/";

/// With these limits, all records fit into one reply.
const MIRRORS_MAX: usize = 256;
const RECORD_LEN_MAX: usize = 12 << 10;

impl Record for Mirror {
    const WHAT: &'static str = "the record of a mirror";
}

/// All mirrors to and from this cluster.
pub fn all(state: &dyn KvRead) -> Result<Vec<Mirror>> {
    read_all(state, Family::System, PREFIX, |_, value| {
        Mirror::from_bytes(value)
    })
}

/// Applies a change. It does nothing when repeated.
pub(crate) fn apply(txn: &mut Txn<'_>, change: MirrorChange) -> OpResult<()> {
    let key = [PREFIX, &change.id.to_be_bytes()].concat();
    let stored: Option<Mirror> = txn.get(Family::System, &key)?;
    if stored == change.record {
        return Ok(());
    }
    if stored.map(|stored| stored.serial) != change.expected {
        return Err(OpError::refused(
            Code::Changed,
            "another process has taken over this mirror",
        ));
    }
    match &change.record {
        Some(record) => txn.put(Family::System, key, record),
        None => txn.delete(Family::System, key),
    }
    let all = all(txn.state()).map_err(OpError::Broken)?;
    if all.len() > MIRRORS_MAX || codec::encode(&change.record).len() > RECORD_LEN_MAX {
        let text = format!(
            "a cluster is limited to {MIRRORS_MAX} mirrors, with {RECORD_LEN_MAX} bytes of settings each"
        );
        return Err(OpError::refused(Code::TooBig, text));
    }
    let mut tokens = BTreeMap::new();
    for mirror in all {
        if let Some(target) = mirror.target
            && tokens.insert(mirror.here.dir, target.token).is_some()
        {
            return Err(OpError::refused(
                Code::Exists,
                "the directory already mirrors another source",
            ));
        }
    }
    fences::store(txn, tokens);
    Ok(())
}
