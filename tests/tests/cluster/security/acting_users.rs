//! A shared file that a client opens for another user has that user's rights, and only those.

use anyhow::{Result, ensure};
use bytes::Bytes;
use quarry_client::{Client, ClientFile, SharedFile};
use quarry_common::Code;
use quarry_common::ids::{Gid, InodeId, LockOwner, Uid};
use quarry_common::locks::{END, LockKind, LockMode};
use quarry_common::wire::meta::{Caller, Lock, SetAttr};
use quarry_tests::cluster::Sandbox;
use std::sync::Arc;

fn user(client: &Client, id: u32, group: u32) -> Client {
    client.act_as(Caller {
        uid: Uid(id),
        gids: vec![Gid(group)],
        superuser: false,
        opened: Vec::new(),
    })
}

fn refusal<T>(result: quarry_common::Result<T>) -> Option<Code> {
    result.err().map(|error| error.code)
}

fn chmod(mode: u16) -> SetAttr {
    SetAttr {
        mode: Some(mode),
        ..SetAttr::default()
    }
}

async fn contents(file: &Arc<SharedFile>) -> Result<Vec<u8>> {
    Ok(file.read_at(0, 100).await?.concat())
}

/// `client` may act for users. Ann owns the file, Bob is in its group, and Eve is neither.
async fn users_have_their_own_rights(client: &Client, dir: InodeId) -> Result<()> {
    let [ann, bob, eve] =
        [(1001, 50), (1002, 50), (1003, 51)].map(|(id, group)| user(client, id, group));
    let denied = Some(Code::AccessDenied);
    let (anns, attr) = ann.make_shared(dir, None, 0o640.into()).await?;
    let inode = attr.inode;
    anns.write_at(0, Bytes::from("ann")).await?;

    // Opening, also while another user has the file open.
    ensure!(refusal(eve.open_shared(inode).await) == denied);
    ensure!(refusal(bob.open_shared_to(inode, 2).await) == denied);
    ensure!(eve.shared_if_open(inode).is_none());
    let bobs = bob.open_shared(inode).await?.0;
    ensure!(Arc::ptr_eq(&bobs, &bob.open_shared(inode).await?.0));

    // Bob reads Ann's buffered writes, and changes nothing.
    ensure!(contents(&bobs).await? == b"ann");
    anns.write_at(0, Bytes::from("Ann")).await?;
    ensure!(contents(&bobs).await? == b"Ann");
    ensure!(refusal(bobs.write_at(0, Bytes::from("bob")).await) == denied);
    ensure!(refusal(bobs.append_deferred(Bytes::from("bob")).await) == denied);
    ensure!(refusal(bobs.append(Bytes::from("bob")).await) == denied);
    ensure!(refusal(bobs.set_len(0).await) == denied);
    ensure!(refusal(bobs.punch(0..1, true).await) == denied);
    ensure!(refusal(bobs.clone_range_from(10, &anns, 0, 3).await) == denied);
    ensure!(refusal(bobs.set_attr(chmod(0o666)).await) == Some(Code::NotPermitted));
    bobs.sync().await?;

    // A file that was opened without a request is checked on use.
    let eves = eve.shared_file(&attr)?;
    let lock = Lock {
        kind: LockKind::Whole,
        owner: LockOwner(1),
        start: 0,
        end: END,
        mode: LockMode::Exclusive,
        pid: 1,
    };
    ensure!(refusal(eves.read_at(0, 3).await) == denied);
    ensure!(refusal(eves.try_lock(lock).await) == denied);
    ensure!(bobs.try_lock(lock).await?.is_some());
    bobs.unlock(lock.kind, lock.owner, 0..END).await?;
    let (kept, _) = bob.with_open_file(inode, 4).await?;
    ensure!(refusal(kept.check_access(inode, 2).await) == denied);

    // The writes of two users land in order, and open files keep their access.
    anns.set_attr(chmod(0o660)).await?;
    bobs.write_at(0, Bytes::from("bob")).await?;
    anns.write_at(2, Bytes::from("ann")).await?;
    ensure!(bobs.attr().await?.size == 5);
    anns.set_attr(chmod(0o000)).await?;
    bobs.write_at(5, Bytes::from("!")).await?;
    bobs.sync().await?;
    ensure!(contents(&anns).await? == b"boann!" && contents(&bobs).await? == b"boann!");
    ensure!(refusal(bob.open_shared(inode).await) == denied);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_files_are_checked_as_the_acting_user() -> Result<()> {
    let it = Sandbox::start(1)?;
    it.dev.ok(["mkdir", "-m", "777", "/open"])?;
    let (_, file) = ClientFile::find(Some(&it.dev.client_file()))?;
    let admin = Client::connect(file).await?;
    let dir = admin.stat(b"/open").await?.inode;
    users_have_their_own_rights(&admin, dir).await?;

    // A gateway's own user has no access to the file.
    let path = it.scratch.path().join("gateway.toml");
    let out = path.to_string_lossy();
    it.dev
        .ok(["user", "add", "gateway", "--gateway", "--out", &out])?;
    let (_, file) = ClientFile::find(Some(&path))?;
    users_have_their_own_rights(&Client::connect(file).await?, dir).await?;
    it.end()
}
