//! One process of a write-back mount without FUSE. It uses the cache and the client as the request handlers do.

use crate::world::lock;
use bytes::Bytes;
use quarry_client::{Client, Journal, JournalEntry, SharedFile, WritebackCache};
use quarry_common::error::{Code, Result};
use quarry_common::ids::{Gid, InodeId, LockOwner, SessionId, Uid};
use quarry_common::locks::{END, LockKind};
use quarry_common::wire::meta::{Attr, Caller, Op, RenameMode};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The memory that outlives a process of the mount, but not its machine.
#[derive(Default)]
pub struct Memory {
    journal: Mutex<BTreeMap<u64, JournalEntry>>,
    sessions: Mutex<BTreeSet<SessionId>>,
}

impl Journal for Memory {
    fn add(&self, key: u64, entry: JournalEntry) {
        lock(&self.journal).insert(key, entry);
    }

    fn remove(&self, key: u64) {
        lock(&self.journal).remove(&key);
    }
}

pub struct Mount {
    pub client: Client,
    pub cache: WritebackCache,
    pub memory: Arc<Memory>,
}

impl Mount {
    /// Continues from the memory of the previous process.
    pub async fn start(client: Client, delay: Duration, old: Arc<Memory>) -> Result<Mount> {
        let memory = Arc::<Memory>::default();
        let observer = memory.clone();
        client.observe_sessions(move |session| {
            lock(&observer.sessions).insert(session);
        });
        let cache = WritebackCache::new(client.clone(), delay).await?;
        cache.keep_journal(memory.clone());
        let entries = Vec::from_iter(lock(&old.journal).clone());
        cache.replay(old.clone(), entries).await;
        let sessions = lock(&old.sessions).clone();
        for session in sessions {
            for (inode, held) in client.inherit_session(session).await?.unwrap_or_default() {
                let file = client.reopen_shared(inode, Vec::new())?;
                file.close_locks(held.kind, held.owner).await?;
            }
        }
        Ok(Mount {
            client,
            cache,
            memory,
        })
    }
}

/// The calls of one user.
pub struct Calls {
    pub mount: Arc<Mount>,
    user: Client,
}

impl Calls {
    pub fn new(mount: Arc<Mount>, uid: u32) -> Calls {
        let user = mount.client.act_as(Caller {
            uid: Uid(uid),
            gids: vec![Gid(uid)],
            superuser: false,
            opened: Vec::new(),
        });
        Calls { mount, user }
    }

    pub async fn mkdir(&self, parent: InodeId, name: &str) -> Result<InodeId> {
        let place = (parent, name.as_bytes());
        let made = self.mount.cache.mkdir(&self.user, place, 0o777.into());
        Ok(made.await?.inode)
    }

    pub async fn create(&self, parent: InodeId, name: &str) -> Result<Arc<SharedFile>> {
        let (client, name, mode) = (&self.mount.client, name.as_bytes(), 0o666.into());
        let cache = &self.mount.cache;
        match cache.create(&self.user, (parent, name), mode).await? {
            Some(attr) => client.shared_file(&attr),
            None => Ok(client
                .make_shared_as(&self.user, parent, Some(name), mode)
                .await?
                .0),
        }
    }

    pub async fn open(&self, inode: InodeId) -> Result<Arc<SharedFile>> {
        self.mount.cache.hand_over(inode, false).await?;
        Ok(self.mount.client.open_shared(inode).await?.0)
    }

    /// Writes the data in two parts, between which `pause` runs, and closes the file.
    pub async fn fill(
        &self,
        file: Arc<SharedFile>,
        data: &[u8],
        pause: impl Future<Output = ()>,
    ) -> Result<()> {
        let (first, second) = data.split_at(data.len() / 2);
        let writing = async {
            self.write(&file, 0, first).await?;
            pause.await;
            self.write(&file, first.len() as u64, second).await
        };
        let written = writing.await;
        let closed = file.sync().await;
        self.mount.cache.release(file.inode());
        written.and(closed)
    }

    async fn write(&self, file: &Arc<SharedFile>, offset: u64, data: &[u8]) -> Result<()> {
        file.check()?;
        let (cache, author) = (&self.mount.cache, self.user.author());
        if !(cache.write_by(author, file.inode(), Some(offset), data)).await? {
            file.write_at(offset, Bytes::copy_from_slice(data)).await?;
        }
        Ok(())
    }

    pub async fn read(&self, file: &Arc<SharedFile>) -> Result<Vec<u8>> {
        self.attr(file.inode()).await?;
        self.mount.cache.hand_over(file.inode(), false).await?;
        Ok(file.read_at(0, 1 << 20).await?.concat())
    }

    pub async fn attr(&self, inode: InodeId) -> Result<Attr> {
        match self.mount.cache.attr(&self.user, inode, 0).await? {
            Some(attr) => Ok(attr),
            None => self.mount.client.stat_inode(inode).await,
        }
    }

    pub async fn lookup(&self, parent: InodeId, name: &str) -> Result<Option<InodeId>> {
        let found = match self.mount.cache.lookup(parent, name.as_bytes()).await {
            Ok(None) => (self.mount.client.lookup(parent, name.as_bytes()).await)
                .map(|attr| Some(attr.inode)),
            found => found,
        };
        match found {
            Err(error) if matches!(error.code, Code::NotFound | Code::Stale) => Ok(None),
            found => found,
        }
    }

    async fn change(&self, op: Op) -> Result<()> {
        let queued = self.mount.cache.change(&self.user, op.clone());
        if queued.await?.is_none() {
            self.user.mutate(op).await?;
        }
        Ok(())
    }

    pub async fn unlink(&self, parent: InodeId, name: &str) -> Result<()> {
        let name = name.into();
        self.change(Op::Unlink { parent, name }).await
    }

    pub async fn rename(&self, dir: InodeId, from: &str, to: &str) -> Result<()> {
        let op = Op::Rename {
            from: dir,
            from_name: from.into(),
            to: dir,
            to_name: to.into(),
            mode: RenameMode::Replace,
        };
        self.change(op).await
    }

    pub async fn fsync(&self, inode: InodeId) -> Result<()> {
        self.mount.cache.sync(self.user.author(), inode).await
    }

    pub async fn unlock(&self, file: &Arc<SharedFile>, owner: LockOwner) -> Result<()> {
        let committed = self.mount.cache.commit(self.user.author()).await;
        let unlocked = file.close_locks(LockKind::Whole, owner).await;
        committed.and(unlocked).and(file.check())
    }

    /// Returns whether the user had lost changes.
    pub fn acknowledge(&self) -> bool {
        let author = Some(self.user.author());
        !self.mount.cache.acknowledge(author).is_empty()
    }
}

/// The contents that the programs give to a file.
pub fn contents_of(inode: InodeId, len: u64) -> Vec<u8> {
    (0..len).map(|at| ((at + inode.0) % 251) as u8).collect()
}

/// A lock on a whole file.
pub fn exclusive(owner: LockOwner) -> quarry_common::wire::meta::Lock {
    quarry_common::wire::meta::Lock {
        kind: LockKind::Whole,
        owner,
        start: 0,
        end: END,
        mode: quarry_common::locks::LockMode::Exclusive,
        pid: 1,
    }
}
