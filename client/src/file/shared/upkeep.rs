//! Background tasks that look after open files: when a session is lost, when the metadata is restored, and when their
//! tokens expire. All end with the connection.

use super::table::SharedFiles;
use crate::context::locks::PAUSE;
use crate::context::{RequestContext, Shared};
use quarry_common::error::{Code, Error};
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::limits::OPEN_FILE_TOKEN_LIFETIME;
use quarry_common::task;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Timeout of one attempt to open a new session.
const SESSION_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of open files checked in one request.
const STAT_BATCH: usize = 1_000;

/// Interval between renewals of all open-file tokens.
const RENEW_EVERY: Duration = Duration::from_secs(3600);

const _: () = assert!(RENEW_EVERY.as_secs() * 4 < OPEN_FILE_TOKEN_LIFETIME.as_secs());

/// Starts the task that moves open files and locks to a new session whenever `lost` names a shard.
pub(crate) fn spawn_session_recovery(
    shared: &Arc<Shared>,
    table: &Arc<SharedFiles>,
    mut lost: mpsc::Receiver<ShardId>,
) {
    let (shared, table) = (Arc::downgrade(shared), Arc::downgrade(table));
    task::spawn(async move {
        while let Some(shard) = lost.recv().await {
            let (Some(shared), Some(table)) = (shared.upgrade(), table.upgrade()) else {
                return;
            };
            // A shard that is down must not delay the others.
            task::spawn(async move { recover(&RequestContext::new(shared), &table, shard).await });
        }
    });
}

/// Opens a new session with a shard, fails the open files that were purged in the meantime, and reacquires locks.
async fn recover(context: &RequestContext, table: &SharedFiles, shard: ShardId) {
    let mut files = table.live();
    let mut locked = context.shared.locks.all();
    files.retain(|file| file.inode().shard() == shard);
    locked.retain(|locked| locked.inode().shard() == shard);
    if files.is_empty() && locked.is_empty() {
        return;
    }
    // Do this first: a deleted file is purged soon unless a session reports it as open.
    let sessions = &context.shared.shards.get(shard).sessions;
    while let Err(error) = sessions.announce(Instant::now() + SESSION_TIMEOUT).await {
        tracing::warn!(%error, "cannot open a new session yet");
        tokio::time::sleep(PAUSE).await;
    }
    for some in files.chunks(STAT_BATCH) {
        let inodes: Vec<InodeId> = some.iter().map(|file| file.inode()).collect();
        let attrs = match context.stat_inodes(&inodes).await {
            Ok(attrs) => attrs,
            Err(error) => {
                // Later operations on these files will report any problem.
                tracing::warn!(%error, "cannot check which open files still exist");
                break;
            }
        };
        for (file, attr) in some.iter().zip(attrs) {
            if attr.is_err_and(|error| error.code == Code::Stale) {
                let text = "the file was deleted, and was purged after the session that held it open expired";
                file.give_up(Error::new(Code::Io, text)).await;
            }
        }
    }
    for locked in locked {
        if let Err(error) = context.lock_session(&locked, context.meta_deadline()).await {
            tracing::debug!(inode = %locked.inode(), %error, "cannot reacquire the file's locks");
        }
    }
}

/// Starts the task that discards the buffers of the files that a restore of the metadata has failed.
pub(crate) fn spawn_restore_watcher(shared: &Shared, table: &Arc<SharedFiles>) {
    let mut epochs = shared.meta.newest_epoch();
    let table = Arc::downgrade(table);
    let mut known = shared.meta.incarnation();
    task::spawn(async move {
        while epochs.changed().await.is_ok() {
            let newest = epochs.borrow_and_update().incarnation();
            if std::mem::replace(&mut known, newest) == newest {
                continue;
            }
            for file in table.upgrade().map_or_else(Vec::new, |table| table.live()) {
                if let Err(why) = file.context().check_not_restored() {
                    task::spawn(async move { file.give_up(why).await });
                }
            }
        }
    });
}

/// Starts the task that renews the tokens of files that stay open for a long time.
pub(crate) fn spawn_token_renewal(table: &Arc<SharedFiles>) {
    let table = Arc::downgrade(table);
    task::spawn(async move {
        loop {
            tokio::time::sleep(RENEW_EVERY).await;
            let Some(table) = table.upgrade() else {
                return;
            };
            for file in table.live() {
                file.context().renew_tokens().await;
            }
        }
    });
}
