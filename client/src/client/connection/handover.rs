//! Hands a mount's sessions, locks and open files over to another process.

use crate::client::Client;
use crate::context::SnapshotView;
use crate::file::SharedFile;
use crate::meta::locks::Locker;
use crate::meta::session::handover::SavedSession;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, SessionId, Version};
use quarry_common::locks::LockMode;
use quarry_common::token::OpenFileToken;
use quarry_common::wire::meta::{Lock, View};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// How often a freeze checks whether the lock requests have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The number of inodes in one request.
const STAT_BATCH: usize = 1_000;

/// A part of the state of a frozen client. Later releases read it, so its encoding may only gain variants.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedPart(Part);

#[derive(Debug, Serialize, Deserialize)]
enum Part {
    /// A session, and the certificate that owns it.
    Session(SavedSession, Option<[u8; 32]>),
    Locks {
        inode: InodeId,
        session: SessionId,
        version: Version,
        locks: Vec<Lock>,
    },
}

#[doc(hidden)]
impl Client {
    fn certificate_hash(&self) -> Option<[u8; 32]> {
        let endpoint = self.context.shared.data.transport.endpoint()?;
        Some(endpoint.identity().hash())
    }

    /// Passes each new session to `observer` before its first use. Only the first call has an effect.
    pub fn observe_sessions(&self, observer: impl Fn(SessionId) + Send + Sync + 'static) {
        let slot = &self.context.shared.shards.session_observer;
        slot.get_or_init(|| Box::new(observer));
    }

    /// Stops all mutations until [`Client::thaw`], and returns the state for [`Client::adopt`]. The caller must have
    /// synced all files, and must start no lock request.
    pub async fn freeze(&self) -> Vec<SavedPart> {
        let shared = &self.context.shared;
        shared.access_times.flush(&shared.shards).await;
        while shared.locks.is_any_in_use() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let mut parts = Vec::new();
        for shard in shared.shards.used().collect::<Vec<_>>() {
            let saved = shard.sessions.freeze().await;
            parts.extend(saved.map(|saved| Part::Session(saved, self.certificate_hash())));
        }
        for locked in shared.locks.all() {
            if let Ok(Some(session)) = locked.session() {
                let (inode, (version, locks)) = (locked.inode(), locked.all());
                parts.push(Part::Locks {
                    inode,
                    session,
                    version,
                    locks,
                });
            }
        }
        parts.into_iter().map(SavedPart).collect()
    }

    /// Takes over a part of a frozen client's state. Reopen its files first. The cluster learns nothing of this
    /// before [`Client::claim_sessions`].
    ///
    /// # Errors
    /// `Configuration` if that client has another certificate.
    pub fn adopt(&self, SavedPart(part): SavedPart) -> Result<()> {
        let shared = &self.context.shared;
        match part {
            Part::Session(_, owner) if owner != self.certificate_hash() => {
                let text = "the client file has another certificate than the one that owns the running session";
                return Err(Error::new(Code::Configuration, text));
            }
            Part::Session(saved, _) => shared
                .shards
                .get(saved.session.shard())
                .sessions
                .adopt(saved),
            Part::Locks {
                inode,
                session,
                version,
                locks,
            } => {
                let mut locker = Locker::default();
                if let Some(file) = self.shared_if_open(inode) {
                    locker.tokens = file.context().tokens.clone();
                }
                for lock in locks {
                    let locked = shared.locks.begin(inode, &lock);
                    locked.handle_locked(session, lock, version);
                    locked.set_locker(&lock, locker.clone());
                }
            }
        }
        Ok(())
    }

    /// Allows mutations after [`Client::freeze`] or [`Client::adopt`].
    pub fn thaw(&self) {
        for shard in self.context.shared.shards.used() {
            shard.sessions.thaw();
        }
    }

    /// Closes the invalidation streams and the connections of a frozen client, but not its sessions.
    pub async fn leave(&self) {
        self.suspend_invalidations().await;
        let transport = &self.context.shared.data.transport;
        transport.disconnect(&self.map().topology);
    }

    /// Tells the leaders that this process holds the adopted sessions.
    ///
    /// # Errors
    /// Same as [`Client::read`].
    pub async fn claim_sessions(&self) -> Result<()> {
        for shard in self.context.shared.shards.used().collect::<Vec<_>>() {
            shard.sessions.claim(self.context.meta_deadline()).await?;
        }
        Ok(())
    }

    /// Ends a session of a dead process that had the same certificate, and takes over its locks and unnamed files. Reopen
    /// its files first. Returns the locks, or `None` if they and the unnamed files are lost.
    ///
    /// # Errors
    /// Same as [`Client::read`].
    pub async fn inherit_session(&self, old: SessionId) -> Result<Option<Vec<(InodeId, Lock)>>> {
        let sessions = &self.context.shared.shards.get(old.shard()).sessions;
        let Some((session, locks)) = sessions.inherit(old, self.context.meta_deadline()).await?
        else {
            return Ok(None);
        };
        for some in locks.chunks(STAT_BATCH) {
            let inodes: Vec<_> = some.iter().map(|(inode, _)| *inode).collect();
            for (attr, (inode, lock)) in self.stat_inodes(&inodes).await?.into_iter().zip(some) {
                let version = attr.map_or(Version::default(), |attr| attr.data_version);
                self.adopt(SavedPart(Part::Locks {
                    inode: *inode,
                    session,
                    version,
                    locks: vec![*lock],
                }))?;
            }
        }
        Ok(Some(locks))
    }

    /// Returns the local UDP addresses from which this client reaches the servers.
    pub fn local_addresses(&self) -> Vec<SocketAddr> {
        let endpoint = self.context.shared.data.transport.endpoint();
        endpoint.map_or_else(Vec::new, |endpoint| endpoint.dialling_addresses())
    }

    /// Like [`Client::shared_file`], for a file that another process has opened with these tokens.
    ///
    /// # Errors
    /// `TooManyOpenFiles`.
    pub fn reopen_shared(
        &self,
        inode: InodeId,
        tokens: Vec<OpenFileToken>,
    ) -> Result<Arc<SharedFile>> {
        let file = self.shared_file_at(inode, Version::default())?;
        for token in tokens {
            file.handle_granted(token.may, Some(token));
        }
        Ok(file)
    }

    /// Returns a client that reads `view`.
    pub fn with_view(&self, view: View) -> Client {
        let path = b"/".to_vec();
        self.with_context(self.context.with_view(match view {
            View::Live => None,
            View::Snapshot { dir, at } => Some(SnapshotView { dir, at, path }),
        }))
    }
}

#[doc(hidden)]
impl SharedFile {
    /// Returns the tokens that keep the file accessible.
    pub fn tokens(&self) -> Vec<OpenFileToken> {
        self.context().tokens.all()
    }

    /// The [`Client::incarnation`] in which the file was opened.
    pub fn incarnation(&self) -> u16 {
        self.context().incarnation.unwrap_or_default()
    }

    /// The session in which the client holds locks on the file.
    pub fn lock_session(&self) -> Option<SessionId> {
        self.context()
            .shared
            .locks
            .find(self.inode())?
            .session()
            .ok()?
    }

    /// The locks that the client holds on the file.
    pub fn held_locks(&self) -> Vec<Lock> {
        let locked = self.context().shared.locks.find(self.inode());
        locked.map_or_else(Vec::new, |locked| locked.all().1)
    }

    /// Whether the client holds an exclusive lock on the file.
    pub fn has_exclusive_lock(&self) -> bool {
        let locks = self.held_locks();
        locks.iter().any(|lock| lock.mode == LockMode::Exclusive)
    }

    /// Whether the client holds locks on the file, or has just lost them.
    pub fn has_locks(&self) -> bool {
        let locked = self.context().shared.locks.find(self.inode());
        locked.is_some_and(|locked| !matches!(locked.session(), Ok(None)))
    }
}
