//! A client is paused until its session has expired. Its unsynced writes never overwrite those of another client.

use super::{MINUTE, SECOND, check_contents, put, script, shape};
use crate::world::{eventually, within};
use anyhow::{Result, ensure};
use quarry_client::{Client, Options, SharedFile};
use quarry_common::ids::LockOwner;
use quarry_common::locks::{END, LockKind, LockMode};
use quarry_common::wire::meta::Lock;
use quarry_simulator::now;
use std::sync::Arc;

const LOCK: Lock = Lock {
    kind: LockKind::Whole,
    owner: LockOwner(1),
    start: 0,
    end: END,
    mode: LockMode::Exclusive,
    pid: 1,
};

/// Opens a file as a mount does.
async fn open(client: &Client, path: &str) -> Result<Arc<SharedFile>> {
    let inode = client.stat(path.as_bytes()).await?.inode;
    Ok(client.open_shared(inode).await?.0)
}

/// The open files of the paused client.
struct Files {
    client: Client,
    /// Locked and written. The other client takes the lock and writes.
    taken: Arc<SharedFile>,
    /// Locked, and left alone by the other client.
    kept: Arc<SharedFile>,
    /// Deleted, and so purged with the session.
    gone: Arc<SharedFile>,
    /// Written by both without a lock.
    unlocked: Arc<SharedFile>,
    /// Written only by this client.
    alone: Arc<SharedFile>,
}

impl Files {
    async fn prepare(client: Client) -> Result<Files> {
        for path in ["/taken", "/kept", "/gone", "/unlocked", "/alone"] {
            put(&client, path, b"before").await?;
        }
        let files = Files {
            taken: open(&client, "/taken").await?,
            kept: open(&client, "/kept").await?,
            gone: open(&client, "/gone").await?,
            unlocked: open(&client, "/unlocked").await?,
            alone: open(&client, "/alone").await?,
            client,
        };
        files.client.unlink(b"/gone").await?;
        for file in [&files.taken, &files.kept] {
            ensure!(file.try_lock(LOCK).await?.is_some());
        }
        for file in [&files.taken, &files.unlocked, &files.alone] {
            file.write_at(0, "paused".into()).await?;
        }
        Ok(files)
    }

    async fn resume(self) -> Result<Files> {
        ensure!(self.taken.sync().await.is_err());
        ensure!(self.unlocked.sync().await.is_err());
        self.alone.sync().await?;
        eventually(30 * SECOND, || async {
            ensure!(self.taken.read_at(0, 9).await.is_err());
            ensure!(self.gone.read_at(0, 9).await.is_err());
            Ok(())
        })
        .await;
        let reopened = open(&self.client, "/taken").await?;
        assert_eq!(reopened.read_at(0, 9).await?.concat(), b"others");
        self.kept.write_at(0, "paused".into()).await?;
        self.kept.sync().await?;
        Ok(self)
    }
}

#[test]
fn a_paused_client_loses_its_locks_with_its_lease() {
    script(shape(1, 1), async |world| {
        let other = world.cluster.admin();
        other.set_undelete(b"/", Some(0)).await?;
        let (machine, client) = world.cluster.add_client("paused", Options::default()).await;
        let files = machine.spawn(Files::prepare(client)).await??;
        machine.host.pause(MINUTE + 15 * SECOND);

        let (begun, taken) = (now(), open(other, "/taken").await?);
        let lock = taken.lock(LOCK, std::future::pending());
        ensure!(
            within(MINUTE + 3 * SECOND, "the lease", lock)
                .await?
                .is_some()
        );
        ensure!(now() - begun > MINUTE - SECOND);
        check_contents(other, "/taken", b"before").await?;
        for file in [&taken, &open(other, "/unlocked").await?] {
            file.write_at(0, "others".into()).await?;
            file.sync().await?;
        }

        let _open = machine.spawn(files.resume()).await??;
        ensure!(open(other, "/kept").await?.try_lock(LOCK).await?.is_none());
        for (path, contents) in [
            ("/taken", b"others"),
            ("/unlocked", b"others"),
            ("/alone", b"paused"),
            ("/kept", b"paused"),
        ] {
            check_contents(other, path, contents).await?;
        }
        Ok(())
    });
}
