//! Scripted races that random seeds reach only about once in 10,000 runs. They run without random faults.

use crate::determinism;
use crate::scenario::{DEADLINE, start_cluster};
use crate::transport::connect;
use crate::workload::Whole;
use crate::world::{World, lock};
use quarry_client::{Client, PublishOptions};
use quarry_common::ids::{InodeId, ShardId, Version};
use quarry_common::wire::meta::{Expectation, Op, OpReply, RenameMode};
use quarry_common::{Code, Result};
use quarry_metaserver::commit::FaultPoint;
use quarry_metaserver::intershard::Host;
use quarry_metaserver::state::command::Action;
use quarry_metaserver::state::session;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const ROOT: InodeId = InodeId::ROOT;
const SECOND: ShardId = ShardId(1);

/// Starts a cluster, and returns it with a client and the directory `/d` of the second shard.
async fn cluster(seed: u64) -> (Arc<World>, Client, InodeId) {
    let world = Arc::new(World::new(seed));
    start_cluster(&world).await;
    let client = connect(&world, 0, DEADLINE).await;
    let mkdir = Op::MkdirInShard {
        parent: ROOT,
        name: "d".into(),
        mode: 0o755.into(),
        shard: SECOND,
    };
    let Ok(OpReply::Attr(dir)) = Box::pin(client.mutate(mkdir)).await else {
        panic!("the directory was not created");
    };
    (world, client, dir.inode)
}

/// Uploads a file that needs a chunk.
async fn upload(client: &Client, dir: InodeId, name: &[u8]) -> Result<()> {
    let (source, options) = (Whole(Some(vec![1; 1_000])), PublishOptions::default());
    let published = client.publish_at(dir, name, source, &options);
    Box::pin(published).await.map(drop)
}

/// Starts to move `/d/f` to `/f`. Returns when the first shard shows the new name and the second is still prepared.
async fn begin_move(world: &Arc<World>, client: &Client) {
    let mover = connect(world, 1, DEADLINE).await;
    *lock(&world.delayed) = Some(FaultPoint::Commit(SECOND));
    tokio::spawn(async move {
        let mut transaction = mover.transaction();
        transaction.rename(b"/d/f", b"/f");
        assert!(Box::pin(transaction.commit()).await.is_ok());
    });
    loop {
        let page = Box::pin(client.list_page(ROOT, None, 100, false)).await;
        if page.unwrap().entries.iter().any(|entry| entry.name == b"f") {
            return;
        }
    }
}

fn rmdir() -> Op {
    Op::Rmdir {
        parent: ROOT,
        name: "d".into(),
    }
}

#[test]
fn a_directory_is_empty_once_another_shard_shows_that_its_last_entry_has_moved() {
    let result = determinism::run(1, |seed| async move {
        let (world, client, dir) = Box::pin(cluster(seed)).await;
        upload(&client, dir, b"f").await.unwrap();
        Box::pin(begin_move(&world, &client)).await;
        let removed = Box::pin(client.mutate(rmdir())).await;
        removed.map(drop).map_err(|error| error.code)
    });
    assert_eq!(result, Some(Ok(())));
}

#[test]
fn a_directory_has_changed_once_another_shard_shows_that_an_entry_has_moved() {
    let result = determinism::run(1, |seed| async move {
        let (world, client, inode) = Box::pin(cluster(seed)).await;
        upload(&client, inode, b"f").await.unwrap();
        let attr = Box::pin(client.stat_inode(inode)).await.unwrap();
        Box::pin(begin_move(&world, &client)).await;
        let modified_at = attr.modified_at;
        let list = Op::List {
            expectations: vec![Expectation::Inode { inode, modified_at }],
            ops: vec![Op::Unlink {
                parent: ROOT,
                name: "missing".into(),
            }],
        };
        let applied = Box::pin(client.mutate(list)).await;
        applied.map(drop).map_err(|error| error.code)
    });
    assert_eq!(result, Some(Err(Code::Changed)));
}

/// Ends the first shard's sessions, except those that a prepared transaction uses.
async fn expire_sessions(world: &World) {
    let leader = world.group(ShardId::FIRST).leader().unwrap();
    let sessions = session::all(&*leader.view()).unwrap();
    for (session, _) in sessions {
        let lost = true;
        let end = Action::EndSession { session, lost };
        leader.propose(Version::default(), end).await.ok();
    }
}

#[test]
fn an_upload_that_replaces_a_remote_entry_reports_the_loss_of_its_session_at_any_step() {
    let codes = determinism::run(1, |seed| async move {
        let (world, client, dir) = Box::pin(cluster(seed)).await;
        let mut codes = Vec::new();
        for delay in (0..60).map(Duration::from_millis) {
            upload(&client, dir, b"f").await.unwrap();
            let rename = Op::Rename {
                from: dir,
                from_name: "f".into(),
                to: ROOT,
                to_name: "f".into(),
                mode: RenameMode::Replace,
            };
            Box::pin(client.mutate(rename)).await.unwrap();
            // The first upload may find the session expired. After the second, the client has chunk ids of a live one.
            upload(&client, ROOT, b"other").await.ok();
            upload(&client, ROOT, b"other").await.unwrap();
            let expire = async {
                sleep(delay).await;
                expire_sessions(&world).await;
            };
            let (uploaded, ()) = tokio::join!(upload(&client, ROOT, b"f"), expire);
            codes.extend(uploaded.err().map(|error| error.code));
        }
        codes.dedup();
        codes
    });
    assert_eq!(codes, Some(vec![Code::SessionLost]));
}
