//! A healthy cluster stays clean, whatever happens to it during a check.

use super::{contents, start};
use anyhow::{Result, ensure};
use quarry_client::transport::quic::Quic;
use quarry_client::transport::{
    InvalidationStream, Peer, Pending, ReadStream, Transport, WriteStream,
};
use quarry_client::{Client, ClientFile, FsckEvent, FsckOptions, Options, PublishOptions};
use quarry_common::wire::data::inspect::{Inspected, Verdict};
use quarry_common::wire::data::ticket::FileTicket;
use quarry_common::wire::data::{DataReply, DataRequest, ReadChunk, WriteChunk};
use quarry_common::wire::meta::{MetaAnswer, MetaRequest, RenameMode, SnapshotChange};
use quarry_tests::processes::Processes;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The minimum number of rounds of changes under load.
const ROUNDS: u64 = 12;

/// A transport that holds back requests to dataservers, so that the cluster can change after a check has listed its
/// chunks.
struct Gate {
    quic: Quic,
    is_open: watch::Sender<bool>,
    held: AtomicUsize,
    /// The `Missing` verdicts that have passed.
    missing: AtomicUsize,
}

impl Transport for Gate {
    fn data(&self, to: &Peer, request: &DataRequest, timeout: Duration) -> Pending<'_, DataReply> {
        let (to, request) = (to.clone(), request.clone());
        Box::pin(async move {
            self.held.fetch_add(1, SeqCst);
            let mut is_open = self.is_open.subscribe();
            let opened = is_open.wait_for(|is_open| *is_open).await.is_ok();
            assert!(opened, "the gate owns the sender");
            let reply = self.quic.data(&to, &request, timeout).await?;
            if let DataReply::Inspected(Inspected::Checked(verdicts)) = &reply {
                let missing = verdicts.iter().filter(|one| **one == Verdict::Missing);
                self.missing.fetch_add(missing.count(), SeqCst);
            }
            Ok(reply)
        })
    }

    fn meta(&self, to: &Peer, request: &MetaRequest, timeout: Duration) -> Pending<'_, MetaAnswer> {
        self.quic.meta(to, request, timeout)
    }

    fn watch(&self, to: &Peer) -> Pending<'_, InvalidationStream> {
        self.quic.watch(to)
    }

    fn write(&self, to: &Peer, header: WriteChunk) -> Pending<'_, WriteStream> {
        self.quic.write(to, header)
    }

    fn read(&self, to: &Peer, header: ReadChunk) -> Pending<'_, ReadStream> {
        self.quic.read(to, header)
    }

    fn redeem<'a>(&'a self, ticket: &'a FileTicket) -> Pending<'a, File> {
        self.quic.redeem(ticket)
    }

    fn connected(&self, to: &Peer) -> bool {
        self.quic.connected(to)
    }

    fn moved(&self, to: &Peer) -> u64 {
        self.quic.moved(to)
    }
}

async fn wait_until(what: &str, mut is_met: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    let deadline = Instant::now() + Duration::from_secs(150);
    while !is_met().await? {
        ensure!(Instant::now() < deadline, "timed out until {what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

async fn connect(cluster: &Processes<'_>) -> Result<Client> {
    Ok(Client::connect(ClientFile::load(&cluster.client_file())?).await?)
}

async fn put(client: &Client, path: &str, seed: u64) -> Result<()> {
    let bytes = contents(seed, [3_000, 100_000][seed as usize % 2]);
    let publishing = client.publish(path.as_bytes(), &bytes[..], PublishOptions::default());
    Ok(Box::pin(publishing).await.map(drop)?)
}

/// The chunks on each disk, as the disks last reported them.
async fn chunks_by_disk(client: &Client) -> Result<Vec<u64>> {
    let servers = client.status().await?.servers;
    let disks = servers.iter().flat_map(|server| &server.disks);
    Ok(disks.map(|disk| disk.report.chunks).collect())
}

/// Runs a check, which must find nothing, and returns the number of chunks that it checked.
async fn expect_clean(client: &Client, path: Option<&str>) -> Result<u64> {
    let mut options = FsckOptions::default();
    options.deep = true;
    options.path = path.map(|path| path.into());
    let mut found = Vec::new();
    let handle = |event: FsckEvent<'_>| {
        if !matches!(event, FsckEvent::Progress(_)) {
            found.push(format!("{event:?}"));
        }
    };
    let report = Box::pin(client.fsck(&options, handle)).await?;
    ensure!(
        report.is_clean() && found.is_empty(),
        "{report:?} {found:?}"
    );
    Ok(report.chunks)
}

/// Lets `change` happen after a check has listed its chunks and before the disks answer. The change must make replicas
/// disappear, and the check must find nothing.
async fn check_across(
    cluster: &Processes<'_>,
    change: impl Future<Output = Result<()>>,
) -> Result<()> {
    let file = ClientFile::load(&cluster.client_file())?;
    let gate = Arc::new(Gate {
        quic: Quic::new(&file)?,
        is_open: watch::Sender::new(false),
        held: AtomicUsize::new(0),
        missing: AtomicUsize::new(0),
    });
    let client = Client::connect_over(gate.clone(), file, Options::default()).await?;
    let changing = async {
        wait_until("a disk is asked", async || Ok(gate.held.load(SeqCst) > 0)).await?;
        change.await?;
        gate.is_open.send_replace(true);
        anyhow::Ok(())
    };
    tokio::try_join!(Box::pin(expect_clean(&client, None)), Box::pin(changing))?;
    ensure!(gate.missing.load(SeqCst) > 0, "no replica had disappeared");
    Ok(())
}

/// Writes, replaces, links, moves and removes files and snapshots for at least [`ROUNDS`] rounds, and until `is_done`.
async fn churn(client: &Client, is_done: impl Fn() -> bool) -> Result<()> {
    let mut round = 0;
    while round < ROUNDS || !is_done() {
        round += 1;
        let dir = format!("/load/{}", round % 3);
        let (file, other) = (format!("{dir}/file"), format!("{dir}/other"));
        client.mkdir_all(dir.as_bytes(), 0o755).await?;
        put(client, &file, round).await?;
        client.link(file.as_bytes(), other.as_bytes()).await?;
        let snapshot = client.take_snapshot(b"/load", b"now").await?;
        put(client, &file, round + 1).await?;
        let (from, to) = (other.as_bytes(), &b"/load/moved"[..]);
        client.rename(from, to, RenameMode::Replace).await?;
        client.unlink(file.as_bytes()).await?;
        if round % 2 == 0 {
            client.rmdir(dir.as_bytes()).await?;
        }
        client
            .change_snapshot(&snapshot, SnapshotChange::Delete)
            .await?;
    }
    Ok(())
}

/// Checks the cluster over and over for as long as [`churn`] runs, which is until the checks have seen its chunks.
async fn check_under_load(client: &Client, is_done: impl Fn() -> bool) -> Result<()> {
    client.mkdir_all(b"/load", 0o755).await?;
    let (stop, has_seen) = (AtomicBool::new(false), AtomicBool::new(false));
    let deadline = Instant::now() + Duration::from_secs(60);
    let may_end = || is_done() && (has_seen.load(SeqCst) || Instant::now() >= deadline);
    let changing = async {
        Box::pin(churn(client, may_end)).await?;
        stop.store(true, SeqCst);
        anyhow::Ok(())
    };
    let checking = async {
        let (mut run, mut chunks) = (0, 0);
        while !stop.load(SeqCst) {
            chunks += expect_clean(client, (run % 2 == 1).then_some("/load")).await?;
            run += 1;
            has_seen.store(run >= 2 && chunks > 0, SeqCst);
        }
        anyhow::Ok((run, chunks))
    };
    let ((), (runs, chunks)) = tokio::try_join!(Box::pin(changing), Box::pin(checking))?;
    println!("{runs} clean checks of {chunks} chunks in all");
    ensure!(
        runs >= 2 && chunks > 0,
        "the checks saw nothing of the load"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_under_load_stays_clean() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let cluster = start(scratch.path(), 3)?;
    let client = connect(&cluster).await?;
    check_under_load(&client, || true).await
}

mod long {
    use super::*;

    const FILES: u64 = 60;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn chunks_that_are_deleted_or_moved_during_a_check_are_no_problem() -> Result<()> {
        let scratch = tempfile::tempdir()?;
        let cluster = start(scratch.path(), 5)?;
        let client = connect(&cluster).await?;
        client.set_undelete(b"/", Some(0)).await?;
        for seed in 0..2 * FILES {
            put(&client, &format!("/{seed}"), seed).await?;
        }
        client.close().await?;
        let replicas = async || anyhow::Ok(chunks_by_disk(&client).await?.iter().sum::<u64>());
        wait_until("all is reported", async || {
            Ok(replicas().await? == 6 * FILES)
        })
        .await?;

        let delete = async {
            for seed in FILES..2 * FILES {
                client.unlink(format!("/{seed}").as_bytes()).await?;
            }
            wait_until("they are deleted", async || {
                Ok(replicas().await? == 3 * FILES)
            })
            .await
        };
        check_across(&cluster, delete).await?;

        let split_and_move = async {
            cluster.ok(["pg", "split"])?;
            cluster.ok(["disk", "drain", "1", "--wait"])?;
            let is_empty = async || Ok(chunks_by_disk(&client).await?[0] == 0);
            wait_until("the drained disk is empty", is_empty).await
        };
        check_across(&cluster, split_and_move).await?;
        ensure!(expect_clean(&client, None).await? == FILES);

        cluster.ok(["pg", "split"])?;
        let mut drain = cluster.quarry(["disk", "drain", "2", "--wait"]);
        let drain = std::thread::spawn(move || quarry_tests::run::ok(&mut drain));
        check_under_load(&client, || drain.is_finished()).await?;
        drain.join().expect("it returns errors").map(drop)
    }
}
