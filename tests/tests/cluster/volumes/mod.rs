//! Block volumes through the library and `quarry volume`. The NBD protocol has tests of its own.

mod commands;
mod long;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use quarry_client::{Client, ClientFile, Place, Volume, VolumeAccess, VolumeExtent};
use quarry_common::Code;
use quarry_tests::cluster::Dev;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use std::collections::BTreeSet;

const PAGE: usize = 4 << 10;
const MIB: usize = 1 << 20;

/// A volume that is open for writing, and the bytes that it should have.
struct Model {
    volume: Volume,
    bytes: Vec<u8>,
    random: SmallRng,
}

impl Model {
    async fn create(client: &Client, path: &str, size: usize) -> Result<Model> {
        let path = path.as_bytes();
        let mode = 0o600.into();
        client.create_volume(path, size as u64, mode).await?;
        Ok(Model {
            volume: client.open_volume(path, VolumeAccess::Write).await?,
            bytes: vec![0; size],
            random: SmallRng::seed_from_u64(size as u64),
        })
    }

    async fn write(&mut self, at: usize, len: usize) -> Result<()> {
        let part = &mut self.bytes[at..at + len];
        self.random.fill_bytes(part);
        let bytes = Bytes::copy_from_slice(part);
        Ok(self.volume.write(at as u64, bytes).await?)
    }

    async fn write_random_pages(&mut self, count: usize) -> Result<()> {
        for _ in 0..count {
            let page = self.random.random_range(0..self.bytes.len() / PAGE);
            self.write(page * PAGE, PAGE).await?;
        }
        Ok(())
    }

    async fn zero(&mut self, at: usize, len: usize) -> Result<()> {
        self.bytes[at..at + len].fill(0);
        Ok(self.volume.zero(at as u64, len as u64).await?)
    }

    async fn check(&self, at: usize, len: usize) -> Result<()> {
        let found = self.volume.read(at as u64, len).await?.concat();
        ensure!(
            found == self.bytes[at..at + len],
            "wrong data in {len} bytes at {at}"
        );
        Ok(())
    }
}

/// Returns the committed contents of a file.
async fn contents(client: &Client, path: &str) -> Result<Vec<u8>> {
    let mut found = Vec::new();
    let path = path.as_bytes();
    client.read_to(path, &mut found, None, None).await?;
    Ok(found)
}

/// Returns the chunks of a file, and its number of extents.
async fn chunks(client: &Client, path: &str) -> Result<(BTreeSet<u64>, usize)> {
    let extents = client.locate(path.as_bytes()).await?;
    let chunks = extents.iter().filter_map(|extent| match &extent.at {
        Place::Chunk { chunk, .. } => Some(chunk.0),
        _ => None,
    });
    let chunks: Vec<u64> = chunks.collect();
    Ok((chunks.iter().copied().collect(), chunks.len()))
}

fn code_of<T>(result: quarry_common::Result<T>) -> Option<Code> {
    result.err().map(|error| error.code)
}

async fn reads_see_every_change(client: &Client) -> Result<()> {
    let mut model = Model::create(client, "/model", 4 * MIB + 512).await?;
    model.write(0, 3 * MIB).await?;
    model.volume.flush().await?;
    // Sequential reads start read-ahead, and the changes land just ahead of them.
    let step = 128 << 10;
    for (number, at) in (0..4 * MIB).step_by(step).enumerate() {
        model.check(at, step).await?;
        match number {
            10 => model.write(at + step + 77, 5_000).await?,
            20 => model.zero(at + step + 1, 70_000).await?,
            _ => {}
        }
    }
    for round in 0..60 {
        let len = model.random.random_range(1..50_000);
        let at = model.random.random_range(0..=model.bytes.len() - len);
        match round % 10 {
            0 => model.zero(at, len).await?,
            5 => model.volume.flush().await?,
            _ => model.write(at, len).await?,
        }
        model.check(at.saturating_sub(1_000), len).await?;
    }
    let size = model.volume.size();
    ensure!(code_of(model.volume.read(size - 1, 2).await) == Some(Code::Invalid));
    let byte = Bytes::from_static(b"x");
    ensure!(code_of(model.volume.write(size, byte).await) == Some(Code::Invalid));
    model.volume.flush().await?;
    ensure!(contents(client, "/model").await? == model.bytes);
    Ok(model.volume.close().await?)
}

async fn extents_include_unflushed_writes(client: &Client) -> Result<()> {
    let mut model = Model::create(client, "/thin", MIB).await?;
    model.write(PAGE, 3 * PAGE).await?;
    model.zero(2 * PAGE, PAGE).await?;
    model.write(4 * PAGE, PAGE).await?;
    let expected = [(1, false), (1, true), (1, false), (2, true), (251, false)];
    let expected = expected.map(|(pages, is_data): (u64, bool)| VolumeExtent {
        len: pages * PAGE as u64,
        is_data,
    });
    let found = model.volume.extents(0, MIB as u64, 10).await?;
    ensure!(found == expected, "{found:?}");
    Ok(model.volume.close().await?)
}

async fn scattered_writes_share_chunks_within_a_window(client: &Client) -> Result<()> {
    let (path, window) = (b"/packed", 64 * MIB as u64);
    let mode = 0o600.into();
    client.create_volume(path, 2 * window, mode).await?;
    let volume = client.open_volume(path, VolumeAccess::Write).await?;
    // The middle write crosses into the second window.
    let offset = |number: u8| window - 100 - 400_000 + u64::from(number) * 20_000;
    for number in 0..41 {
        let page = Bytes::from(vec![number + 1; PAGE]);
        volume.write(offset(number), page).await?;
    }
    volume.close().await?;
    let (chunks, extents) = chunks(client, "/packed").await?;
    ensure!(chunks.len() < extents, "{extents} extents in {chunks:?}");
    let volume = client.open_volume(path, VolumeAccess::Read).await?;
    for number in 0..41 {
        let found = volume.read(offset(number), PAGE).await?.concat();
        ensure!(found == [number + 1; PAGE], "wrong data in write {number}");
    }
    Ok(())
}

async fn a_volume_has_one_writer(client: &Client, other: &Client) -> Result<()> {
    let mut model = Model::create(client, "/one", MIB).await?;
    for client in [client, other] {
        let second = client.open_volume(b"/one", VolumeAccess::Write).await;
        ensure!(code_of(second) == Some(Code::Locked));
    }
    let reader = other.open_volume(b"/one", VolumeAccess::Read).await?;
    ensure!(code_of(reader.zero(0, 1).await) == Some(Code::ReadOnly));
    model.write(0, PAGE).await?;
    model.volume.close().await?;
    let late = model.volume.write(0, Bytes::from_static(b"late")).await;
    ensure!(code_of(late) == Some(Code::Io));
    let next = other.open_volume(b"/one", VolumeAccess::Write).await;
    model.volume = next.context("the lock was not released")?;
    model.check(0, MIB).await?;
    Ok(model.volume.close().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volumes_behave_like_disks() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let mut dev = Dev::start(&scratch.path().join("cluster"), 3)?;
    let client = Client::connect(ClientFile::load(&dev.client_file())?).await?;
    let other = Client::connect(ClientFile::load(&dev.client_file())?).await?;
    Box::pin(reads_see_every_change(&client)).await?;
    Box::pin(extents_include_unflushed_writes(&client)).await?;
    Box::pin(scattered_writes_share_chunks_within_a_window(&client)).await?;
    Box::pin(a_volume_has_one_writer(&client, &other)).await?;
    Box::pin(commands::manage_volumes(&dev, &client)).await?;
    dev.stop()
}
