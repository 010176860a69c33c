//! Locks, and how locks and open files behave when a session is lost.

use super::*;
use quarry_client::SharedFile;
use quarry_common::ids::{InodeId, LockOwner, RequestNumber, SessionId};
use quarry_common::locks::{END, LockKind, LockMode};
use quarry_common::wire::meta::{Lock, Op};

const OWNER: LockOwner = LockOwner(1);

fn exclusive() -> Lock {
    Lock {
        kind: LockKind::Whole,
        owner: OWNER,
        start: 0,
        end: END,
        mode: LockMode::Exclusive,
        pid: 1,
    }
}

/// Whether the file can be locked now.
async fn has(file: &Arc<SharedFile>) -> bool {
    file.try_lock(exclusive()).await.unwrap().is_some()
}

/// Two clients, the first with a lock on a file that both have open.
async fn locked(fake: &Fake) -> (Client, InodeId, Arc<SharedFile>, Arc<SharedFile>) {
    let (client, other) = (fake.client().await, fake.client().await);
    let inode = client.create(b"/file", 0o644, true).await.unwrap().inode;
    let file = client.open_shared(inode).await.unwrap().0;
    let theirs = other.open_shared(inode).await.unwrap().0;
    assert!(has(&file).await);
    assert!(!has(&theirs).await);
    (client, inode, file, theirs)
}

/// Like `locked`, but the first client has uncommitted writes and has lost its session.
async fn cut_off(fake: &Fake) -> (Client, InodeId, Arc<SharedFile>, Arc<SharedFile>) {
    let (client, inode, file, theirs) = locked(fake).await;
    // Few enough bytes to be inline in the commit.
    file.write_at(0, b"mine"[..].into()).await.unwrap();
    let lost = (SessionId(1), RequestNumber(0));
    fake.state().meta.lost.insert(lost.0, lost.1);
    (client, inode, file, theirs)
}

async fn until_unusable(file: &Arc<SharedFile>) {
    let begun = Instant::now();
    while let Ok(()) = file.check() {
        assert!(begun.elapsed() < Duration::from_secs(10), "it is used on");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(file.check().unwrap_err().code, Code::Io);
    assert_eq!(file.read_at(0, 9).await.unwrap_err().code, Code::Io);
}

#[tokio::test]
async fn writes_under_a_lock_that_another_client_took_are_never_committed() {
    let fake = Fake::new(3);
    let (client, inode, file, theirs) = cut_off(&fake).await;
    assert!(has(&theirs).await);
    theirs.write_at(0, b"theirs"[..].into()).await.unwrap();
    theirs.sync().await.unwrap();
    let error = file.sync().await.unwrap_err();
    assert_eq!(error.code, Code::Io, "{error}");
    assert!(error.text.contains("locks were lost"), "{error}");
    until_unusable(&file).await;
    assert_eq!(read(&client, b"/file").await.unwrap(), b"theirs");
    // A new open works.
    let again = client.open_shared(inode).await.unwrap().0;
    assert!(!has(&again).await);
    theirs.unlock(LockKind::Whole, OWNER, 0..END).await.unwrap();
    assert!(has(&again).await);
    again.write_at(0, b"again!"[..].into()).await.unwrap();
    again.sync().await.unwrap();
    assert_eq!(read(&client, b"/file").await.unwrap(), b"again!");
}

#[tokio::test]
async fn a_file_handle_whose_locks_were_lost_is_unusable() {
    let fake = Fake::new(3);
    let (client, other) = (fake.client().await, fake.client().await);
    let mut handle = client.open(b"/file", OpenOptions::writing()).await.unwrap();
    let mut reader = client.open(b"/file", OpenOptions::reading()).await.unwrap();
    let file = handle.shared().await.unwrap();
    assert!(has(&file).await);
    let lost = (SessionId(1), RequestNumber(0));
    fake.state().meta.lost.insert(lost.0, lost.1);
    let theirs = other.open_shared(file.inode()).await.unwrap().0;
    assert!(has(&theirs).await);
    // The client notices here that its session is lost.
    client.mkdir(b"/dir", 0o755).await.unwrap();
    until_unusable(&file).await;
    let written = handle.write_at(0, b"mine"[..].into()).await;
    assert_eq!(written.unwrap_err().code, Code::Io);
    assert!(reader.read_at(0, 9).await.is_ok(), "it took no lock");
}

#[tokio::test]
async fn a_file_that_others_changed_and_left_is_lost_too() {
    let fake = Fake::new(3);
    let (client, _, file, theirs) = cut_off(&fake).await;
    theirs.write_at(0, b"theirs"[..].into()).await.unwrap();
    theirs.sync().await.unwrap();
    assert_eq!(file.sync().await.unwrap_err().code, Code::Io);
    assert_eq!(read(&client, b"/file").await.unwrap(), b"theirs");
}

#[tokio::test]
async fn where_nothing_happened_locks_and_bytes_are_there_in_a_new_session() {
    let fake = Fake::new(3);
    let (client, _, file, theirs) = cut_off(&fake).await;
    file.sync().await.unwrap();
    assert_eq!(read(&client, b"/file").await.unwrap(), b"mine");
    assert!(!has(&theirs).await);
    file.unlock(LockKind::Whole, OWNER, 0..END).await.unwrap();
    assert!(has(&theirs).await);
}

/// The next commit is applied, and its reply is lost with the session.
fn lose_answer(fake: &Fake) {
    let commits = |op: &Op| matches!(op, Op::CommitExtents { .. });
    fake.state().faults.ends_session = Some(commits);
}

#[tokio::test]
async fn a_commit_of_ones_own_whose_answer_was_lost_costs_no_lock() {
    for len in [100, 1_000] {
        let fake = Fake::new(3);
        let (client, _, file, theirs) = locked(&fake).await;
        file.write_at(0, content(len).into()).await.unwrap();
        lose_answer(&fake);
        file.sync().await.unwrap();
        assert!(
            fake.state().faults.ends_session.is_none(),
            "nothing was lost"
        );
        // The client now learns that the session has ended.
        file.write_at(5, b"more"[..].into()).await.unwrap();
        file.sync().await.unwrap();
        let mut expected = content(len);
        expected[5..9].copy_from_slice(b"more");
        assert_eq!(read(&client, b"/file").await.unwrap(), expected);
        assert!(!has(&theirs).await);
    }
}

#[tokio::test]
async fn a_foreign_write_after_an_own_commit_loses_the_locks() {
    let fake = Fake::new(3);
    let (_client, _, file, theirs) = locked(&fake).await;
    file.write_at(0, content(1_000).into()).await.unwrap();
    lose_answer(&fake);
    file.sync().await.unwrap();
    assert!(has(&theirs).await);
    theirs.write_at(5_000, b"theirs"[..].into()).await.unwrap();
    theirs.unlock(LockKind::Whole, OWNER, 0..END).await.unwrap();
    file.write_at(0, b"mine"[..].into()).await.unwrap();
    let error = file.sync().await.unwrap_err();
    assert_eq!(error.code, Code::Io, "{error}");
    assert!(error.text.contains("locks were lost"), "{error}");
}

#[tokio::test]
async fn an_open_file_that_was_purged_with_its_session_is_unusable() {
    let fake = Fake::new(3);
    let (client, inode, gone, _) = cut_off(&fake).await;
    fake.state().meta.purge(inode);
    // Notices that the session is lost.
    client.mkdir(b"/dir", 0o755).await.unwrap();
    until_unusable(&gone).await;
}

#[tokio::test]
async fn a_close_without_locks_sends_no_request() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    let inode = client.create(b"/file", 0o644, true).await.unwrap().inode;
    let file = client.open_shared(inode).await.unwrap().0;
    fake.state().faults.refuses = Some(Box::new(|_| Some(Code::NotPermitted)));
    let close = |owner| file.close_locks(LockKind::Whole, owner);
    close(OWNER).await.unwrap();
    fake.state().faults.refuses = None;
    assert!(has(&file).await);
    fake.state().faults.refuses = Some(Box::new(|_| Some(Code::NotPermitted)));
    close(LockOwner(2)).await.unwrap();
    assert!(close(OWNER).await.is_err(), "and who has one does");
}
