//! A log that provokes every refusal that needs no large state, in every form of its text.

use super::ops::*;
use super::replica::{POOL, Replica, register, user};
use quarry_common::acl::{ACCESS, DEFAULT};
use quarry_common::ids::{ChunkId, Gid, InodeId, PoolId, RequestNumber, Uid, Version};
use quarry_common::locks::{END, LockKind};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{
    Contents, Expectation, Op, OpReply, RenameMode, ScheduleChange, SetTime, SnapshotChange,
    Source, View, XattrMode,
};
use quarry_common::{Code, Error};
use quarry_metaserver::kv::Family;
use quarry_metaserver::state::command::{Action, Reply};
use quarry_metaserver::state::data_records::DoomedRecord;
use quarry_metaserver::state::keys;

const GONE: InodeId = InodeId(999_999);

/// Inodes of the superuser: `/d`, `/d/f`, `/d/s` and `/sticky`.
#[derive(Clone, Copy)]
struct Tree {
    dir: InodeId,
    file: InodeId,
    symlink: InodeId,
    sticky: InodeId,
}

pub fn run(r: &mut Replica) {
    let dir = r.make(mkdir(ROOT, "d", 0o755));
    let tree = Tree {
        dir,
        file: r.make(create(dir, "f", 0o600)),
        symlink: r.make(symlink(dir, "s", "f")),
        sticky: r.make(mkdir(ROOT, "sticky", 0o1777)),
    };
    for part in [
        names,
        permissions,
        attributes,
        file_contents,
        chunks,
        lists,
        locks,
        snapshots,
        schedules,
    ] {
        r.caller = user(0);
        part(r, tree);
    }
}

fn names(r: &mut Replica, Tree { dir, file, .. }: Tree) {
    for name in ["", ".", "..", ".snapshot", "a/b", "a\0b", &"ß".repeat(200)] {
        r.refuse(create(dir, name, 0o644));
    }
    r.refuse(unlink(dir, "'größe' \"\\\n\t\u{7f}\u{301}\u{200b}🦀"));
    r.refuse(unlink(ROOT, b"\xff\xc3"));
    r.refuse(unlink(GONE, "a"));
    r.refuse(unlink(file, "a"));
    r.refuse(unlink(ROOT, "d"));
    r.refuse(mkdir(dir, "f", 0o755));
    r.refuse(create(ROOT, "d", 0o644));
    for target in ["", "a\0", &"a".repeat(4_096)] {
        r.refuse(symlink(dir, "l", target));
    }
    r.refuse(link(dir, ROOT, "l"));
    r.refuse(rmdir(dir, "f"));
    r.refuse(rmdir(ROOT, "d"));
    r.refuse(rmdir(ROOT, "home"));
    r.refuse(rename((dir, "f"), (ROOT, "sticky"), RenameMode::Replace));
    r.refuse(rename((ROOT, "d"), (dir, "d"), RenameMode::Replace));
    r.refuse(undelete(dir, b"f", Version(1), (dir, "g")));
    r.refuse(set_undelete(ROOT, None));

    let removed = r.make(create(dir, "removed", 0o644));
    r.ok(unlink(dir, "removed"));
    r.refuse(link(removed, dir, "l"));
    r.refuse(unlink(removed, "a"));
    let nameless = r.make(unnamed(dir));
    r.refuse(unlink(nameless, "a"));
    let removed = r.make(mkdir(dir, "removed", 0o755));
    r.ok(rmdir(dir, "removed"));
    r.refuse(create(removed, "a", 0o644));
    r.refuse(rename(
        (ROOT, "sticky"),
        (removed, "a"),
        RenameMode::Replace,
    ));
    r.refuse(snapshot(removed, "a"));
}

fn permissions(
    r: &mut Replica,
    Tree {
        dir, file, sticky, ..
    }: Tree,
) {
    let private = r.make(mkdir(ROOT, "private", 0o700));
    let listed = r.make(create(sticky, "listed", 0o600));
    r.ok(xattr(listed, ACCESS, &named_acl(), XattrMode::Set));
    r.caller = user(1000);
    let own = r.make(create(sticky, "own", 0o644));
    r.refuse(create(private, "a", 0o644));
    r.refuse(create(ROOT, "a", 0o644));
    r.refuse(clone(View::Live, file, own, 1));
    r.refuse(append(file, inline(0, 1), 1));
    r.refuse(append(listed, inline(0, 1), 1));
    r.refuse(unlink(sticky, "listed"));
    r.refuse(device(sticky, "sda"));
    r.refuse(remove_tree(ROOT, "d", false));
    r.refuse(xattr(file, ACCESS, &named_acl(), XattrMode::Set));
    r.refuse(set(file, |set| set.uid = Some(Uid(1000))));
    r.refuse(set(file, |set| set.mode = Some(0o777)));
    r.refuse(set(file, |set| set.mtime = Some(SetTime::To(Nanos(1)))));
    r.refuse(set(own, |set| set.uid = Some(Uid(0))));
    r.refuse(set(own, |set| set.gid = Some(Gid(0))));
    r.refuse(set_undelete(dir, Some(1)));
    r.refuse(snapshot(dir, "a"));
    r.refuse(change(dir, Version(1), SnapshotChange::Delete));
    r.refuse(schedule(dir, "1d", None));
    r.refuse(remove_schedule(dir));
    r.refuse(xattr(own, "trusted.a", b"", XattrMode::Set));
    r.refuse(xattr(sticky, "user.a", b"", XattrMode::Set));
}

fn attributes(
    r: &mut Replica,
    Tree {
        dir, file, symlink, ..
    }: Tree,
) {
    r.refuse(set(symlink, |set| set.mode = Some(0o600)));
    for inode in [dir, symlink, file] {
        r.refuse(set(inode, |set| set.size = Some(u64::MAX)));
    }
    r.ok(xattr(file, "user.a", b"", XattrMode::Set));
    r.refuse(xattr(file, "user.a", b"", XattrMode::Create));
    r.refuse(xattr(file, "user.b", b"", XattrMode::Replace));
    r.refuse(xattr(file, "user.b", &vec![0; 65_537], XattrMode::Set));
    r.refuse(xattr(symlink, "user.a", b"", XattrMode::Set));
    for name in ["user.", "user.\0", "other.a", &"a".repeat(256)] {
        r.refuse(xattr(file, name, b"", XattrMode::Set));
    }
    let long = |number| xattr(dir, format!("user.{number:0250}"), b"", XattrMode::Set);
    r.refuse(list((0..300).map(long)));

    r.refuse(xattr(symlink, ACCESS, &named_acl(), XattrMode::Set));
    r.refuse(xattr(file, DEFAULT, &named_acl(), XattrMode::Set));
    for value in [
        vec![0; 4_097],
        vec![2],
        vec![3, 0, 0, 0],
        vec![2, 0, 0, 0, 1],
        acl(&[(3, 0, 0)]),
        acl(&[(1, 8, 0)]),
        acl(&[(2, 0, u32::MAX)]),
        acl(&[(4, 0, 0), (1, 0, 0)]),
        acl(&[(1, 0, 0)]),
        acl(&[(1, 0, 0), (2, 0, 5), (4, 0, 0), (32, 0, 0)]),
    ] {
        r.refuse(xattr(file, ACCESS, &value, XattrMode::Set));
    }
}

fn file_contents(
    r: &mut Replica,
    Tree {
        dir, file, symlink, ..
    }: Tree,
) {
    r.refuse(append(dir, inline(0, 1), 1));
    r.refuse(append(symlink, inline(0, 1), 1));
    r.refuse(append(file, inline(0, 1), u64::MAX));
    r.refuse(append(file, inline(0, 2), 1));
    for extents in [
        vec![inline(0, 0)],
        vec![inline(0, 257)],
        vec![inline((64 << 20) - 1, 2)],
        vec![inline(0, 2), inline(1, 2)],
        vec![extent(0, 2, Source::Inline(vec![1]))],
        vec![stored(0, 1)],
    ] {
        r.refuse(commit(file, extents, Vec::new()));
    }
    r.ok(append(file, inline(0, 10), 10));
    r.refuse(clone(View::Live, file, file, 5));
    let at = Version(1);
    r.refuse(clone(View::Snapshot { dir, at }, file, file, 5));
    r.refuse(publish(ROOT, "d", contents(10)));
    r.refuse(publish(dir, "p", contents(9)));
    r.refuse(publish(dir, "p", Contents::Unnamed(file)));
}

fn chunks(r: &mut Replica, Tree { file, .. }: Tree) {
    let grant = |pool, count| Op::GrantRange { pool, count };
    r.refuse(grant(POOL, 0));
    r.refuse(grant(PoolId(9), 1));
    for server in 1..=9 {
        r.refuse(grant(POOL, 1));
        r.act(register(server)).unwrap();
    }
    r.refuse(grant(POOL, 1));
    r.act(r.placement(3)).unwrap();
    let first = r.grant(10).0;
    let chunk = |index| ChunkId(first + index);
    let write = |receipt| commit(file, vec![stored(0, 100)], vec![receipt]);
    r.ok(write(r.receipt(chunk(0), 100, 1)));
    r.refuse(write(r.receipt(chunk(0), 100, 2)));
    r.refuse(write(r.receipt(chunk(1), 99, 1)));
    r.refuse(write(r.receipt(chunk(1), u32::MAX, 1)));
    r.refuse(write(r.receipt(chunk(50), 100, 1)));
    for damage in 0..4 {
        let mut receipt = r.receipt(chunk(1), 100, 1);
        match damage {
            0 => receipt.pool = PoolId(9),
            1 => receipt.macs.truncate(1),
            2 => receipt.macs = vec![receipt.macs[0].clone(); 9],
            _ => receipt.len += 1,
        }
        r.refuse(write(receipt));
    }
    let (session, marks) = (r.session, vec![(POOL, chunk(3))]);
    r.act(Action::Mark {
        session,
        marks,
        open_chunks: Vec::new(),
    })
    .unwrap();
    r.refuse(write(r.receipt(chunk(2), 100, 1)));

    // No command marks a chunk for deletion that a session may commit.
    let early = chunk(12);
    let doomed = DoomedRecord {
        at: Version(1),
        gone_from: Vec::new(),
    };
    r.plant(Family::Doomed, keys::doomed(POOL, early), &doomed);
    r.grant(10);
    r.refuse(write(r.receipt(early, 100, 1)));

    let outdated = r.receipt(chunk(4), 100, 1);
    r.act(r.placement(1)).unwrap();
    r.refuse(write(r.receipt(chunk(4), 100, 1)));
    assert_eq!(
        r.op(write(outdated.clone())).unwrap_err().code,
        Code::OldReceipt
    );
    let number = RequestNumber(r.number);
    let confirmed = Err(Error::new(Code::BadReceipt, "as the leader worded it"));
    let action = Action::MutateConfirmed {
        session,
        number,
        answered_below: number,
        caller: user(0),
        op: write(outdated),
        confirmed,
    };
    r.act(action).unwrap_err();
    r.note("an error that the command carries");
}

fn lists(r: &mut Replica, Tree { dir, file, .. }: Tree) {
    r.refuse(list(vec![mkdir(dir, "a", 0o755); 1_001]));
    r.refuse(list([snapshot(dir, "a")]));
    r.refuse(list([mkdir(dir, "a", 0o755), mkdir(dir, "a", 0o755)]));
    // Names that look like the prefix of an error in a list.
    for name in [
        "operation 1 of the list': /",
        "operation 1 of the list': operation 1 of the list: /",
    ] {
        r.refuse(list([mkdir(dir, name, 0o755)]));
    }
    let (inode, old) = (file, Version(1));
    r.refuse(expect(Expectation::Inode {
        inode,
        modified_at: old,
    }));
    r.refuse(expect(Expectation::Data {
        inode,
        data_version: old,
    }));
    r.refuse(expect(Expectation::Dentry {
        parent: dir,
        name: "f".into(),
        inode: None,
    }));
    r.refuse(unchanged(file, old));
}

fn locks(r: &mut Replica, Tree { file, .. }: Tree) {
    r.refuse(lock(file, LockKind::Ranges, 1, 5, 5));
    for (kind, owner, start, end) in [
        (LockKind::Whole, 1, 0, END),
        (LockKind::Ranges, 2, 0, 10),
        (LockKind::Ranges, 1, 20, END),
    ] {
        r.ok(lock(file, kind, owner, start, end));
        r.refuse(lock(file, kind, 3, start, end));
    }
}

fn snapshots(r: &mut Replica, Tree { sticky, .. }: Tree) {
    r.caller = user(1000);
    let dir = r.make(mkdir(sticky, "kept", 0o755));
    let OpReply::Snapshot(taken) = r.ok(snapshot(dir, "one")) else {
        panic!("no snapshot")
    };
    let change = |what| change(dir, taken.at, what);
    r.refuse(snapshot(dir, "one"));
    r.refuse(rmdir(sticky, "kept"));
    r.ok(snapshot(dir, "two"));
    r.refuse(rmdir(sticky, "kept"));
    r.refuse(super::ops::change(dir, Version(1), SnapshotChange::Delete));
    let now = r.time_us as i64 * 1_000;
    let lock_for = |seconds: i64| {
        change(SnapshotChange::LockUntil(Nanos(
            now + seconds * 1_000_000_000,
        )))
    };
    for seconds in [100, 1_000, 10_000, 1_000_000] {
        r.ok(lock_for(seconds));
        r.refuse(change(SnapshotChange::Delete));
    }
    r.refuse(lock_for(1));
    r.refuse(lock_for(40 * 86_400));
    r.refuse(change(SnapshotChange::LetGo("none".into())));
    r.refuse(change(SnapshotChange::Hold(String::new())));
    for hold in 0..64 {
        r.ok(change(SnapshotChange::Hold(format!("hold {hold}"))));
    }
    r.refuse(change(SnapshotChange::Hold("one more".into())));
    r.refuse(change(SnapshotChange::Delete));
    r.refuse(schedule(dir, "1d", Some("1d")));
}

fn schedules(r: &mut Replica, Tree { dir, .. }: Tree) {
    r.refuse(remove_schedule(dir));
    r.refuse(schedule(dir, "5000h", None));
    r.ok(schedule(dir, "3000h", Some("1d")));
    r.refuse(schedule(dir, "3000h", None));
    r.refuse(schedule(dir, "1d", Some("2d")));
    for _ in 1..16 {
        r.ok(schedule(dir, "1d", None));
    }
    r.refuse(schedule(dir, "1d", None));
    let (session, lost) = (r.session, true);
    assert_eq!(
        r.act(Action::EndSession { session, lost }),
        Ok(Reply::Nothing)
    );
    r.note("the session has expired");
}

fn remove_schedule(dir: InodeId) -> Op {
    Op::ChangeSchedule {
        dir,
        number: Version(1),
        change: ScheduleChange::Remove,
    }
}
