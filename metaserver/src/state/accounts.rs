//! Applies changes to users, groups and revocations.

use super::op_error::OpResult;
use super::txn::Txn;
use serde::{Deserialize, Serialize};

/// A change to users, groups and revocations.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {}

/// Applies a change.
pub fn apply(_txn: &mut Txn<'_>, change: Change) -> OpResult<()> {
    match change {}
}
