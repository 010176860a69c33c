//! A store in a directory of a Quarry cluster. To survive the loss of the source cluster, it must be in a different
//! one.

use super::sharing::{PRIVATE, Rights};
use super::{Object, Pending, Store};
use crate::repository::CONFIGURATIONS;
use bytes::Bytes;
use quarry_client::{
    Client, Piece, PublishOptions, Reader, SequentialReader, Source, escaped, is_upload_retryable,
};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{Gid, InodeId, Uid};
use quarry_common::wire::meta::{Attr, RenameMode, SetAttr};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

/// Number of retries for an upload that lost its session.
const REPEATS: u32 = 3;

/// A directory of a cluster.
pub struct Cluster {
    client: Client,
    path: Vec<u8>,
    /// The rights of the configuration, which new objects get.
    model: OnceLock<Rights>,
    /// Whether new objects have those rights by themselves.
    is_own: OnceLock<bool>,
}

fn rights(attr: &Attr) -> Rights {
    Rights {
        uid: attr.uid.0,
        gid: attr.gid.0,
        mode: attr.mode.into(),
    }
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
        Cluster {
            client,
            path: path.to_vec(),
            model: OnceLock::new(),
            is_own: OnceLock::new(),
        }
    }

    fn path(&self, name: &str) -> Vec<u8> {
        [&self.path[..], b"/", name.as_bytes()].concat()
    }

    /// The rights of the configuration. Returns `None` while the repository is being created.
    async fn model(&self) -> Result<Option<Rights>> {
        for name in CONFIGURATIONS {
            if self.model.get().is_some() {
                break;
            }
            match self.client.stat(&self.path(name)).await {
                Err(error) if error.code == Code::NotFound => {}
                found => {
                    let _ = self.model.set(rights(&found?));
                }
            }
        }
        Ok(self.model.get().copied())
    }

    async fn publish(&self, name: &str, pieces: Vec<Bytes>, replace: bool) -> Result<()> {
        let path = self.path(name);
        let folder = path.iter().rposition(|byte| *byte == b'/').unwrap_or(0);
        let (folder, file) = (&path[..folder.max(1)], &path[folder + 1..]);
        let model = self.model().await?;
        let parent = self.folder(folder, model).await?;
        let place = (parent.inode, file);
        let published = match model {
            Some(model) if self.is_own.get() != Some(&true) => {
                self.publish_for(model, place, &pieces, replace).await
            }
            _ => {
                let mode = model.map_or(rights(&parent).first_mode(), Rights::object_mode);
                self.upload(place, &pieces, mode, replace).await.map(drop)
            }
        };
        published.map_err(|error| error.context(escaped(&path)))
    }

    /// Publishes under a temporary name first, so that the object never exists with rights that lock its owner out.
    async fn publish_for(
        &self,
        model: Rights,
        place: (InodeId, &[u8]),
        pieces: &[Bytes],
        replace: bool,
    ) -> Result<()> {
        let root = self.client.stat(&self.path).await?.inode;
        let name = format!("unfinished-{:016x}", rand::random::<u64>());
        let temporary = (root, name.as_bytes());
        let made = self.upload(temporary, pieces, PRIVATE, true).await?;
        let mode = if replace { RenameMode::Replace } else { RenameMode::NoReplace };
        let named = match self.hand_over(&made, model, model.object_mode()).await {
            Ok(()) => self.client.rename_in(temporary, place, mode).await,
            Err(error) => Err(error),
        };
        if named.is_err() {
            // The first error is the one to report.
            let _ = self.client.unlink_in(root, name.as_bytes()).await;
        }
        let is_own = (made.uid.0, made.gid.0) == (model.uid, model.gid);
        let _ = self.is_own.set(is_own);
        named
    }

    async fn upload(
        &self,
        (parent, name): (InodeId, &[u8]),
        pieces: &[Bytes],
        mode: u32,
        replace: bool,
    ) -> Result<Attr> {
        let options = PublishOptions {
            mode: (mode as u16).into(),
            replace,
            ..PublishOptions::default()
        };
        let mut repeats = 0;
        loop {
            let pieces = Pieces(pieces.iter().cloned().collect());
            match self.client.publish_at(parent, name, pieces, &options).await {
                Err(error) if is_upload_retryable(&error) && repeats < REPEATS => repeats += 1,
                published => return published,
            }
        }
    }

    /// Gives a new inode `mode` and, as far as the caller may, the owner and group of `model`.
    async fn hand_over(&self, made: &Attr, model: Rights, mode: u32) -> Result<()> {
        let wanted = Rights { mode, ..model };
        if rights(made) == wanted {
            return Ok(());
        }
        let uid = Some(Uid(model.uid));
        let gid = Some(Gid(model.gid));
        for (uid, gid) in [(uid, gid), (None, gid), (None, None)] {
            let set = SetAttr {
                uid,
                gid,
                mode: Some(mode as u16),
                ..SetAttr::default()
            };
            match self.client.set_attr_inode(made.inode, set).await {
                Err(error) if error.code == Code::NotPermitted => {}
                Err(error) => return Err(error),
                Ok(now) if now.has_acl || model.can_read(rights(&now)) => return Ok(()),
                Ok(_) => break,
            }
        }
        let text = format!(
            "the repository belongs to user {0}, who could not read what this user writes: run the command as user \
             {0} or as an admin, or share the repository with a common group",
            model.uid
        );
        Err(Error::new(Code::AccessDenied, text))
    }

    async fn folder(&self, path: &[u8], model: Option<Rights>) -> Result<Attr> {
        match self.client.stat(path).await {
            Err(error) if error.code == Code::NotFound => {}
            found => return found,
        }
        // Backups contain files that others may not read.
        let made = self.client.mkdir_all(path, 0o700).await?;
        if let Some(model) = model {
            let mode = (u32::from(made.mode) & 0o2000) | model.folder_mode();
            self.hand_over(&made, model, mode).await?;
        }
        Ok(made)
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
            // Anything else is not an object.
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
        let pieces = if bytes.is_empty() { Vec::new() } else { vec![bytes] };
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
