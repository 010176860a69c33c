//! The feature level, which selects the rules for applying commands.

use super::command::Reply;
use super::keys::{self, SystemKey};
use super::op_error::{OpError, OpResult};
use super::records::NumberRecord;
use super::txn::{self, Txn};
use crate::kv::{Family, KvRead};
use quarry_common::version::FeatureLevel;
use quarry_common::{Code, Error, Result};

/// The cluster's feature level. A state that is not bootstrapped yet is at the first one.
pub fn load(state: &dyn KvRead) -> Result<FeatureLevel> {
    let key = keys::system(SystemKey::FeatureLevel);
    let record: Option<NumberRecord> = txn::load(state, Family::System, &key)?;
    let level = record.map(|record| u32::try_from(record.0).unwrap_or(u32::MAX));
    Ok(level.map_or(FeatureLevel::V1, FeatureLevel))
}

/// The feature level while a command is applied.
pub fn of(txn: &Txn<'_>) -> OpResult<FeatureLevel> {
    load(txn.state()).map_err(OpError::Broken)
}

/// `RaiseFeatureLevel`: never lowers it. An unknown level stops this metaserver, which would otherwise apply the
/// following commands by the wrong rules.
pub fn raise(txn: &mut Txn<'_>, level: FeatureLevel) -> OpResult<Reply> {
    if level > FeatureLevel::LATEST {
        let text = format!(
            "the cluster is moving to feature level {level}, but this program supports {}: use a newer quarry",
            FeatureLevel::LATEST
        );
        return Err(OpError::Broken(Error::new(Code::TooNew, text)));
    }
    if level > of(txn)? {
        txn.set_number(SystemKey::FeatureLevel, level.0.into());
    }
    Ok(Reply::Nothing)
}
