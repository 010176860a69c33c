//! Stores whether reads over TCP are encrypted. A switch counts as an account change, because dataservers poll that count.

use crate::kv::{Family, KvRead};
use crate::state::keys::{self, SystemKey};
use crate::state::records::NumberRecord;
use crate::state::txn::{self, Txn};
use quarry_common::Result;

/// Whether reads over TCP are encrypted, which is the default.
pub fn encrypts_reads(state: &dyn KvRead) -> Result<bool> {
    let key = keys::system(SystemKey::UnencryptedReads);
    let record = txn::load::<NumberRecord>(state, Family::System, &key)?;
    Ok(record.is_none_or(|record| record.0 == 0))
}

pub(super) fn set(txn: &mut Txn<'_>, on: bool) {
    txn.set_number(SystemKey::UnencryptedReads, (!on).into());
}
