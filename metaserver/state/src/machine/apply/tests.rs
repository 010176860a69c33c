//! Tests of versions, retries and listeners.

use super::*;
use crate::testing::{World, on_both, refusal, root};
use quarry_common::Code;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Op, OpReply};

#[test]
fn versions_follow_the_previous_version_the_clock_and_the_client() {
    for (last, time, seen, version) in [
        (5, 10, 0, 10),
        (10, 10, 0, 11),
        (20, 10, 0, 21),
        (5, 10, 40, 41),
        (5, 10, u64::MAX, 10 + SEEN_AHEAD_MAX),
        (u64::MAX, 10, 0, u64::MAX),
    ] {
        assert_eq!(
            next_version(Version(last), time, Version(seen)),
            Version(version)
        );
    }
}

#[test]
fn a_far_future_version_from_a_client_is_capped() {
    let (mut last, now) = (Version(0), 1_000);
    for _ in 0..100 {
        last = next_version(last, now, Version(u64::MAX));
    }
    assert_eq!(last, Version(now + SEEN_AHEAD_MAX + 99));
}

#[test]
fn a_retry_gets_the_cached_reply_and_changes_nothing() {
    on_both(|world| {
        let op = Op::Create {
            parent: InodeId::ROOT,
            name: b"a".to_vec(),
            mode: 0o644.into(),
            exclusive: true,
        };
        let action = world.mutation(&root(), op);
        // In one entry, and in a later one.
        let answers = world.apply(vec![action.clone(), action.clone()]);
        assert!(answers[0].is_ok());
        assert_eq!(answers[0], answers[1]);
        let before = world.record(InodeId::ROOT);
        assert_eq!(world.act(action), answers[0]);
        assert_eq!(world.record(InodeId::ROOT), before);
    });
}

#[test]
fn a_refusal_is_cached_and_changes_nothing_else() {
    on_both(|world| {
        let op = Op::Unlink {
            parent: InodeId::ROOT,
            name: b"none".to_vec(),
        };
        let action = world.mutation(&root(), op);
        assert_eq!(refusal(world.act(action.clone())), Code::NotFound);
        world.create(&root(), InodeId::ROOT, "none", 0o644).unwrap();
        assert_eq!(refusal(world.act(action)), Code::NotFound);
        assert!(world.lookup(InodeId::ROOT, "none").is_ok());
    });
}

#[test]
fn a_request_refused_as_overloaded_runs_on_retry() {
    on_both(|world| {
        let unnamed = Op::CreateUnnamed {
            parent: InodeId::ROOT,
            mode: 0o644.into(),
        };
        let mut held = Vec::new();
        let refused = loop {
            let action = world.mutation(&root(), unnamed.clone());
            match world.act(action.clone()) {
                Ok(Reply::Op(OpReply::Attr(attr))) => held.push(attr.inode),
                other => {
                    assert_eq!(refusal(other), Code::Overloaded);
                    break action;
                }
            }
        };
        let named = Op::Publish(quarry_common::wire::meta::Publish {
            parent: InodeId::ROOT,
            name: b"a".to_vec(),
            mode: 0o644.into(),
            mtime: None,
            replace: true,
            xattrs: Vec::new(),
            contents: quarry_common::wire::meta::Contents::Unnamed(held[0]),
        });
        world.op(&root(), named).unwrap();
        let answer = world.act(refused.clone());
        assert!(answer.is_ok(), "{answer:?}");
        assert_eq!(world.act(refused), answer, "and then it is an answer");
    });
}

#[test]
fn times_never_go_backwards_though_the_clock_of_a_new_leader_is_behind() {
    let mut world = World::in_memory();
    let first = world.create(&root(), InodeId::ROOT, "a", 0o644).unwrap();
    world.time_us -= 500_000;
    let second = world.create(&root(), InodeId::ROOT, "b", 0o644).unwrap();
    assert!(second.modified_at > first.modified_at);
    assert!(second.mtime > first.mtime);
}

#[test]
fn an_undecodable_entry_stops_the_state_machine() {
    let world = World::in_memory();
    assert!(Machine::new().apply(&*world.kv, b"nonsense").is_err());
    let entry = Entry {
        time_us: 1,
        commands: vec![Bytes::from_static(b"nonsense")],
    };
    assert!(Machine::new().apply(&*world.kv, &entry.encode()).is_err());
}

#[derive(Default)]
struct Heard(Mutex<Vec<AppliedCommand>>);

impl Listener for Heard {
    fn handle_ran(&self, ran: Vec<AppliedCommand>) {
        self.0.lock().unwrap().extend(ran);
    }
}

#[test]
fn the_listener_gets_visible_changes_after_the_write() {
    use crate::format::keys;
    use quarry_common::wire::meta::RenameMode;
    let mut world = World::in_memory();
    let file = world.create(&root(), InodeId::ROOT, "a", 0o644).unwrap();
    let heard = Arc::new(Heard::default());
    let machine = Machine::heard_by(Arc::clone(&heard) as Arc<_>);
    let rename = |from: &str| Op::Rename {
        from: InodeId::ROOT,
        from_name: from.into(),
        to: InodeId::ROOT,
        to_name: b"b".to_vec(),
        mode: RenameMode::Replace,
    };
    let snapshot = Op::TakeSnapshot {
        dir: InodeId::ROOT,
        name: b"now".to_vec(),
    };
    let ops = [rename("none"), rename("a"), snapshot];
    let actions = ops.map(|op| world.mutation(&root(), op));
    let commands = actions.into_iter().map(|action| {
        let seen = Version(0);
        codec::encode(&Command { seen, action }).into()
    });
    let entry = Entry {
        time_us: world.time_us,
        commands: commands.collect(),
    };
    machine.apply(&*world.kv, &entry.encode()).unwrap();
    assert!(heard.0.lock().unwrap().is_empty());
    machine.written();
    let ran = heard.0.lock().unwrap();
    let name = |name| Touched::Name(keys::dentry(InodeId::ROOT, name).into());
    let inodes = [InodeId::ROOT, file.inode].map(Touched::Inode);
    let all = [&inodes[..], &[name(b"a"), name(b"b")]].concat();
    assert_eq!((&ran[0].touched, &ran[1].touched), (&vec![], &all));
    assert_eq!(ran[2].touched, [Touched::Inode(InodeId::ROOT)]);
    assert!(ran.iter().all(|ran| ran.request.is_some()));
}

#[test]
fn a_corrupt_state_stops_the_state_machine_without_a_reply() {
    use quarry_metaserver_store::{Batch, Family};
    let mut world = World::in_memory();
    let mut batch = Batch::new();
    batch.put(
        Family::Inodes,
        crate::format::keys::inode(InodeId::ROOT),
        &b"\x01damaged"[..],
    );
    world.kv.write(&batch).unwrap();
    let op = Op::Unlink {
        parent: InodeId::ROOT,
        name: b"a".to_vec(),
    };
    let action = world.mutation(&root(), op);
    let command = Command {
        seen: Version(0),
        action,
    };
    let entry = Entry {
        time_us: 1,
        commands: vec![codec::encode(&command).into()],
    };
    assert!(Machine::new().apply(&*world.kv, &entry.encode()).is_err());
}
