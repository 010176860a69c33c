//! Scripted races that random seeds reach only about once in 10,000 runs. They run without random faults.

use crate::cluster::Shape;
use crate::namespace::faults::{Trap, enable_fault_points, end_sessions};
use crate::namespace::workload::Whole;
use crate::world::{World, scripted};
use quarry_client::{Client, Options, PublishOptions};
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::wire::meta::{Expectation, Op, OpReply, RenameMode};
use quarry_common::{Code, Result};
use quarry_metaserver::commit::FaultPoint;
use quarry_simulator::{Links, set_links};
use std::time::Duration;
use tokio::time::sleep;

const ROOT: InodeId = InodeId::ROOT;
const SECOND: ShardId = ShardId(1);

fn two_shards() -> Shape {
    Shape {
        metaservers: 1,
        dataservers: 1,
        shards: 2,
        ..Shape::default()
    }
}

/// Returns a new client and the directory `/d` of the second shard.
async fn set_up(world: &World) -> (Client, InodeId) {
    enable_fault_points();
    let connecting = Client::connect_with(world.cluster.client_file("admin"), Options::default());
    let client = Box::pin(connecting).await.unwrap();
    let mkdir = Op::MkdirInShard {
        parent: ROOT,
        name: "d".into(),
        mode: 0o755.into(),
        shard: SECOND,
    };
    let Ok(OpReply::Attr(dir)) = Box::pin(client.mutate(mkdir)).await else {
        panic!("the directory was not created");
    };
    (client, dir.inode)
}

/// Uploads a file that needs a chunk.
async fn upload(client: &Client, dir: InodeId, name: &[u8]) -> Result<()> {
    let (source, options) = (Whole(Some(vec![1; 1_000])), PublishOptions::default());
    let published = client.publish_at(dir, name, source, &options);
    Box::pin(published).await.map(drop)
}

/// Starts to move `/d/f` to `/f`. Returns when the first shard shows the new name and the second is still prepared.
async fn begin_move(world: &World, client: &Client) {
    let mover = world.cluster.admin().clone();
    let trap = Trap::arm(FaultPoint::Commit(SECOND));
    tokio::spawn(async move {
        let mut transaction = mover.transaction();
        transaction.rename(b"/d/f", b"/f");
        assert!(Box::pin(transaction.commit()).await.is_ok());
    });
    loop {
        let page = Box::pin(client.list_page(ROOT, None, 100, false)).await;
        if page.unwrap().entries.iter().any(|entry| entry.name == b"f") {
            break;
        }
    }
    assert!(trap.holds(), "the commit is not held");
    tokio::spawn(async move {
        // This ends before the participant starts a recovery.
        sleep(Duration::from_secs(1)).await;
        drop(trap);
    });
}

fn rmdir() -> Op {
    Op::Rmdir {
        parent: ROOT,
        name: "d".into(),
    }
}

#[test]
fn a_directory_is_empty_once_another_shard_shows_that_its_last_entry_has_moved() {
    scripted(two_shards(), async |world| {
        let (client, dir) = Box::pin(set_up(&world)).await;
        upload(&client, dir, b"f").await.unwrap();
        Box::pin(begin_move(&world, &client)).await;
        Box::pin(client.mutate(rmdir())).await.unwrap();
    });
}

#[test]
fn a_directory_has_changed_once_another_shard_shows_that_an_entry_has_moved() {
    scripted(two_shards(), async |world| {
        let (client, inode) = Box::pin(set_up(&world)).await;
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
        assert_eq!(applied.unwrap_err().code, Code::Changed);
    });
}

#[test]
fn an_upload_that_replaces_a_remote_entry_reports_the_loss_of_its_session_at_any_step() {
    scripted(two_shards(), async |world| {
        // Each step must take longer than the resolution of the timers.
        set_links(Links {
            delay: Duration::from_millis(1),
            ..Links::default()
        });
        let (client, dir) = Box::pin(set_up(&world)).await;
        let mut codes = Vec::new();
        for delay in (0..30).map(Duration::from_millis) {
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
                // A session cannot end while a prepared transaction uses it.
                end_sessions(&world, ShardId::FIRST).await.ok();
            };
            let (uploaded, ()) = tokio::join!(upload(&client, ROOT, b"f"), expire);
            codes.extend(uploaded.err().map(|error| error.code));
        }
        codes.dedup();
        assert_eq!(codes, [Code::SessionLost]);
    });
}
