//! Rejects the commands that break an invariant, from feature level 5 on.
//!
//! Every metaserver applies the same entry, so a bug that stopped one would stop all, again at each start. The entry is
//! applied again without the command instead, which also discards whatever the command left in memory.

use crate::engine::level;
use crate::engine::txn::{Txn, load};
use crate::format::records::NumberRecord;
use quarry_common::version::Feature;
use quarry_common::{Code, Error, Result, invariant};
use quarry_metaserver_store::{Family, KvRead};
use std::collections::BTreeMap;
use std::ops::Range;

/// The key of the count in `system`.
const COUNT: &[u8] = b"rejected_commands";

/// How many commands this shard has ever rejected.
pub(super) fn count(state: &dyn KvRead) -> Result<u64> {
    let record = load::<NumberRecord>(state, Family::System, COUNT)?;
    Ok(record.unwrap_or_default().0)
}

/// The rejected commands of one entry, by their positions.
#[derive(Default)]
pub(super) struct Rejections {
    errors: BTreeMap<usize, Error>,
    /// The commands to which a failure would be attributed now.
    suspects: Range<usize>,
}

impl Rejections {
    /// Returns the reply of the next command, if it is rejected.
    pub(super) fn begin_command(&mut self, index: usize) -> Option<Error> {
        self.suspects = index..index + 1;
        self.errors.get(&index).cloned()
    }

    /// Counts the rejections in the state. The remaining work covers all commands, so its failure rejects all.
    pub(super) fn end_entry(&mut self, txn: &mut Txn<'_>) -> Result<()> {
        self.suspects.start = 0;
        if !self.errors.is_empty() {
            let total = count(txn.state())? + self.errors.len() as u64;
            txn.put(Family::System, COUNT.to_vec(), &NumberRecord(total));
        }
        Ok(())
    }

    /// Attributes no later failure to a command, because it would be this metaserver's own.
    pub(super) fn close(&mut self) {
        self.suspects = Range::default();
    }

    /// Rejects the commands that have caused `error`, or returns it if it must stop this metaserver.
    pub(super) fn add(&mut self, base: &dyn KvRead, error: Error) -> Result<()> {
        let suspects = std::mem::take(&mut self.suspects);
        if error.code != Code::Bug
            || invariant::is_strict()
            || level::load(base)? < Feature::RejectedCommands.level()
            || suspects
                .clone()
                .all(|index| self.errors.contains_key(&index))
        {
            return Err(error);
        }
        let error = error.context("a change of the metadata was rejected");
        invariant::report(&error);
        self.errors
            .extend(suspects.map(|index| (index, error.clone())));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::keys;
    use crate::machine::command::Action;
    use crate::testing::{World, publish, refusal, root};
    use quarry_common::ids::InodeId;
    use quarry_common::wire::meta::Op;
    use quarry_metaserver_store::Batch;

    /// A state with a name whose inode is missing, and a command that meets it.
    fn inconsistent(level: u32) -> (World, Action) {
        let mut world = World::in_memory();
        world.act(Action::RaiseFeatureLevel(level)).unwrap();
        let file = world.put(InodeId::ROOT, "dangling", b"x");
        let mut damage = Batch::new();
        damage.delete(Family::Inodes, keys::inode(file.inode));
        world.kv.write(&damage).unwrap();
        let (parent, name) = (InodeId::ROOT, b"dangling".to_vec());
        let unlink = world.mutation(&root(), Op::Unlink { parent, name });
        (world, unlink)
    }

    #[test]
    fn a_broken_invariant_rejects_one_command_and_the_others_apply_once() {
        invariant::recover_on_this_thread();
        let (mut world, unlink) = inconsistent(5);
        let [before, after] =
            [b"a", b"b"].map(|name| world.mutation(&root(), publish(InodeId::ROOT, name, b"x")));
        let answers = world.apply(vec![before, unlink.clone(), after]);
        let codes = answers
            .into_iter()
            .map(|answer| answer.err().map(|error| error.code));
        assert_eq!(Vec::from_iter(codes), [None, Some(Code::Bug), None]);
        for name in ["a", "b"] {
            assert_eq!(world.lookup(InodeId::ROOT, name).unwrap().size, 1);
        }
        assert_eq!(count(&*world.kv), Ok(1));

        world.restart();
        assert_eq!(refusal(world.act(unlink)), Code::Bug);
        assert_eq!(count(&*world.kv), Ok(2));
    }

    #[test]
    #[should_panic(expected = "which does not exist")]
    fn a_broken_invariant_at_level_4_stops_the_metaserver_as_in_its_release() {
        invariant::recover_on_this_thread();
        let (mut world, unlink) = inconsistent(4);
        world.apply(vec![unlink]);
    }

    #[test]
    fn a_broken_invariant_that_release_0_4_does_not_check_changes_nothing_at_its_level() {
        invariant::recover_on_this_thread();
        for level in [4, 5] {
            let (world, _) = inconsistent(level);
            let mut txn = Txn::new(&*world.kv);
            txn.load_level().unwrap();
            assert_eq!(txn.require(false, "a test").is_ok(), level == 4);
        }
    }
}
