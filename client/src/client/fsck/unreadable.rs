//! Finds the data of a tree that cannot be read. Unlike the search by chunk, it tells the versions of a file apart.

use super::examine::{Checker, Examined};
use super::sources::{Scope, chunks_from};
use super::{FileState, FsckOptions};
use crate::client::Client;
use crate::client::namespace::walk::WalkEntry;
use quarry_common::error::Result;
use quarry_common::ids::{ChunkId, InodeId, PoolId};
use quarry_common::wire::meta::{Attr, FileKind};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use tokio::sync::mpsc;

/// The lost and unavailable chunks of a tree in one view.
pub struct Unreadable {
    client: Client,
    chunks: HashMap<(PoolId, ChunkId), FileState>,
}

impl Unreadable {
    /// Asks the disks about all chunks below `dir`. With `deep`, they read their replicas.
    pub async fn find(client: &Client, dir: InodeId, deep: bool) -> Result<Unreadable> {
        let options = FsckOptions {
            deep,
            ..FsckOptions::default()
        };
        let checker = Arc::new(Checker::new(client.live(), &options));
        let top = WalkEntry::top(b"", client.stat_inode(dir).await?);
        let scope = Scope::Tree(Box::new((client.clone(), top)));
        let (send, mut receive) = mpsc::channel::<Examined>(1);
        let collect = async {
            let mut chunks = HashMap::new();
            while let Some(examined) = receive.recv().await {
                for finding in examined.findings {
                    if let Some((state, _)) = finding.effect()
                        && state >= FileState::Unavailable
                    {
                        chunks.insert((finding.pool, finding.chunk.chunk), state);
                    }
                }
            }
            Ok(chunks)
        };
        let (_, chunks) = tokio::try_join!(scope.check(checker, BTreeSet::new(), send), collect)?;
        let client = client.clone();
        Ok(Unreadable { client, chunks })
    }

    /// Whether a file has a chunk that cannot be read.
    pub async fn is_in(client: &Client, file: &Attr) -> Result<bool> {
        let may_have_chunks = file.kind == FileKind::File && file.stored > 0;
        Ok(may_have_chunks
            && !Box::pin(Unreadable::find(client, file.inode, false))
                .await?
                .is_empty())
    }

    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// The worst state of a file's chunks, or `None` if all of them can be read.
    pub async fn state_of(&self, file: &Attr) -> Result<Option<FileState>> {
        let may_be_affected = !self.is_empty() && file.kind == FileKind::File && file.size > 0;
        let mut worst = None;
        let mut next = may_be_affected.then_some(0);
        while let Some(offset) = next {
            let (chunks, end) = chunks_from(&self.client, file.inode, offset).await?;
            let states = chunks.iter().filter_map(|chunk| self.chunks.get(chunk));
            (worst, next) = (worst.max(states.max().copied()), end);
        }
        Ok(worst)
    }
}
