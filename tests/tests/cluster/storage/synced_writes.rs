//! Files that are synced often: short writes are staged in the metadata, and long ones share a growing chunk.

use anyhow::{Result, ensure};
use bytes::Bytes;
use quarry_client::{Client, ClientFile, LeasedWriter, Place, SharedFile};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{CallKey, LeaseOp, Op, OpReply};
use quarry_tests::processes::Processes;
use rand::Rng;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

const PATHS: [&str; 3] = ["/written", "/appended", "/leased"];
const DATASERVERS: [&str; 3] = ["dataserver-1", "dataserver-2", "dataserver-3"];

fn start(dir: &Path, rate: &'static str) -> Result<Processes<'static>> {
    let mut cluster = Processes::init(&dir.join("cluster"), &Processes::free_addresses(4)?, None)?;
    cluster.set("QUARRY_STAGING_RATE_MIB", rate);
    cluster.start_all(3)?;
    Ok(cluster)
}

/// The same log, written in each of the three ways.
struct Logs {
    client: Client,
    written: Arc<SharedFile>,
    appended: Arc<SharedFile>,
    leased: LeasedWriter,
    data: Vec<u8>,
}

impl Logs {
    async fn create(cluster: &Processes<'_>) -> Result<Logs> {
        let client = Client::connect(ClientFile::load(&cluster.client_file())?).await?;
        let written = client.create(b"/written", 0o644, true).await?.inode;
        let appended = client.create(b"/appended", 0o644, true).await?.inode;
        let holder = ("writer", CallKey(Default::default()));
        let place = (InodeId::ROOT, &b"leased"[..]);
        let (attr, lease) = client
            .create_leased(place, 0o644, false, None, holder)
            .await?;
        // The same call by path, as a gateway of release 0.3.0 sends it, finds the file that it has created.
        let again = client.mutate(Op::Lease(LeaseOp::CreatePath {
            path: b"/leased".to_vec(),
            mode: 0o644.into(),
            replace: false,
            layout: None,
            holder: holder.0.to_owned(),
            call: holder.1,
        }));
        ensure!(matches!(again.await?, OpReply::Leased { lease: same, .. } if *same == lease));
        Ok(Logs {
            written: client.open_shared(written).await?.0,
            appended: client.open_shared(appended).await?.0,
            leased: client.leased_writer(attr.inode, lease.generation, 0),
            data: Vec::new(),
            client,
        })
    }

    async fn extend(&mut self, records: usize, len: usize) -> Result<()> {
        for _ in 0..records {
            let mut record = vec![0; len];
            rand::rng().fill_bytes(&mut record);
            let (offset, record) = (self.data.len() as u64, Bytes::from(record));
            self.written.write_at(offset, record.clone()).await?;
            self.leased.write(record.clone()).await?;
            let mut commit = self.leased.commit();
            let appending = self.appended.append(record.clone());
            let (at, ..) = tokio::try_join!(appending, self.written.sync(), commit.wait())?;
            assert_eq!(at, offset);
            self.data.extend(record);
        }
        Ok(())
    }

    /// Checks the contents, and returns each file's numbers of inline extents and of chunks.
    async fn check(&self) -> Result<Vec<(usize, usize)>> {
        let mut counts = Vec::new();
        for path in PATHS {
            let mut found = Vec::new();
            self.client
                .read_to(path.as_bytes(), &mut found, None, None)
                .await?;
            ensure!(found == self.data, "{path} differs");
            let (mut inline, mut chunks) = (0, BTreeSet::new());
            for extent in self.client.locate(path.as_bytes()).await? {
                match extent.at {
                    Place::Chunk { chunk, .. } => drop(chunks.insert(chunk)),
                    _ => inline += 1,
                }
            }
            counts.push((inline, chunks.len()));
        }
        Ok(counts)
    }

    /// Extends the logs until `is_done` accepts the counts of each. On a busy machine, pauses can delay that.
    async fn extend_until(
        &mut self,
        records: usize,
        len: usize,
        is_done: impl Fn(usize, usize, usize) -> bool,
    ) -> Result<()> {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            self.extend(records, len).await?;
            let (counts, total) = (self.check().await?, self.data.len() / len);
            if counts
                .iter()
                .all(|(inline, chunks)| is_done(total, *inline, *chunks))
            {
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "{counts:?} after {total} records"
            );
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn staged_writes_survive_a_kill_and_move_to_chunks() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let mut cluster = start(scratch.path(), "16")?;
    let mut logs = Logs::create(&cluster).await?;
    logs.extend_until(30, 4_000, |_, inline, _| inline > 0)
        .await?;
    cluster.ok(["snapshot", "create", "/", "early"])?;
    cluster.ok(["cp", "/written", "/copy"])?;
    let early = logs.data.clone();
    logs.extend(100, 4_000).await?;
    cluster.kill("metaserver-1")?;
    cluster.start("metaserver-1")?;
    logs.extend_until(0, 4_000, |_, inline, _| inline == 0)
        .await?;
    for path in ["/copy", "/.snapshot/early/leased"] {
        ensure!(cluster.ok(["cat", path])?.stdout == early, "{path} differs");
    }
    cluster.ok(["fsck", "--deep"]).map(drop)
}

/// After a checkpoint, PostgreSQL writes about three pages of 8 KiB to its log for each sync.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commits_of_three_database_pages_are_staged() -> Result<()> {
    const LEN: usize = 3 * 8_192;
    let scratch = tempfile::tempdir()?;
    let cluster = start(scratch.path(), "16")?;
    let mut logs = Logs::create(&cluster).await?;
    logs.extend_until(30, LEN, |records, inline, chunks| {
        inline > 0 && 2 * chunks < records
    })
    .await?;
    logs.extend_until(0, LEN, |_, inline, _| inline == 0).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_staged_writes_go_to_chunks_exactly_once() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let cluster = start(scratch.path(), "0")?;
    let mut logs = Logs::create(&cluster).await?;
    logs.extend(25, 4_000).await?;
    assert_eq!(logs.check().await?, [(0, 25); 3]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commits_share_a_chunk_that_survives_the_death_of_all_its_members() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let mut cluster = start(scratch.path(), "16")?;
    let mut logs = Logs::create(&cluster).await?;
    logs.extend_until(20, 70_001, |records, _, chunks| 2 * chunks < records)
        .await?;
    logs.extend(2, 70_001).await?;
    cluster.kill_all(&DATASERVERS)?;
    cluster.start_several(&DATASERVERS)?;
    logs.extend(3, 70_001).await?;
    logs.extend(1, 10).await?;
    logs.extend(2, 70_001).await?;
    logs.check().await.map(drop)
}
