//! Tests of sessions, the reply cache and chunk id ranges.

use super::reply_cache::KEPT_LEN_MAX;
use super::{LOST_ANSWERS_LEN_MAX, LOST_MAX, RANGES_MAX, lost_certificate};
use crate::engine::replies::REFUSAL_WEIGHT;
use crate::format::data_records::AnswersRecord;
use crate::format::keys::{self, SessionKey};
use crate::format::records::Record;
use crate::format::reply::{Answer, Reply};
use crate::machine::command::Action;
use crate::testing::consistency::faults;
use crate::testing::data::{POOL, commit};
use crate::testing::{World, on_both, publish, root};
use quarry_common::Code;
use quarry_common::ids::{ChunkId, InodeId, LockOwner, PoolId, RequestNumber, SessionId};
use quarry_common::locks::{END, LockKind, LockMode};
use quarry_common::wire::meta::{Contents, FileKind, Lock, Op, OpReply, Publish};
use quarry_metaserver_store::Family;

fn request(session: SessionId, number: u64, answered_below: u64, op: Op) -> Action {
    let (number, answered_below) = (RequestNumber(number), RequestNumber(answered_below));
    Action::Mutate {
        session,
        number,
        answered_below,
        caller: root(),
        op,
    }
}

fn code(answer: Answer) -> Code {
    answer.unwrap_err().code
}

fn open(world: &mut World) -> SessionId {
    match world
        .act(Action::OpenSession {
            user: "ann".into(),
            certificate: [1; 32],
        })
        .unwrap()
    {
        Reply::Session(session) => session,
        other => panic!("{other:?}"),
    }
}

fn answers(world: &World, session: SessionId) -> AnswersRecord {
    let key = keys::session(session, SessionKey::Answers);
    let stored = world.dump().into_iter();
    let mut stored = stored.filter(|(family, at, _)| *family == Family::Sessions && *at == key);
    AnswersRecord::from_bytes(&stored.next().unwrap().2).unwrap()
}

fn mkdir(name: &str) -> Op {
    Op::Mkdir {
        parent: InodeId::ROOT,
        name: name.as_bytes().to_vec(),
        mode: 0o755.into(),
    }
}

#[test]
fn a_retried_request_gets_the_first_reply_and_is_applied_once() {
    on_both(|world| {
        // At level 1 a repeated refusal has the released wording.
        world.act(Action::RaiseFeatureLevel(2)).unwrap();
        let session = open(world);
        let first = world.act(request(session, 3, 1, mkdir("d")));
        assert!(first.is_ok());
        let before = world.names(InodeId::ROOT);
        // Also in one entry with others, and after others.
        let again = world.apply(vec![
            request(session, 4, 1, mkdir("e")),
            request(session, 3, 1, mkdir("d")),
        ]);
        assert_eq!(again[1], first);
        assert_eq!(world.names(InodeId::ROOT).len(), before.len() + 1);
        // A refusal is cached too: a retry does not turn it into a success.
        let refused = world.act(request(session, 5, 1, mkdir("d")));
        assert_eq!(refused.as_ref().unwrap_err().code, Code::Exists);
        world
            .act(request(
                session,
                6,
                1,
                Op::Rmdir {
                    parent: InodeId::ROOT,
                    name: b"d".to_vec(),
                },
            ))
            .unwrap();
        assert_eq!(world.act(request(session, 5, 1, mkdir("d"))), refused);
    });
}

/// If the hash changed, a retry after an upgrade would be refused as a different request.
#[test]
fn the_request_hash_is_stable_across_releases() {
    let world = &mut World::in_memory();
    let session = open(world);
    world.act(request(session, 3, 1, mkdir("d"))).unwrap();
    let kept = answers(world, session);
    // Mkdir, parent, name, mode and umask.
    let encoded = [1, 1, 1, b'd', 251, 0xed, 1, 0];
    let kept = &kept.answers[&RequestNumber(3)];
    assert_eq!(kept.body_hash, xxhash_rust::xxh3::xxh3_64(&encoded));
}

#[test]
fn every_operation_on_contents_happens_once() {
    let world = &mut World::in_memory();
    world.add_disks(3);
    let session = world.session;
    let range = world.grant(100);
    let inode = world.put(InodeId::ROOT, "f", b"1234").inode;
    let mut chunk = range.first;
    let mut ops = vec![
        publish(InodeId::ROOT, b"g", b"x"),
        Op::CreateUnnamed {
            parent: InodeId::ROOT,
            mode: 0o644.into(),
        },
        Op::GrantRange {
            pool: POOL,
            count: 7,
        },
    ];
    for offset in [0, 100] {
        ops.push(commit(inode, offset, 5, world.receipt(chunk, 5)));
        chunk.0 += 1;
    }
    let extents = vec![crate::testing::data::of_chunk(0, 5, 0)];
    ops.push(Op::Append {
        inode,
        extents,
        receipts: vec![world.receipt(chunk, 5)],
        len: 5,
    });
    for (number, op) in ops.into_iter().enumerate() {
        let number = 1_000 + number as u64;
        let first = world.act(request(session, number, 900, op.clone()));
        assert!(first.is_ok(), "{first:?}");
        let state = world.dump();
        assert_eq!(world.act(request(session, number, 900, op)), first);
        let changed: Vec<Family> = world
            .dump()
            .iter()
            .zip(&state)
            .filter(|(now, before)| now != before && now.0 != Family::System)
            .map(|(now, _)| now.0)
            .collect();
        assert_eq!((changed, world.dump().len()), (Vec::new(), state.len()));
    }
}

#[test]
fn a_reused_or_acknowledged_request_number_is_refused() {
    on_both(|world| {
        let session = open(world);
        world.act(request(session, 1, 1, mkdir("a"))).unwrap();
        assert_eq!(
            code(world.act(request(session, 1, 1, mkdir("b")))),
            Code::NumberReused
        );
        world.act(request(session, 2, 2, mkdir("b"))).unwrap();
        assert_eq!(
            code(world.act(request(session, 1, 1, mkdir("a")))),
            Code::NumberReused
        );
        assert_eq!(
            code(world.act(request(session, 3, 4, mkdir("c")))),
            Code::Malformed
        );
        assert_eq!(
            code(world.act(request(session, 0, 0, mkdir("c")))),
            Code::Malformed
        );
        assert_eq!(world.names(InodeId::ROOT), ["a", "b", "home"]);
    });
}

#[test]
fn a_session_is_limited_to_1024_outstanding_requests_and_replies() {
    let world = &mut World::in_memory();
    let session = open(world);
    world.act(request(session, 1_024, 1, mkdir("a"))).unwrap();
    assert_eq!(
        code(world.act(request(session, 1_025, 1, mkdir("b")))),
        Code::Overloaded
    );
    world.act(request(session, 1_025, 2, mkdir("b"))).unwrap();
    assert_eq!(answers(world, session).answers.len(), 2);
    world
        .act(request(session, 1_030, 1_030, mkdir("c")))
        .unwrap();
    let kept = answers(world, session);
    assert_eq!((kept.below, kept.answers.len()), (RequestNumber(1_030), 1));
}

#[test]
fn a_full_reply_cache_admits_only_the_oldest_request() {
    let world = &mut World::in_memory();
    let session = open(world);
    let listed = |number, below| {
        let names = (0..200).map(|at| mkdir(&format!("{number}-{at}")));
        let list = Op::List {
            expectations: Vec::new(),
            ops: names.collect(),
        };
        request(session, number, below, list)
    };
    // One request stays outstanding while later ones get their replies.
    let mut number = 2;
    let refused = loop {
        match world.act(listed(number, 1)) {
            Ok(_) => number += 1,
            refused => break code(refused),
        }
    };
    assert_eq!(refused, Code::Overloaded);
    let kept = answers(world, session);
    let len: usize = kept.answers.values().map(|kept| kept.answer.len()).sum();
    let last = kept.answers.values().next_back().unwrap().answer.len();
    assert!((KEPT_LEN_MAX..KEPT_LEN_MAX + last).contains(&len), "{len}");
    // Retries still get their cached replies, and the oldest request runs.
    assert!(world.act(listed(number - 1, 1)).is_ok());
    world.act(request(session, 1, 1, mkdir("a"))).unwrap();
    // The refusal was not cached, so the request runs once there is space.
    assert!(world.act(listed(number, number)).is_ok());
}

/// A request that is refused with the leader's `text`, which stands for the wording of some release.
fn refused_with(session: SessionId, number: usize, text: &str) -> Action {
    Action::MutateConfirmed {
        session,
        number: RequestNumber(number as u64),
        answered_below: RequestNumber(1),
        caller: root(),
        op: mkdir("a"),
        confirmed: Err(quarry_common::Error::new(Code::BadReceipt, text)),
    }
}

#[test]
fn from_level_2_on_admission_does_not_depend_on_wording() {
    let admitted = |text: &str, raise_after: usize| {
        let world = &mut World::in_memory();
        let session = open(world);
        let mut actions: Vec<_> = (2..=1_000)
            .map(|number| refused_with(session, number, text))
            .collect();
        // Successful replies take part of the space, so that the limit comes before the last request number.
        let names = (0..1_000).map(|at| mkdir(&at.to_string()));
        let list = Op::List {
            expectations: Vec::new(),
            ops: names.collect(),
        };
        world.act(request(session, 1_001, 1, list)).unwrap();
        actions.insert(raise_after, Action::RaiseFeatureLevel(2));
        let answers = world.apply(actions).into_iter().filter_map(Result::err);
        answers
            .filter(|error| error.code != Code::Overloaded)
            .count()
    };
    let long = "long ".repeat(150);
    let expected = admitted("short", 0);
    assert!((100..999).contains(&expected), "{expected}");
    assert_eq!(admitted(&long, 0), expected);
    assert_eq!(admitted(&long, 100), expected, "cached at level 1");
    assert!(
        admitted(&long, 999) < admitted("short", 999),
        "level 1 counts bytes"
    );
}

#[test]
fn from_level_2_on_an_expired_session_keeps_a_fixed_number_of_refusals() {
    let fits = LOST_ANSWERS_LEN_MAX / REFUSAL_WEIGHT;
    for text in ["short", &"long ".repeat(150)] {
        for (count, retry) in [(fits, Code::BadReceipt), (fits + 1, Code::UnknownOutcome)] {
            let world = &mut World::in_memory();
            let session = open(world);
            world.apply(
                (1..=count)
                    .map(|number| refused_with(session, number, text))
                    .collect(),
            );
            world.act(Action::RaiseFeatureLevel(2)).unwrap();
            let lost = true;
            world.act(Action::EndSession { session, lost }).unwrap();
            assert_eq!(code(world.act(refused_with(session, 1, text))), retry);
        }
    }
}

#[test]
fn a_retry_gets_the_released_wording_only_at_level_1() {
    let world = &mut World::in_memory();
    let session = open(world);
    let texts = |world: &mut World, number| {
        let action = request(session, number, 1, mkdir("a/b"));
        [action.clone(), action].map(|action| world.act(action).unwrap_err().text)
    };
    let current = "invalid name 'a/b': it contains a '/'";
    assert_eq!(
        texts(world, 1),
        [current, "'a/b' can not be a name: it has a '/'"]
    );
    world.act(Action::RaiseFeatureLevel(2)).unwrap();
    assert_eq!(texts(world, 2), [current, current]);
}

#[test]
fn requests_of_an_entry_that_ends_their_session_are_remembered() {
    on_both(|world| {
        let session = open(world);
        let end = Action::EndSession {
            session,
            lost: true,
        };
        let made = request(session, 7, 2, mkdir("a"));
        let answered = world.apply(vec![made.clone(), end, made]);
        assert!(answered[0].is_ok());
        assert_eq!(answered[2], answered[0]);
        let left = world.dump().into_iter();
        let left = left.filter(|(family, key, _)| {
            *family == Family::Sessions && key.starts_with(&session.0.to_be_bytes())
        });
        assert_eq!(left.count(), 0);
    });
}

#[test]
fn an_expired_session_returns_a_cached_reply_unknown_outcome_or_session_lost() {
    on_both(|world| {
        let session = open(world);
        let made = world.act(request(session, 5, 3, mkdir("a"))).unwrap();
        let inode = world.put(InodeId::ROOT, "f", b"x").inode;
        let lock = Op::Lock {
            inode,
            lock: Lock {
                kind: LockKind::Whole,
                owner: LockOwner(1),
                start: 0,
                end: END,
                mode: LockMode::Exclusive,
                pid: 1,
            },
            waits: false,
        };
        world.act(request(session, 6, 3, lock.clone())).unwrap();
        world
            .act(Action::EndSession {
                session,
                lost: true,
            })
            .unwrap();
        for (number, op, expected) in [
            (2, mkdir("a"), Code::UnknownOutcome),
            (3, mkdir("b"), Code::SessionLost),
            (5, mkdir("b"), Code::UnknownOutcome),
            // The lock was released when the session ended.
            (6, lock, Code::UnknownOutcome),
            (7, mkdir("b"), Code::SessionLost),
        ] {
            let answer = world.act(request(session, number, 1, op));
            assert_eq!(code(answer), expected, "{number}");
        }
        // The replies are bound to the session's certificate.
        assert_eq!(
            lost_certificate(&*world.kv, session).unwrap(),
            Some([1; 32])
        );
        let again = world.act(request(session, 5, 1, mkdir("a"))).unwrap();
        assert_eq!(format!("{again:?}"), format!("{made:?}"));
        // A session that never existed.
        let never = SessionId(session.0 + 1);
        assert_eq!(
            code(world.act(request(never, 1, 1, mkdir("b")))),
            Code::SessionLost
        );
        assert_eq!(
            code(world.act(request(SessionId::NONE, 1, 1, mkdir("b")))),
            Code::SessionLost
        );
        // Ending it again does nothing, and its number is not given out again.
        world
            .act(Action::EndSession {
                session,
                lost: false,
            })
            .unwrap();
        assert!(open(world) > session);
        assert_eq!(world.names(InodeId::ROOT), ["a", "f", "home"]);
    });
}

#[test]
fn expired_sessions_are_remembered_up_to_the_limit() {
    let world = &mut World::in_memory();
    for _ in 0..LOST_MAX + 3 {
        let session = open(world);
        world
            .act(Action::EndSession {
                session,
                lost: true,
            })
            .unwrap();
    }
    let prefix = crate::format::keys::lost_sessions();
    let kept = world
        .dump()
        .iter()
        .filter(|(family, key, _)| *family == Family::System && key.starts_with(&prefix))
        .count();
    assert_eq!(kept, LOST_MAX);
    // For an evicted session, every outcome is unknown.
    let forgotten = SessionId(world.session.0 + 1);
    assert_eq!(
        code(world.act(request(forgotten, 1, 1, mkdir("a")))),
        Code::UnknownOutcome
    );
}

#[test]
fn ending_a_session_orphans_its_unpublished_files() {
    on_both(|world| {
        let first = world.session;
        let unnamed = Op::CreateUnnamed {
            parent: InodeId::ROOT,
            mode: 0o600.into(),
        };
        let kept = world.attr_of(&root(), unnamed.clone()).unwrap().inode;
        let gone = world.attr_of(&root(), unnamed).unwrap().inode;
        let publish = |inode, name: &[u8]| {
            Op::Publish(Publish {
                parent: InodeId::ROOT,
                name: name.to_vec(),
                mode: 0o640.into(),
                mtime: None,
                replace: true,
                xattrs: vec![(b"user.a".to_vec(), b"1".to_vec())],
                contents: Contents::Unnamed(inode),
            })
        };
        let other = open(world);
        let stolen = world.act(request(other, 1, 1, publish(gone, b"x")));
        assert_eq!(code(stolen), Code::Stale);
        let attr = world.attr_of(&root(), publish(kept, b"k")).unwrap();
        assert_eq!(
            (attr.inode, attr.mode, attr.kind, attr.has_xattrs),
            (kept, 0o640, FileKind::File, true)
        );
        assert_eq!(
            world.purge(vec![gone], 10),
            (Vec::new(), false),
            "a session holds it"
        );
        world
            .act(Action::EndSession {
                session: first,
                lost: true,
            })
            .unwrap();
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
        assert_eq!(world.purge(vec![gone, kept], 10), (vec![gone], false));
        assert!(world.lookup(InodeId::ROOT, "k").is_ok());
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
    });
}

#[test]
fn only_open_chunks_can_be_committed_below_a_mark() {
    on_both(|world| {
        world.add_disks(3);
        let session = world.session;
        let first = world.grant(10).first.0;
        let second = world.grant(10).first.0;
        assert!(
            second > first + 10,
            "the end of a range is not the start of the next"
        );
        let inode = world.put(InodeId::ROOT, "f", b"").inode;
        let commit = |world: &mut World, chunk: u64| {
            let op = commit(inode, 0, 5, world.receipt(ChunkId(chunk), 5));
            world
                .op(&root(), op)
                .map(|_| ())
                .map_err(|error| error.code)
        };
        let mark = |world: &mut World, marks: &[u64], open: &[u64]| {
            let named = |ids: &[u64]| ids.iter().map(|id| (POOL, ChunkId(*id))).collect();
            world
                .act(Action::Mark {
                    session,
                    marks: named(marks),
                    open_chunks: named(open),
                })
                .unwrap();
        };
        mark(world, &[first + 5, second], &[first + 1]);
        assert_eq!(commit(world, first + 4), Err(Code::BadReceipt));
        assert_eq!(commit(world, first + 1), Ok(()));
        assert_eq!(commit(world, first + 5), Ok(()));
        assert_eq!(commit(world, second), Ok(()));
        // Marks only rise, and a closed chunk cannot be reopened.
        mark(world, &[first + 2], &[first + 1, first + 4]);
        assert_eq!(commit(world, first + 4), Err(Code::BadReceipt));
        assert_eq!(commit(world, first + 1), Ok(()));
        // With the mark at the end of the range, only the open chunk can be committed, until it is closed too.
        mark(world, &[first + 10], &[first + 9]);
        assert_eq!(commit(world, first + 9), Ok(()));
        assert_eq!(commit(world, first + 1), Err(Code::BadReceipt));
        mark(world, &[first + 10], &[]);
        assert_eq!(commit(world, first + 9), Err(Code::BadReceipt));
        assert_eq!(commit(world, first + 10), Err(Code::BadReceipt));
        assert_eq!(commit(world, second + 1), Ok(()));
        let ranges = world
            .dump()
            .iter()
            .filter(|(family, key, _)| *family == Family::Sessions && key[8] == 1)
            .count();
        assert_eq!(ranges, 1);
    });
}

#[test]
fn a_range_is_refused_until_every_group_can_be_written() {
    let world = &mut World::in_memory();
    let grant = Op::GrantRange {
        pool: POOL,
        count: 5,
    };
    let refused = world.op(&root(), grant.clone()).unwrap_err();
    assert_eq!(refused.code, Code::TooFewDisks);
    assert!(
        refused.text.contains("'data'") && refused.text.contains("none has registered"),
        "{}",
        refused.text
    );
    world.add_disks(1);
    let refused = world.op(&root(), grant.clone()).unwrap_err();
    assert!(
        refused.text.contains("host-1") && refused.text.contains("start dataservers"),
        "{}",
        refused.text
    );
    world.add_disks(2);
    assert!(!world.map().topology.pools[&POOL].in_use);
    let epoch = world.map().epoch;
    let OpReply::Range(granted) = world.op(&root(), grant.clone()).unwrap() else {
        panic!()
    };
    assert_eq!(
        (granted.capability.first, granted.capability.last.0),
        (granted.range.first, granted.range.first.0 + 4)
    );
    assert!(world.map().topology.pools[&POOL].in_use && world.map().epoch > epoch);
    for (pool, count) in [(PoolId(9), 1), (POOL, 0), (POOL, 65_537)] {
        assert!(world.op(&root(), Op::GrantRange { pool, count }).is_err());
    }
    let in_list = Op::List {
        expectations: Vec::new(),
        ops: vec![grant.clone()],
    };
    assert_eq!(world.op(&root(), in_list).unwrap_err().code, Code::Invalid);
    let marks = vec![(POOL, granted.range.first); RANGES_MAX + 1];
    let mark = Action::Mark {
        session: world.session,
        marks,
        open_chunks: Vec::new(),
    };
    assert_eq!(code(world.act(mark)), Code::Malformed);
    for _ in 1..RANGES_MAX {
        world.op(&root(), grant.clone()).unwrap();
    }
    assert_eq!(world.op(&root(), grant).unwrap_err().code, Code::Overloaded);
}
