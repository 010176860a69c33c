//! Stores whether reads over TCP are encrypted. A switch counts as an account change, because dataservers poll that count.

use crate::engine::txn::{self, Txn};
use crate::format::keys::{self, SystemKey};
use crate::format::records::NumberRecord;
use quarry_common::Result;
use quarry_metaserver_store::{Family, KvRead};

/// Whether reads over TCP are encrypted, which is the default.
pub fn encrypts_reads(state: &dyn KvRead) -> Result<bool> {
    let key = keys::system(SystemKey::UnencryptedReads);
    let record = txn::load::<NumberRecord>(state, Family::System, &key)?;
    Ok(record.is_none_or(|record| record.0 == 0))
}

pub(super) fn set(txn: &mut Txn<'_>, on: bool) {
    txn.set_number(SystemKey::UnencryptedReads, (!on).into());
}
