//! The feature level, which selects the rules for applying commands.

use super::txn::{self, Txn};
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{NumberRecord, Record};
use crate::format::reply::Reply;
use quarry_common::version::{Build, FeatureLevel};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Batch, Family, KvRead};
use std::path::Path;

/// The cluster's feature level. A state that is not bootstrapped yet is at the first one.
pub fn load(state: &dyn KvRead) -> Result<FeatureLevel> {
    let key = keys::system(SystemKey::FeatureLevel);
    let record: Option<NumberRecord> = txn::load(state, Family::System, &key)?;
    Ok(record.map_or(FeatureLevel::V1, from_record))
}

fn from_record(record: NumberRecord) -> FeatureLevel {
    FeatureLevel(u32::try_from(record.0).unwrap_or(u32::MAX))
}

/// The feature level once `batch` is written to `state`.
pub fn after(state: &dyn KvRead, batch: &Batch) -> Result<FeatureLevel> {
    let key = keys::system(SystemKey::FeatureLevel);
    let mut changes = batch.changes.iter();
    let change = changes.rfind(|change| change.family == Family::System && change.key == key);
    match change.and_then(|change| change.value.as_ref()) {
        Some(bytes) => NumberRecord::from_bytes(bytes).map(from_record),
        None => load(state),
    }
}

/// Refuses the state in `dir` if this build cannot run at its level.
///
/// # Errors
/// `Configuration`, with the release to use instead.
pub fn check_supported(state: &dyn KvRead, dir: &Path) -> Result<()> {
    let checked = Build::current().check_level("this metaserver", load(state)?);
    checked.map_err(|error| error.context(format!("cannot use the state in '{}'", dir.display())))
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

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_metaserver_store::{Kv, Memory};

    fn setting(level: FeatureLevel) -> Batch {
        let mut batch = Batch::new();
        let key = keys::system(SystemKey::FeatureLevel);
        batch.put(Family::System, key, NumberRecord(level.0.into()).to_bytes());
        batch
    }

    #[test]
    fn the_batch_that_raises_the_level_is_at_the_new_level() {
        let (state, raise) = (Memory::new(), setting(FeatureLevel::V2));
        assert_eq!(after(&state, &Batch::new()), Ok(FeatureLevel::V1));
        assert_eq!(after(&state, &raise), Ok(FeatureLevel::V2));
        state.write(&raise).unwrap();
        assert_eq!(after(&state, &Batch::new()), Ok(FeatureLevel::V2));
    }

    #[test]
    fn a_state_of_a_newer_level_is_refused() {
        let (state, dir) = (Memory::new(), Path::new("/srv/meta"));
        state.write(&setting(FeatureLevel::LATEST)).unwrap();
        assert_eq!(check_supported(&state, dir), Ok(()));
        let newer = FeatureLevel(FeatureLevel::LATEST.0 + 1);
        state.write(&setting(newer)).unwrap();
        let error = check_supported(&state, dir).unwrap_err();
        assert_eq!(error.code, Code::Configuration);
        for part in ["/srv/meta", "too old"] {
            assert!(error.text.contains(part), "{error}");
        }
    }
}
