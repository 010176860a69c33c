//! A store in a directory of a Quarry cluster. To survive the loss of the source cluster, it must be in a different
//! one.

use super::{Object, Pending, Store};
use bytes::Bytes;
use quarry_client::{
    Client, Piece, PublishOptions, Reader, SequentialReader, Source, escaped, is_upload_retryable,
};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// Number of retries for an upload that lost its session.
const REPEATS: u32 = 3;

/// A directory of a cluster.
pub struct Cluster {
    client: Client,
    path: Vec<u8>,
}

/// An upload source backed by buffers in memory.
struct Pieces(VecDeque<Bytes>);

impl Source for Pieces {
    async fn next(&mut self) -> Result<Option<Piece>> {
        Ok(self.0.pop_front().map(Piece::Data))
    }
}

impl Cluster {
    /// Opens the store at `path`, which need not exist yet.
    pub fn new(client: Client, path: &[u8]) -> Cluster {
        let path = path.to_vec();
        Cluster { client, path }
    }

    fn path(&self, name: &str) -> Vec<u8> {
        [&self.path[..], b"/", name.as_bytes()].concat()
    }

    async fn publish(&self, name: &str, pieces: Vec<Bytes>, replace: bool) -> Result<()> {
        let path = self.path(name);
        let folder = path.iter().rposition(|byte| *byte == b'/').unwrap_or(0);
        let (folder, file) = (&path[..folder.max(1)], &path[folder + 1..]);
        let options = PublishOptions {
            mode: 0o600.into(),
            replace,
            ..PublishOptions::default()
        };
        let parent = self.folder(folder).await?;
        let mut repeats = 0;
        loop {
            let pieces = Pieces(pieces.iter().cloned().collect());
            let published = self.client.publish_at(parent, file, pieces, &options);
            match published.await {
                Err(error) if is_upload_retryable(&error) && repeats < REPEATS => repeats += 1,
                published => {
                    return published
                        .map(drop)
                        .map_err(|error| error.context(escaped(&path)));
                }
            }
        }
    }

    async fn folder(&self, path: &[u8]) -> Result<InodeId> {
        match self.client.stat(path).await {
            // Backups have what others may not read.
            Err(error) if error.code == Code::NotFound => {
                Ok(self.client.mkdir_all(path, 0o700).await?.inode)
            }
            found => Ok(found?.inode),
        }
    }

    async fn read(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        let path = self.path(name);
        let attr = self.client.stat(&path).await?;
        let range = range.unwrap_or(0..attr.size);
        let range = range.start.min(attr.size)..range.end.min(attr.size);
        let reader = Reader::new(self.client.clone(), attr.inode, escaped(&path))?;
        let mut sequence = SequentialReader::new(Arc::new(reader), range.clone());
        let mut bytes = Vec::with_capacity((range.end - range.start) as usize);
        while let Some(piece) = sequence.next().await? {
            match piece {
                Piece::Data(piece) => bytes.extend_from_slice(&piece),
                Piece::Zeros(len) => bytes.resize(bytes.len() + len as usize, 0),
            }
        }
        Ok(bytes.into())
    }

    async fn entries(&self, folder: &str) -> Result<Vec<Object>> {
        let mut listing = match self.client.open_dir(&self.path(folder), true).await {
            Err(error) if error.code == Code::NotFound => return Ok(Vec::new()),
            listing => listing?,
        };
        let mut objects = Vec::new();
        while let Some(entry) = listing.next().await? {
            // Other names are nobody's of ours.
            if let (Some(attr), Ok(name)) = (entry.attr, String::from_utf8(entry.name)) {
                objects.push(Object {
                    name,
                    len: attr.size,
                    modified: attr.mtime,
                });
            }
        }
        Ok(objects)
    }

    async fn unlink(&self, name: &str) -> Result<()> {
        match self.client.unlink(&self.path(name)).await {
            Err(error) if matches!(error.code, Code::NotFound | Code::Stale) => Ok(()),
            unlinked => unlinked,
        }
    }
}

/// Adds advice for backup users to a "cluster full" error.
fn with_advice(error: Error) -> Error {
    match error.code {
        Code::ClusterFull => {
            let text = format!(
                "{}: free up space in that cluster, or run 'quarry backup prune --now'",
                error.text
            );
            Error::new(error.code, text)
        }
        _ => error,
    }
}

impl Store for Cluster {
    fn put<'a>(&'a self, name: &'a str, pieces: Vec<Bytes>) -> Pending<'a, ()> {
        Box::pin(async move { self.publish(name, pieces, true).await.map_err(with_advice) })
    }

    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> Pending<'a, ()> {
        let pieces = if bytes.is_empty() {
            Vec::new()
        } else {
            vec![bytes]
        };
        Box::pin(async move { self.publish(name, pieces, false).await.map_err(with_advice) })
    }

    fn get<'a>(&'a self, name: &'a str, range: Option<Range<u64>>) -> Pending<'a, Bytes> {
        Box::pin(self.read(name, range))
    }

    fn list<'a>(&'a self, folder: &'a str) -> Pending<'a, Vec<Object>> {
        Box::pin(self.entries(folder))
    }

    fn remove<'a>(&'a self, name: &'a str) -> Pending<'a, ()> {
        Box::pin(self.unlink(name))
    }
}
