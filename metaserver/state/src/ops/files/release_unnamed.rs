//! Deletes an unnamed file before its session ends.

use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::OpResult;
use crate::sessions::session;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::OpReply;

/// Makes the file an orphan. An inode that has got a name, or that belongs to another session, is left alone.
pub fn release_unnamed(txn: &mut Txn<'_>, actor: &Actor<'_>, inode: InodeId) -> OpResult<OpReply> {
    if session::holds(txn, actor.session, inode)? {
        session::release(txn, actor.session, inode);
        let mut record = txn.referred_inode(inode)?;
        txn.make_orphan(inode, &mut record);
        txn.put_inode(inode, &mut record)?;
    }
    Ok(OpReply::Nothing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::reply::Reply;
    use crate::machine::command::Action;
    use crate::sessions::session::UNNAMED_MAX;
    use crate::testing::consistency::faults;
    use crate::testing::{World, refusal, root};
    use quarry_common::Code;
    use quarry_common::version::FeatureLevel;
    use quarry_common::wire::meta::Op;

    const ROOT: InodeId = InodeId::ROOT;

    fn world() -> World {
        let mut world = World::in_memory();
        world.act(Action::RaiseFeatureLevel(2)).unwrap();
        world
    }

    fn create() -> Op {
        let mode = 0o600.into();
        Op::CreateUnnamed { parent: ROOT, mode }
    }

    #[test]
    fn a_released_file_is_purged_and_all_others_stay() {
        let mut world = world();
        let [released, named, foreign] =
            [(); 3].map(|()| world.attr_of(&root(), create()).unwrap().inode);
        world.link(&root(), named, ROOT, "named").unwrap();
        for inode in [released, released, named] {
            world.op(&root(), Op::ReleaseUnnamed { inode }).unwrap();
        }
        let open = Action::OpenSession {
            user: "ann".to_owned(),
            certificate: [6; 32],
        };
        let Ok(Reply::Session(other)) = world.act(open) else {
            panic!("no session")
        };
        world.session = other;
        let release = Op::ReleaseUnnamed { inode: foreign };
        world.op(&root(), release).unwrap();
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
        let (purged, _) = world.purge(vec![released, named, foreign], 100);
        assert_eq!(purged, [released]);
    }

    #[test]
    fn the_limit_is_an_error_that_a_release_lifts() {
        let mut world = world();
        let inode = world.attr_of(&root(), create()).unwrap().inode;
        for _ in 2..UNNAMED_MAX {
            world.op(&root(), create()).unwrap();
        }
        let (visited, _) = world.visits(create());
        assert!(visited < 10, "{visited} records visited below the limit");
        world.op(&root(), create()).unwrap();
        assert_eq!(refusal(world.op(&root(), create())), Code::TooManyOpenFiles);
        world.op(&root(), Op::ReleaseUnnamed { inode }).unwrap();
        world.op(&root(), create()).unwrap();
        assert_eq!(refusal(world.op(&root(), create())), Code::TooManyOpenFiles);
    }

    #[test]
    fn a_release_needs_level_2_also_in_a_list() {
        let mut world = World::in_memory();
        let mut level = |op| {
            let (expectations, ops) = (Vec::new(), vec![create(), op]);
            let list = Op::List { expectations, ops };
            world.mutation(&root(), list).level()
        };
        assert_eq!(level(create()), FeatureLevel::V1);
        assert_eq!(level(Op::ReleaseUnnamed { inode: ROOT }), FeatureLevel::V2);
    }
}
