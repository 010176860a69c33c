//! Applies changes to the records of issued certificates.

use super::op_error::OpResult;
use super::txn::Txn;
use serde::{Deserialize, Serialize};

/// A change to the records of issued certificates.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {}

/// Applies a change.
pub fn apply(_txn: &mut Txn<'_>, change: Change) -> OpResult<()> {
    match change {}
}
