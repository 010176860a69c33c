//! Opening files by inode so that a user's handles of an inode share one [`SharedFile`], as a mount or a gateway needs.

use crate::client::Client;
use crate::context::attr_of;
use crate::file::{Reader, SharedFile};
use crate::meta::unexpected;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, Version};
use quarry_common::token::OpenFileToken;
use quarry_common::wire::meta::lock::{Contention, ContentionPoll};
use quarry_common::wire::meta::{Attr, FileKind, MetaBody, MetaReply, NewMode, Op, OpReply, View};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

impl Client {
    /// Opens an inode, and returns its [`SharedFile`] and attributes. All callers on this connection that act as the
    /// same user get the same `SharedFile` for an inode, until that file loses uncommitted data.
    ///
    /// The caller sees everything that was committed before the call, and the writes through other users' shared files
    /// on this connection. With [`Client::act_as`], that user must be allowed to read or write the file, and every
    /// operation on the returned file is checked as that user.
    ///
    /// # Errors
    /// `Stale`, `IsDirectory`, `AccessDenied`; `Invalid` if the inode is not a regular file; `TooManyOpenFiles` if the
    /// client has too many open files.
    pub async fn open_shared(&self, inode: InodeId) -> Result<(Arc<SharedFile>, Attr)> {
        if self.context.act_as.is_none() {
            // Cached attributes are current, and save a request.
            let attr = self.context.stat_inode(inode).await?;
            return Ok((self.shared_file(&attr)?, attr));
        }
        match self.open_shared_to(inode, OpenFileToken::READ).await {
            Err(error) if error.code == Code::AccessDenied && self.context.view() == View::Live => {
                self.open_shared_to(inode, OpenFileToken::WRITE).await
            }
            opened => opened,
        }
    }

    /// Like [`Client::open_shared`], but first checks that the user has the access in `want` (access(2) bits). As in
    /// POSIX, the open file keeps that access even if its mode changes later.
    ///
    /// # Errors
    /// Same as [`Client::open_shared`].
    pub async fn open_shared_to(
        &self,
        inode: InodeId,
        want: u8,
    ) -> Result<(Arc<SharedFile>, Attr)> {
        let context = self.context.without_tokens();
        let (attr, token) = context.open_token(inode, want).await?;
        let file = self.shared_file(&attr)?;
        file.handle_granted(want, token);
        Ok((file, attr))
    }

    /// Creates a regular file in `parent`, and opens it for reading and writing regardless of its mode. `name` must not
    /// exist; `None` creates an unnamed file, which lasts until [`Client::release_unnamed`] or the end of the session.
    ///
    /// # Errors
    /// `Exists`, `AccessDenied`; `Stale` if `parent` no longer exists; otherwise the same as [`Client::open_shared`].
    pub async fn make_shared(
        &self,
        parent: InodeId,
        name: Option<&[u8]>,
        mode: NewMode,
    ) -> Result<(Arc<SharedFile>, Attr)> {
        self.make_shared_as(self, parent, name, mode).await
    }

    /// Like [`Client::make_shared`], but creates the file as the user that `creator`, a client of the same connection,
    /// acts as. The file is opened as this client's user. This suits a caller that checks later access itself, as the
    /// kernel does for a mount.
    ///
    /// # Errors
    /// Same as [`Client::make_shared`].
    pub async fn make_shared_as(
        &self,
        creator: &Client,
        parent: InodeId,
        name: Option<&[u8]>,
        mode: NewMode,
    ) -> Result<(Arc<SharedFile>, Attr)> {
        let op = match name {
            Some(name) => Op::Create {
                parent,
                name: name.to_vec(),
                mode,
                exclusive: true,
            },
            None => Op::CreateUnnamed { parent, mode },
        };
        let (attr, token) = match creator.mutate(op).await? {
            OpReply::Made { attr, opening } => (attr, Some(opening)),
            other => (attr_of(other)?, None),
        };
        let file = self.shared_file(&attr);
        if file.is_err() && name.is_none() {
            // If this fails too, the file ends with the session.
            creator.release_unnamed(parent, attr.inode).await.ok();
        }
        let file = file?;
        file.handle_granted(OpenFileToken::READ | OpenFileToken::WRITE, token);
        Ok((file, attr))
    }

    /// Like [`Client::open_shared`], for a file whose attributes the caller has just fetched. It sends no
    /// request, so access is checked by each operation on the file.
    ///
    /// # Errors
    /// Same as [`Client::open_shared`].
    pub fn shared_file(&self, attr: &Attr) -> Result<Arc<SharedFile>> {
        let inode = attr.inode;
        match attr.kind {
            FileKind::File => {}
            FileKind::Directory => {
                let text = format!("inode {inode}: is a directory");
                return Err(Error::new(Code::IsDirectory, text));
            }
            _ => {
                let text = format!("inode {inode}: not a regular file");
                return Err(Error::new(Code::Invalid, text));
            }
        }
        self.shared_file_at(inode, attr.data_version)
    }

    pub(crate) fn shared_file_at(
        &self,
        inode: InodeId,
        version: Version,
    ) -> Result<Arc<SharedFile>> {
        self.files.get_or_open(&self.context, inode, version, || {
            Reader::open(
                self.context.without_tokens(),
                self.prefetcher.clone(),
                inode,
                format!("inode {inode}"),
            )
        })
    }

    /// Returns how often an open file has lost uncommitted writes. When the count grows, data that the caller read and
    /// cached earlier may no longer exist.
    pub fn losses(&self) -> u64 {
        self.files.losses()
    }

    /// Returns the shared file of an inode if it is open on this connection, as the same user.
    pub fn shared_if_open(&self, inode: InodeId) -> Option<Arc<SharedFile>> {
        self.files.get(&self.context, inode)
    }

    /// Reports handled contentions, after the unlocks that [`SharedFile::close_locks`] has begun on their files. Returns
    /// the next ones.
    ///
    /// # Errors
    /// `SessionLost`, or `NotSupported` from a leader before 0.5.0.
    #[doc(hidden)]
    pub async fn poll_contention(&self, poll: ContentionPoll) -> Result<Vec<Contention>> {
        let shared = &self.context.shared;
        for contention in &poll.handled {
            if let Some(locked) = shared.locks.find(contention.inode) {
                locked.none_closes().await;
            }
        }
        let shard = shared.shards.get(poll.session.shard());
        if shard.sessions.current() != Some(poll.session) {
            return Err(Error::new(Code::SessionLost, "the session has ended"));
        }
        match shard
            .meta
            .call(
                None,
                MetaBody::AwaitContention(poll),
                self.context.meta_deadline(),
            )
            .await?
        {
            MetaReply::Contended(next) => Ok(next),
            _ => Err(unexpected("contended locks")),
        }
    }

    /// Saves round trips to a distant cluster: small files are staged, and [`Client::just_changed`] is enabled.
    #[doc(hidden)]
    pub fn assume_distant(&self) {
        self.context
            .shared
            .data
            .staging
            .is_distant
            .store(true, Ordering::Relaxed);
    }

    /// Syncs all shared files concurrently, waiting at most `timeout` for each. Returns the files whose writes were not
    /// committed, with the cause.
    pub async fn sync_shared(&self, timeout: Duration) -> Vec<(InodeId, Error)> {
        self.files.sync_all(timeout).await
    }

    /// Checks that the caller has the access in `want` (access(2) bits) to an inode, and returns its attributes.
    ///
    /// # Errors
    /// `AccessDenied`, `Stale`.
    pub async fn check_access(&self, inode: InodeId, want: u8) -> Result<Attr> {
        Ok(self.context.open_token(inode, want).await?.0)
    }

    /// Checks access like [`Client::check_access`], and returns a client that keeps that access to the inode even if
    /// its mode changes. The returned client acts as the same user.
    ///
    /// # Errors
    /// `AccessDenied`, `Stale`.
    pub async fn with_open_file(&self, inode: InodeId, want: u8) -> Result<(Client, Attr)> {
        let (attr, opening) = self.context.open_token(inode, want).await?;
        let client = self.with_context(self.context.without_tokens());
        client.context.tokens.add_all(opening);
        Ok((client, attr))
    }
}
