use crate::state::testing::{World, root};
use crate::state::txn::{Actor, Txn};
use quarry_common::Code;
use quarry_common::limits::TRANSACTION_STEPS_MAX;
use quarry_common::wire::meta::{Condition, Expected, Transaction};

#[test]
fn a_transaction_is_bounded() {
    let world = World::in_memory();
    let condition = Condition {
        path: b"/a".to_vec(),
        expected: Expected::Absent,
    };
    let transaction = Transaction {
        conditions: vec![condition; TRANSACTION_STEPS_MAX + 1],
        ..Transaction::default()
    };
    let actor = Actor {
        caller: &root(),
        session: world.session,
        confirmed: &[],
    };
    let refused = super::run(&mut Txn::new(&*world.kv), &actor, &transaction);
    assert_eq!(
        quarry_common::Error::from(refused.unwrap_err()).code,
        Code::TooBig
    );
}
