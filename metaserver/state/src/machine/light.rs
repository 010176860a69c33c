//! Recognizes log entries that take about as long to apply as a lookup takes to answer.
//!
//! The answer only chooses the thread that applies an entry, so it need not be the same in every release.

use super::command::{Action, Command};
use quarry_common::codec;
use quarry_common::limits::STAGED_COMMIT_LEN_MAX;
use quarry_common::wire::meta::direct::Change;
use quarry_common::wire::meta::op::OpFlag;
use quarry_common::wire::meta::{LeaseOp, Op, Removal, Step};
use quarry_metaserver_store::entry::Entry;

/// The limits on a light entry. A larger one amortizes the change of threads, and is not worth decoding twice.
const LEN_MAX: usize = 2 << 10;
const STAGED_ENTRY_LEN_MAX: usize = LEN_MAX + STAGED_COMMIT_LEN_MAX;
const DEPTH_MAX: usize = 16;
const COMMANDS_MAX: usize = 8;

/// Whether an encoded entry holds only a few changes of single files.
pub(crate) fn is_light(entry: &[u8]) -> bool {
    let is_light_command = |bytes: &[u8]| {
        matches!(
            codec::decode("a command", bytes),
            Ok(Command { action: Action::Mutate { op, .. }, .. }) if is_light_op(&op) && (entry.len() <= LEN_MAX || is_short_write(&op))
        )
    };
    entry.len() <= STAGED_ENTRY_LEN_MAX
        && Entry::decode(entry).is_ok_and(|Entry { commands, .. }| {
            commands.len() <= COMMANDS_MAX && commands.iter().all(|bytes| is_light_command(bytes))
        })
}

/// Whether an operation writes a few extents, so that its length can only be due to staged data.
fn is_short_write(op: &Op) -> bool {
    matches!(
        op,
        Op::CommitExtents { extents, .. } | Op::Append { extents, .. } | Op::Lease(LeaseOp::Write { extents, .. })
            if extents.len() <= COMMANDS_MAX
    )
}

fn is_light_op(op: &Op) -> bool {
    if !op.has(OpFlag::Light) {
        return false;
    }
    match op {
        Op::Transact(transaction) => {
            let is_tree = |step: &Step| {
                matches!(
                    step,
                    Step::Remove {
                        what: Removal::Tree,
                        ..
                    } | Step::Mkdir { parents: true, .. }
                )
            };
            transaction.steps.len() + transaction.conditions.len() <= COMMANDS_MAX
                && !transaction.steps.iter().any(is_tree)
        }
        Op::Direct(op) => {
            // Each name may be a directory to create.
            let depth = op.path.split(|byte| *byte == b'/').count();
            depth <= DEPTH_MAX && op.change != Change::Remove(Removal::Tree)
        }
        Op::List { ops, .. } | Op::Once { ops, .. } => {
            ops.len() <= COMMANDS_MAX && ops.iter().all(is_light_op)
        }
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{World, root};
    use quarry_common::ids::{InodeId, Version};
    use quarry_common::wire::meta::Transaction;

    #[test]
    fn only_a_few_changes_of_single_files_are_light() {
        let mut world = World::in_memory();
        let mut entry = |ops: Vec<Op>| {
            let commands = ops.into_iter().map(|op| {
                let (seen, action) = (Version(0), world.mutation(&root(), op));
                codec::encode(&Command { seen, action }).into()
            });
            let commands = commands.collect();
            Entry {
                time_us: 1,
                commands,
            }
            .encode()
        };
        let (parent, name) = (InodeId::ROOT, b"a".to_vec());
        let snapshot = Op::TakeSnapshot {
            dir: parent,
            name: name.clone(),
        };
        let unlink = Op::Unlink { parent, name };
        assert!(is_light(&entry(vec![unlink.clone(); COMMANDS_MAX])));
        assert!(!is_light(&entry(vec![unlink.clone(); COMMANDS_MAX + 1])));
        assert!(!is_light(&entry(vec![unlink, snapshot])));
        assert!(!is_light(b"nonsense"));
        for (what, expected) in [(Removal::File, true), (Removal::Tree, false)] {
            let (path, force) = (b"/a".to_vec(), false);
            let steps = vec![Step::Remove { path, what, force }];
            let op = Op::Transact(Transaction {
                steps,
                ..Transaction::default()
            });
            assert_eq!(is_light(&entry(vec![op])), expected);
        }
    }
}
