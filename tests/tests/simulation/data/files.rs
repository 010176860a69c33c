//! A client whose reads and changes are checked against the model.

use super::model::Model;
use crate::world::{World, lock};
use bytes::Bytes;
use quarry_client::{Client, File, OpenOptions, PublishOptions};
use quarry_common::ids::InodeId;
use quarry_common::{Code, Error, Result};
use std::ops::Range;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;

/// The lengths that take each write path.
pub const INLINE: Range<u64> = 16..257;
pub const SEGMENT: Range<u64> = 257..20_000;
pub const CHUNK_FILE: Range<u64> = 65_537..140_000;

pub type Work<'a> = Pin<Box<dyn Future<Output = Result<()>> + Send + 'a>>;

#[derive(Clone)]
pub struct Files {
    pub world: Arc<World>,
    pub client: Client,
    pub model: Arc<Mutex<Model>>,
    /// Notified when this client begins a change.
    pub changing: Arc<Notify>,
}

impl Files {
    /// Returns an empty model, with the client of the test's host.
    pub fn new(world: &Arc<World>) -> Files {
        let client = world.cluster.admin().clone();
        Files {
            world: Arc::clone(world),
            client,
            model: Arc::default(),
            changing: Arc::default(),
        }
    }

    /// Random bytes. They repeat with a prime period, which is cheap and still shows a misplaced block.
    pub fn bytes(&self, len: Range<u64>) -> Bytes {
        let (len, mut period) = (self.world.number(len) as usize, [0_u8; 251]);
        rand::fill(&mut period[..]);
        Bytes::from(period.repeat(len.div_ceil(period.len()))).slice(..len)
    }

    pub fn any_bytes(&self) -> Bytes {
        self.bytes(match self.world.number(0..20) {
            0..4 => INLINE,
            4..14 => SEGMENT,
            14 => 65_535..65_538,
            _ => CHUNK_FILE,
        })
    }

    /// Fails the run unless faults can explain the error.
    pub fn tolerate(&self, error: &Error) {
        tracing::info!("a call has failed: {error:?}");
        let is_wrong = matches!(
            error.code,
            Code::Bug
                | Code::BadReceipt
                | Code::Invalid
                | Code::Malformed
                | Code::Exists
                | Code::NotFound
                | Code::AccessDenied
                | Code::ClusterFull
        );
        assert!(!is_wrong, "no fault explains {error:?}");
        self.world.count("data-failed-calls");
    }

    /// Runs `work`, which gives the file these contents.
    pub async fn change(
        &self,
        path: &str,
        contents: Option<Bytes>,
        is_in_place: bool,
        work: Work<'_>,
    ) -> Result<()> {
        tracing::info!(
            path,
            len = contents.as_ref().map(Bytes::len),
            is_in_place,
            "changing"
        );
        lock(&self.model).begin(path, contents, is_in_place);
        self.changing.notify_waiters();
        work.await?;
        lock(&self.model).acknowledge(path);
        tracing::info!(path, "changed");
        self.world.count("data-changes");
        Ok(())
    }

    pub async fn publish(&self, path: &str, bytes: Bytes) -> Result<()> {
        let options = PublishOptions {
            replace: true,
            ..PublishOptions::default()
        };
        let work = async {
            self.client
                .publish(path.as_bytes(), &bytes[..], options)
                .await
                .map(drop)
        };
        self.change(path, Some(bytes.clone()), false, Box::pin(work))
            .await
    }

    pub async fn open(&self, path: &str) -> Result<File> {
        let options = OpenOptions {
            write: true,
            ..OpenOptions::reading()
        };
        Box::pin(self.client.open(path.as_bytes(), options)).await
    }

    pub async fn inode(&self, path: &str) -> Result<InodeId> {
        Ok(Box::pin(self.client.stat(path.as_bytes())).await?.inode)
    }

    pub fn latest(&self, path: &str) -> Bytes {
        lock(&self.model).latest(path)
    }

    /// Runs `work`, which writes `bytes` at an offset of the file.
    pub async fn patch(&self, path: &str, at: u64, bytes: &[u8], work: Work<'_>) -> Result<()> {
        let (old, at) = (self.latest(path), at as usize);
        let mut new = resized(&old, old.len().max(at + bytes.len()));
        new[at..at + bytes.len()].copy_from_slice(bytes);
        self.change(path, Some(new.into()), true, work).await
    }

    /// Writes and syncs.
    pub async fn write(&self, path: &str, file: &mut File, at: u64, bytes: Bytes) -> Result<()> {
        let work = async {
            file.write_at(at, bytes.clone()).await?;
            file.sync().await
        };
        self.patch(path, at, &bytes, Box::pin(work)).await
    }

    pub async fn contents(&self, path: &str) -> Result<Vec<u8>> {
        let (view, mut bytes) = (
            Box::pin(self.client.for_path(path.as_bytes())).await?,
            Vec::new(),
        );
        Box::pin(view.read_to(path.as_bytes(), &mut bytes, None, None)).await?;
        Ok(bytes)
    }

    /// Reads a file, and fails the run if the model does not allow the result.
    pub async fn read(&self, path: &str) -> Result<()> {
        tracing::info!(path, "reading");
        let floor = lock(&self.model).floor(path);
        let found = match self.contents(path).await {
            Err(error) if error.code == Code::NotFound => None,
            found => Some(found?),
        };
        lock(&self.model)
            .observe(path, floor, found.as_deref())
            .expect("wrong contents");
        self.world.count("data-reads");
        Ok(())
    }

    pub async fn read_all(&self) {
        let paths = lock(&self.model).paths("/");
        for path in paths {
            self.read(&path)
                .await
                .expect("a file is unreadable without faults");
        }
    }
}

pub fn resized(bytes: &[u8], len: usize) -> Vec<u8> {
    let (mut new, kept) = (vec![0; len], len.min(bytes.len()));
    new[..kept].copy_from_slice(&bytes[..kept]);
    new
}
