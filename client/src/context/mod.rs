//! The request context: the state that all clones of a client share, plus the identity, view and open-file tokens with
//! which a request is sent. The file layer issues its requests through this type.

pub mod commit;
pub mod group_commit;
mod inodes;
pub mod locks;
mod reads;

pub(crate) use inodes::attr_of;

use self::locks::LockLossHandler;
use crate::config::client_file::ClientFile;
use crate::config::options::Options;
use crate::data::DataLink;
use crate::data::budget::MemoryBudget;
use crate::meta::atime::AccessTimes;
use crate::meta::locks::{Locks, written_by};
use crate::meta::session::Sessions;
use crate::meta::shards::Shards;
use crate::meta::tokens::{Credentials, OpenFileTokens};
use crate::meta::{MetaLink, expect_reply};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, SessionId, ShardId, Version};
use quarry_common::task::BoxFuture;
use quarry_common::token::OpenFileToken;
use quarry_common::wire::meta::{Caller, MetaBody, MetaReply, Op, OpReply, Read, ReadReply, View};
use std::sync::Arc;
use std::time::Instant;

/// The state of one connection to a cluster, shared by all clones of a client and all of its open files.
pub(crate) struct Shared {
    pub file: ClientFile,
    pub options: Options,
    /// The link to the first shard, which also serves the cluster map and administration.
    pub meta: Arc<MetaLink>,
    pub shards: Arc<Shards>,
    pub data: Arc<DataLink>,
    pub budget: Arc<MemoryBudget>,
    pub access_times: AccessTimes,
    pub commit_groups: group_commit::CommitGroups,
    pub locks: Locks,
    pub lock_loss_handler: Arc<dyn LockLossHandler>,
}

impl Shared {
    /// Returns the session state for the shard that owns an inode.
    pub fn sessions_of(&self, inode: InodeId) -> &Arc<Sessions> {
        &self.shards.of(inode).sessions
    }
}

/// The snapshot that a context reads instead of the live file system.
#[derive(Debug)]
pub(crate) struct SnapshotView {
    /// The directory of which the snapshot was taken.
    pub dir: InodeId,
    /// The version at which it was taken.
    pub at: Version,
    /// The path under which callers address `dir`.
    pub path: Vec<u8>,
}

/// Everything needed to send a request. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RequestContext {
    pub shared: Arc<Shared>,
    /// The user that an administrator or a gateway acts as.
    pub act_as: Option<Arc<Caller>>,
    pub snapshot_view: Option<Arc<SnapshotView>>,
    /// The tokens of the open file that this context belongs to.
    pub tokens: OpenFileTokens,
    /// If set, all requests fail once the cluster has a later incarnation.
    pub incarnation: Option<u16>,
}

impl RequestContext {
    /// Creates a context for the connection's own user and the live file system.
    pub fn new(shared: Arc<Shared>) -> RequestContext {
        RequestContext {
            shared,
            act_as: None,
            snapshot_view: None,
            tokens: OpenFileTokens::default(),
            incarnation: None,
        }
    }

    /// Makes all requests fail after the next restore of the metadata. A restore rolls back changes, and a caller that
    /// builds on them would produce a state that never existed.
    pub fn until_restore(mut self) -> RequestContext {
        self.incarnation
            .get_or_insert(self.shared.meta.incarnation());
        self
    }

    /// Fails with `Io` if a restore has ended this context.
    pub fn check_not_restored(&self) -> Result<()> {
        self.shared.meta.check_not_restored(self.incarnation)
    }

    /// Returns a context with the same user and view, and no tokens.
    pub fn without_tokens(&self) -> RequestContext {
        RequestContext {
            tokens: OpenFileTokens::default(),
            ..self.clone()
        }
    }

    /// Returns a context with the same view and no tokens, which acts as `caller`.
    pub fn acting_as(&self, caller: Caller) -> RequestContext {
        RequestContext {
            act_as: Some(Arc::new(caller)),
            ..self.without_tokens()
        }
    }

    /// Returns a context that reads the given snapshot, or the live file system for `None`.
    pub fn with_view(&self, view: Option<SnapshotView>) -> RequestContext {
        RequestContext {
            snapshot_view: view.map(Arc::new),
            ..self.clone()
        }
    }

    /// Returns a context that reads what `other` reads.
    pub fn with_view_of(&self, other: &RequestContext) -> RequestContext {
        RequestContext {
            snapshot_view: other.snapshot_view.clone(),
            ..self.clone()
        }
    }

    /// Returns a context that also presents the tokens of `other`, for requests that involve two open files.
    pub fn with_tokens_of(&self, other: &RequestContext) -> RequestContext {
        RequestContext {
            tokens: self.tokens.with(&other.tokens),
            incarnation: self.incarnation.into_iter().chain(other.incarnation).min(),
            ..self.clone()
        }
    }

    /// Returns the link for chunk transfers, which use the share of this context's user.
    pub fn data(&self) -> Arc<DataLink> {
        match &self.act_as {
            Some(caller) => self.shared.data.of_user(caller.uid),
            None => Arc::clone(&self.shared.data),
        }
    }

    /// Returns the state that reads are served from.
    pub fn view(&self) -> View {
        match self.snapshot_view.as_deref() {
            None => View::Live,
            Some(SnapshotView { dir, at, .. }) => View::Snapshot { dir: *dir, at: *at },
        }
    }

    /// Fails with `ReadOnly` if this context reads a snapshot.
    pub fn check_writable(&self) -> Result<()> {
        match self.snapshot_view {
            None => Ok(()),
            Some(_) => Err(Error::new(Code::ReadOnly, "snapshots are read-only")),
        }
    }

    /// Returns the deadline for a metadata request that starts now.
    pub fn meta_deadline(&self) -> Instant {
        Instant::now() + self.shared.options.meta_deadline
    }

    fn credentials<'a>(&'a self, opened: &'a [OpenFileToken]) -> Credentials<'a> {
        Credentials {
            act_as: self.act_as.as_deref(),
            opened,
            incarnation: self.incarnation,
        }
    }

    /// Sends a read request to the leader of one shard. The reply may stop at a border.
    pub async fn read_in(&self, shard: ShardId, read: Read) -> Result<ReadReply> {
        let meta = &self.shared.shards.enter(shard).await.meta;
        let body = MetaBody::Read(read);
        let opened = self.tokens.all();
        let caller = self.credentials(&opened);
        let reply = meta.call(caller, body, self.meta_deadline()).await?;
        expect_reply!(reply, MetaReply::Read(reply) => reply, "the result of a read request")
    }

    /// Applies a mutation exactly once, in the shard of its main inode. That shard coordinates any others.
    pub async fn submit(&self, op: Op) -> Result<OpReply> {
        self.submit_in(None, op).await
    }

    /// Applies a mutation exactly once, and only in session `only` if that is given. `SessionLost` means that the given
    /// session has ended and the mutation was not applied.
    #[inline(never)]
    pub fn submit_in(&self, only: Option<SessionId>, op: Op) -> BoxFuture<'_, Result<OpReply>> {
        Box::pin(async move {
            self.check_writable()?;
            let shard = only.map_or_else(|| shard_of(&op), SessionId::shard);
            let opened = self.tokens.all();
            let mut caller = self.credentials(&opened);
            // After a restore, an inode that was looked up before it may have another path.
            if op.main_inode().is_some_and(|inode| inode != InodeId::ROOT) {
                caller.incarnation = self.incarnation.or(Some(self.shared.meta.incarnation()));
            }
            let sessions = &self.shared.shards.enter(shard).await.sessions;
            self.shared.data.space_wait.handle_mutation(&op);
            let written = written_by(&op);
            if let Some(locked) = written.and_then(|inode| self.shared.locks.find(inode)) {
                return Box::pin(self.mutate_locked(&locked, only, caller, op)).await;
            }
            let done = sessions.send_once_in(only, caller, op, self.meta_deadline());
            Ok(done.await?.1)
        })
    }
}

/// Returns the shard that a mutation is sent to.
pub(crate) fn shard_of(op: &Op) -> ShardId {
    op.main_inode().map_or(ShardId::FIRST, InodeId::shard)
}
