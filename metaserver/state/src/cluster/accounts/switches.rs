//! Stores the settings of the cluster that are on or off. A missing record means off.

use crate::engine::txn::{self, Txn};
use crate::format::records::NumberRecord;
use quarry_common::Result;
use quarry_common::wire::meta::account::Switch;
use quarry_metaserver_store::{Family, KvRead};

fn key(switch: Switch) -> &'static [u8] {
    match switch {
        Switch::PrivateBuckets => b"accounts/switch/private_buckets",
        Switch::RequireEncryption => b"accounts/switch/require_encryption",
        Switch::ProtectedHardlinks => b"accounts/switch/protected_hardlinks",
        Switch::PrivateHomes => b"accounts/switch/private_homes",
    }
}

/// Whether a setting is on.
pub fn is_on(state: &dyn KvRead, switch: Switch) -> Result<bool> {
    let record = txn::load::<NumberRecord>(state, Family::System, key(switch))?;
    Ok(record.is_some_and(|record| record.0 != 0))
}

pub(crate) fn set_switch(txn: &mut Txn<'_>, switch: Switch, on: bool) {
    txn.put(
        Family::System,
        key(switch).to_vec(),
        &NumberRecord(on.into()),
    );
}
