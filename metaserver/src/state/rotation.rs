//! Applies changes to the capability and receipt keys.

use super::op_error::OpResult;
use super::txn::Txn;
use serde::{Deserialize, Serialize};

/// A change to the capability and receipt keys.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {}

/// Applies a change.
pub fn apply(_txn: &mut Txn<'_>, change: Change) -> OpResult<()> {
    match change {}
}
