//! Discards the secrets that a replaced certificate authority (CA) has protected.

use super::{accounts, certificates, recovery, rotation};
use crate::engine::txn::{Txn, load};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::NumberRecord;
use quarry_common::Result;
use quarry_common::time::Nanos;
use quarry_metaserver_store::{Family, KvRead};

const KEY: &[u8] = b"authority/replaced_at";

/// The creation time of the cluster's CA, unless that is its first one.
pub fn replaced_at(state: &dyn KvRead) -> Result<Option<Nanos>> {
    let record: Option<NumberRecord> = load(state, Family::System, KEY)?;
    Ok(record.map(|record| Nanos(record.0.cast_signed())))
}

/// Adopts the CA that was created at this time. The new capability and receipt keys derive from the random `seed`.
pub(crate) fn adopt(txn: &mut Txn<'_>, at: Nanos, seed: [u8; 32]) -> OpResult<()> {
    if replaced_at(txn.state()).map_err(OpError::Broken)? >= Some(at) {
        return Ok(());
    }
    txn.put(
        Family::System,
        KEY.to_vec(),
        &NumberRecord(at.0.cast_unsigned()),
    );
    rotation::replace_all(txn, seed)?;
    certificates::forget_all(txn)?;
    accounts::remove_keys_before(txn, at)?;
    recovery::end_sessions(txn)
}
