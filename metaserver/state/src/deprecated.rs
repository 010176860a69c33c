//! Released methods whose code belongs to a higher layer than their type.

use crate::dispatch::transaction::run_update;
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::OpResult;
use crate::format::step::Update;

impl Update {
    /// Makes the change.
    #[deprecated(note = "pass a `Step::Update` to `border::run`")]
    pub fn run(&self, txn: &mut Txn<'_>, actor: &Actor<'_>) -> OpResult<()> {
        run_update(txn, actor, self)
    }
}
