//! Random changes to the files of one directory, and reads of everyone's.

use super::LOG;
use super::files::{CHUNK_FILE, Files, resized};
use crate::world::lock;
use quarry_client::Place;
use quarry_common::Result;
use quarry_common::limits::INLINE_LEN_MAX;
use quarry_common::wire::meta::{Snapshot, SnapshotChange};

pub struct Writer {
    files: Files,
    dir: String,
    /// The files whose contents are certain.
    paths: Vec<String>,
    /// A snapshot, and the prefix of its paths.
    snapshot: Option<(Snapshot, String)>,
}

impl Writer {
    pub fn new(files: Files, dir: String) -> Writer {
        Writer {
            files,
            dir,
            paths: Vec::new(),
            snapshot: None,
        }
    }

    pub async fn run(&mut self) {
        let world = self.files.world.clone();
        while world.has_faults() {
            world.think(3_000..20_000).await;
            for _ in 0..world.number(0..4) {
                let result = if world.chance(60) {
                    Box::pin(self.step()).await
                } else {
                    self.read_any().await
                };
                result.unwrap_or_else(|error| self.files.tolerate(&error));
            }
        }
    }

    async fn read_any(&self) -> Result<()> {
        let paths = lock(&self.files.model).paths("/");
        match self.files.world.pick(&paths) {
            Some(path) => self.files.read(&path).await,
            None => Ok(()),
        }
    }

    /// Makes one random change.
    pub async fn step(&mut self) -> Result<()> {
        let (files, world) = (self.files.clone(), self.files.world.clone());
        if self.paths.len() < 2 || world.chance(10) {
            let path = format!("{}/{}", self.dir, new_name());
            files.publish(&path, files.any_bytes()).await?;
            self.paths.push(path);
            return Ok(());
        }
        // The path returns to the list only if the change succeeds.
        let path = self
            .paths
            .swap_remove(world.number(0..self.paths.len() as u64) as usize);
        let len = files.latest(&path).len() as u64;
        let at = world.number(0..len + 5_000);
        match world.number(0..100) {
            0..15 => files.publish(&path, files.any_bytes()).await?,
            15..35 => {
                files
                    .write(&path, &mut files.open(&path).await?, at, files.any_bytes())
                    .await?
            }
            35..45 => self.append(&path, len).await?,
            45..55 => {
                let (mut file, new) = (
                    files.open(&path).await?,
                    resized(&files.latest(&path), at as usize),
                );
                files
                    .change(&path, Some(new.into()), true, Box::pin(file.set_len(at)))
                    .await?;
            }
            55..65 => self.clone_range(&path, at).await?,
            65..70 => self.grow_chunk(&path, at).await?,
            70..74 => self.stage(&path, at).await?,
            74..82 => self.toggle_snapshot().await?,
            82..92 => self.append_to_log().await?,
            _ => {
                return files
                    .change(
                        &path,
                        None,
                        false,
                        Box::pin(files.client.unlink(path.as_bytes())),
                    )
                    .await;
            }
        }
        self.paths.push(path);
        Ok(())
    }

    async fn append(&self, path: &str, len: u64) -> Result<()> {
        let (mut file, bytes) = (self.files.open(path).await?, self.files.any_bytes());
        let work = async {
            assert_eq!(file.append(bytes.clone()).await?, len, "the end of {path}");
            Ok(())
        };
        self.files.patch(path, len, &bytes, Box::pin(work)).await
    }

    async fn append_to_log(&self) -> Result<()> {
        let (mut file, record) = (self.files.open(LOG).await?, self.files.any_bytes());
        let number = {
            let records = &mut lock(&self.files.model).records;
            records.push((record.clone(), None));
            records.len() - 1
        };
        let offset = Box::pin(file.append(record)).await?;
        lock(&self.files.model).records[number].1 = Some(offset);
        Ok(())
    }

    async fn clone_range(&self, path: &str, at: u64) -> Result<()> {
        let (files, source) = (&self.files, &self.paths[0]);
        let all = files.latest(source);
        if all.is_empty() {
            return Ok(());
        }
        let start = files.world.number(0..all.len() as u64);
        let (from, to) = (
            (files.inode(source).await?, start),
            (files.inode(path).await?, at),
        );
        let bytes = &all[start as usize..];
        let work = async {
            let (cloned, _) = files
                .client
                .clone_range(from, to, bytes.len() as u64)
                .await?;
            assert_eq!(cloned, bytes.len() as u64, "the clone of {source}");
            files.world.count("data-clones");
            Ok(())
        };
        files.patch(path, at, bytes, Box::pin(work)).await
    }

    /// Commits one chunk several times while its pipeline stays open.
    async fn grow_chunk(&self, path: &str, mut at: u64) -> Result<()> {
        let mut file = self.files.open(path).await?;
        for _ in 0..3 {
            let bytes = self.files.bytes(CHUNK_FILE.start..70_000);
            self.files.write(path, &mut file, at, bytes.clone()).await?;
            at += bytes.len() as u64;
        }
        self.files.world.think(0..1_500).await;
        Box::pin(file.close()).await
    }

    /// Syncs so often that the last writes are staged.
    async fn stage(&self, path: &str, at: u64) -> Result<()> {
        let (files, mut file) = (&self.files, self.files.open(path).await?);
        for number in 0..19 {
            files
                .write(
                    path,
                    &mut file,
                    at + number % 4 * 400,
                    files.bytes(300..600),
                )
                .await?;
        }
        let ranges = Box::pin(files.client.locate(path.as_bytes())).await?;
        if ranges
            .iter()
            .any(|range| matches!(range.at, Place::Inline) && range.len > INLINE_LEN_MAX as u64)
        {
            files.world.count("data-staged-writes");
        }
        Ok(())
    }

    async fn toggle_snapshot(&mut self) -> Result<()> {
        let Files {
            client,
            model,
            world,
            ..
        } = &self.files;
        if let Some((snapshot, prefix)) = self.snapshot.take() {
            let paths = lock(model).paths(&prefix);
            paths
                .iter()
                .for_each(|path| lock(model).begin(path, None, false));
            Box::pin(client.change_snapshot(&snapshot, SnapshotChange::Delete)).await?;
            paths.iter().for_each(|path| lock(model).acknowledge(path));
            return Ok(());
        }
        let name = new_name();
        let snapshot = Box::pin(client.take_snapshot(self.dir.as_bytes(), name.as_bytes())).await?;
        world.count("data-snapshots");
        let (prefix, mut model) = (format!("{}/.snapshot/{name}", self.dir), lock(model));
        for path in &self.paths {
            let (past, contents) = (path.replacen(&self.dir, &prefix, 1), model.latest(path));
            model.begin(&past, Some(contents), false);
            model.acknowledge(&past);
        }
        self.snapshot = Some((snapshot, prefix));
        Ok(())
    }
}

pub fn new_name() -> String {
    format!("{:016x}", rand::random::<u64>())
}
