//! In a long-lived client, locks and pending files must end before their session does.

use anyhow::{Result, ensure};
use quarry_client::{Client, ClientFile, LockOptions, Upload};
use quarry_common::Code;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Destination, Staged, Step};
use quarry_tests::cluster::Sandbox;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::time::{sleep, timeout};

const LONG: Duration = Duration::from_secs(30);

fn waiting(wait: Duration) -> LockOptions {
    LockOptions {
        wait: Some(wait),
        ..LockOptions::default()
    }
}

async fn locks_end_with_their_guards(one: &Client, other: &Client) -> Result<()> {
    let first = one.lock(b"/l", waiting(LONG)).await?;
    let again = one.lock(b"/l", waiting(Duration::ZERO)).await;
    ensure!(
        again.is_err_and(|error| error.code == Code::Locked),
        "one client had it twice"
    );
    let cancelled = timeout(Duration::from_millis(300), one.lock(b"/l", waiting(LONG))).await;
    ensure!(cancelled.is_err(), "the lock was free");
    let fence = first.fence();
    drop(first);
    let second = other.lock(b"/l", waiting(LONG)).await?;
    ensure!(second.fence() > fence);

    // A holder whose session has ended learns of it, and can commit nothing more.
    let write = |contents: &'static str| {
        let mut transaction = other.transaction();
        transaction
            .while_holding(&second)
            .put(b"/guarded", contents);
        transaction.commit()
    };
    write("1").await?;
    other.close().await?;
    ensure!(timeout(LONG, second.lost()).await?.code == Code::SessionLost);
    ensure!(
        write("2")
            .await
            .is_err_and(|failure| failure.error.code == Code::SessionLost)
    );
    ensure!(one.counter_get(b"/guarded").await? == 1);
    Ok(one.lock(b"/l", waiting(LONG)).await?.release().await?)
}

async fn a_precondition_holds_until_the_commit(one: &Client, other: &Client) -> Result<()> {
    let before = one.create(b"/before", 0o644, true).await?.inode;
    let (mut writer, reader) = tokio::io::duplex(1 << 16);
    let to = Destination {
        path: b"/upload".to_vec(),
        name_in_directory: None,
    };
    let mut transaction = one.transaction();
    transaction.upload(to, Upload::Reader(Box::new(reader), 0o644.into()));
    transaction.absent(b"/rival");
    let committing = tokio::spawn(transaction.commit());
    // The pipe is small, so the upload is under way when this returns.
    writer.write_all(&vec![7; 3 << 20]).await?;
    other.create(b"/rival", 0o644, true).await?;
    drop(writer);
    let failure = committing.await?.expect_err("the rival came first");
    ensure!(
        failure.is_precondition_failed() && failure.index == Some(1),
        "{failure:?}"
    );
    ensure!(one.stat(b"/upload").await.is_err());

    // The pending file was the next inode.
    let pending = one.stat_inode(InodeId(before.0 + 1)).await?;
    ensure!(pending.size == 3 << 20 && pending.links == 0, "{pending:?}");
    let released = async {
        while !is_released(one, pending.inode).await? {
            sleep(Duration::from_millis(20)).await;
        }
        anyhow::Ok(())
    };
    timeout(LONG, released).await?
}

/// Whether the session no longer holds an unnamed inode.
async fn is_released(client: &Client, inode: InodeId) -> Result<bool> {
    let mut transaction = client.transaction();
    transaction.step(Step::Put {
        to: Destination {
            path: b"/probe".to_vec(),
            name_in_directory: None,
        },
        contents: Staged::Unnamed(inode),
        mode: 0o644.into(),
        mtime: None,
    });
    match transaction.dry_run().await {
        Err(failure) if failure.error.code == Code::SessionLost => Ok(true),
        other => other.map(|_| false).map_err(Into::into),
    }
}

#[test]
fn locks_and_pending_files_end_before_their_session() -> Result<()> {
    let sandbox = Sandbox::start(3)?;
    let file = ClientFile::load(&sandbox.dev.client_file())?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let (one, other) = (
            Client::connect(file.clone()).await?,
            Client::connect(file).await?,
        );
        locks_end_with_their_guards(&one, &other).await?;
        a_precondition_holds_until_the_commit(&one, &other).await
    })?;
    sandbox.end()
}
