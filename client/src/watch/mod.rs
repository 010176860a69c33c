//! Follows the changes below a directory, as the differences between successive snapshots.

mod changes;
mod cursors;
mod order;

pub use cursors::Cursor;

use crate::client::Client;
use crate::client::namespace::shown;
use crate::snapshots::Difference;
use cursors::Position;
use quarry_common::error::{Code, Error, Result};
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::Snapshot;
use quarry_common::wire::meta::cursor::{CursorName, LIFETIME_MAX, MACHINE_SEPARATOR};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The pause between checks for changes, each of which is one small read in each shard.
const POLL_EVERY: Duration = Duration::from_secs(1);

/// The default lifetimes of a named and a temporary cursor.
const NAMED_LIFETIME: Duration = Duration::from_secs(7 * 86_400);
const TEMPORARY_LIFETIME: Duration = Duration::from_secs(3_600);

/// The options of [`Client::watch_changes`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct WatchOptions {
    /// The name under which the cluster keeps this user's position in the directory. A later watcher with that name
    /// continues there. Default: a temporary cursor.
    pub cursor: Option<String>,
    /// A new cursor first reports everything that exists as created.
    pub existing: bool,
    /// An unused cursor keeps deleted data, so it expires after this time: at most 30 days. Default: 7 days, or an hour
    /// for a temporary cursor.
    pub lifetime: Option<Duration>,
}

/// The changes between two states of a directory.
#[non_exhaustive]
pub struct Batch {
    /// Grows with each batch of a cursor. A batch that was not acknowledged is repeated with the same number and changes.
    pub number: u64,
    /// Whether an earlier watcher may have reported some of it.
    pub is_repeated: bool,
    /// Applied in this order, they turn the older state into the newer one. Each path is relative to the directory, and
    /// refers to the tree after the changes before it.
    pub changes: Vec<Difference>,
    /// The newer state. It exists until the next batch is acknowledged, but no longer than the cursor's lifetime.
    pub snapshot: Snapshot,
    /// Reads that snapshot, in which `/` is the directory.
    pub view: Client,
}

/// Reports the changes below a directory. It misses none, but may merge several changes of one entry.
pub struct ChangeFeed {
    client: Client,
    path: String,
    /// The name of the next snapshot.
    next: CursorName,
    /// The acknowledged state, and any later ones.
    positions: VecDeque<Position>,
    /// The snapshot of the last batch, if a later state without a difference has been acknowledged.
    last_batch: Option<Position>,
    /// When the newest of them was taken, if by this watcher.
    taken_at: Option<Instant>,
    /// Whether the second position was returned as a batch.
    is_reported: bool,
    /// Whether this watcher has created the cursor.
    is_new: bool,
}

impl Client {
    /// Starts to watch the directory at `path`, for which the caller needs read and search permission.
    ///
    /// # Errors
    /// `Stale` if the cursor was lost: it has expired, or its directory was removed, or the metadata was restored.
    /// `NotSupported` below feature level 5.
    pub fn watch_changes<'a>(
        &'a self,
        path: &'a [u8],
        options: WatchOptions,
    ) -> BoxFuture<'a, Result<ChangeFeed>> {
        Box::pin(async move {
            let (name, lifetime) = match options.cursor {
                Some(name) => (cursors::checked(name)?, NAMED_LIFETIME),
                None => (
                    format!("~{:016x}", rand::random::<u64>()),
                    TEMPORARY_LIFETIME,
                ),
            };
            let lifetime = options.lifetime.unwrap_or(lifetime).as_secs();
            if !(1..=LIFETIME_MAX.into()).contains(&lifetime) {
                let text = "the lifetime of a cursor must be between 1 second and 30 days";
                return Err(Error::new(Code::Invalid, text));
            }
            let dir = self.directory(path).await?;
            let uid = self.own_uid().await?;
            let name = self.stored_name(&name).await?;
            if !name.starts_with('~') {
                let bound = self.bind_cursor(&name, path, Some(dir)).await;
                bound.map_err(|error| error.context(shown(path)))?;
            }
            let positions = self.own_positions(dir, uid, &name).await?;
            let newest = positions.iter().map(|position| position.name.step).max();
            let mut watcher = ChangeFeed {
                client: self.until_restore(),
                path: shown(path).to_string(),
                next: CursorName {
                    uid,
                    lifetime: lifetime as u32,
                    incarnation: self.incarnation(),
                    step: newest.map_or((!options.existing).into(), |step| step + 1),
                    name,
                },
                positions,
                last_batch: None,
                taken_at: None,
                is_reported: false,
                is_new: newest.is_none(),
            };
            match watcher.positions.front() {
                None => watcher
                    .take(dir)
                    .await
                    .map_err(|error| error.context(shown(path)))?,
                Some(old) if old.name.incarnation != self.incarnation() => {
                    return Err(watcher.lost(
                        "the metadata was restored, which may have undone reported changes",
                    ));
                }
                Some(_) => {}
            }
            Ok(watcher)
        })
    }
}

impl ChangeFeed {
    /// Acknowledges the previous batch, and waits for the next one. Cancel-safe.
    ///
    /// # Errors
    /// `Stale` if the cursor was lost, or another watcher has moved it. After other errors the call can be repeated.
    pub fn next_batch(&mut self) -> BoxFuture<'_, Result<Batch>> {
        Box::pin(async move {
            loop {
                let since = self.taken_at.map_or(POLL_EVERY, |at| at.elapsed());
                tokio::time::sleep(POLL_EVERY.saturating_sub(since)).await;
                match self.poll().await? {
                    Some(batch) => return Ok(batch),
                    None => tokio::time::sleep(POLL_EVERY).await,
                }
            }
        })
    }

    /// Like [`ChangeFeed::next_batch`], but returns `None` at once if nothing has changed.
    ///
    /// # Errors
    /// As [`ChangeFeed::next_batch`].
    pub fn poll(&mut self) -> BoxFuture<'_, Result<Option<Batch>>> {
        Box::pin(async move {
            match self.advance().await {
                Err(error) if error.code == Code::Stale => Err(self.lost(
                    "the directory was removed, or the cursor has expired or was moved by another watcher",
                )),
                batch => batch.map_err(|error| error.context(&self.path)),
            }
        })
    }

    async fn advance(&mut self) -> Result<Option<Batch>> {
        loop {
            self.acknowledge().await?;
            let is_repeated = self.positions.len() > 1;
            if !is_repeated {
                if !self.is_due().await? {
                    return Ok(None);
                }
                self.take(self.positions[0].snapshot.dir).await?;
            }
            let old = &self.positions[0];
            let new = &self.positions[1];
            let changes = changes::between(&self.client, old, new).await?;
            if !changes.is_empty() {
                self.is_reported = true;
                return Ok(Some(Batch {
                    number: new.name.step,
                    is_repeated,
                    changes,
                    snapshot: new.snapshot.clone(),
                    view: self.client.in_snapshot(&new.snapshot, b"/"),
                }));
            }
            self.skip().await?;
            if !is_repeated {
                return Ok(None);
            }
        }
    }

    /// Moves the cursor to its next snapshot, which shows no difference. Readers may still use that of the last batch.
    async fn skip(&mut self) -> Result<()> {
        let now = self.positions[1].snapshot.at.time();
        let is_expired = |old: &Position| old.name.expires_at(old.snapshot.at) < now;
        if self.last_batch.as_ref().is_some_and(is_expired) {
            self.drop_last_batch().await?;
        }
        let old = &self.positions[0];
        // Another machine would continue a snapshot that does not name this one.
        let is_own = old.name.name == self.next.name;
        // A longer lifetime would outlast the cursor.
        let is_alike = is_own && old.name.lifetime <= self.next.lifetime;
        if self.last_batch.is_none() && old.name.step > 0 && is_alike && !is_expired(old) {
            self.last_batch = self.positions.pop_front();
        } else {
            self.client.drop_position(old).await?;
            self.positions.pop_front();
        }
        Ok(())
    }

    /// Whether the cursor did not exist before. A restore of the metadata to a time before its creation leaves no trace of it.
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    async fn drop_last_batch(&mut self) -> Result<()> {
        if let Some(old) = &self.last_batch {
            self.client.drop_position(old).await?;
            self.last_batch = None;
        }
        Ok(())
    }

    /// Whether something may have changed, or the cursor must be renewed.
    async fn is_due(&self) -> Result<bool> {
        let Position { name, snapshot } = &self.positions[0];
        let mut after = None;
        let renewal = Duration::from_secs(name.lifetime.into()) / 3;
        if name.step == 0 || self.taken_at.is_none_or(|at| at.elapsed() >= renewal) {
            return Ok(true);
        }
        loop {
            match self.client.touched(snapshot, None, after).await? {
                (touched, next) if touched.is_empty() && next.is_some() => after = next,
                (touched, _) => return Ok(!touched.is_empty()),
            }
        }
    }

    async fn take(&mut self, dir: quarry_common::ids::InodeId) -> Result<()> {
        let began = Instant::now();
        let position = self.client.take_position(dir, &self.next).await?;
        self.positions.push_back(position);
        (self.taken_at, self.next.step) = (Some(began), self.next.step + 1);
        Ok(())
    }

    /// Moves the cursor past the batch that was returned last, so that it is never repeated.
    ///
    /// # Errors
    /// Those of any metaserver request.
    pub async fn acknowledge(&mut self) -> Result<()> {
        if self.is_reported {
            self.drop_last_batch().await?;
            self.client.drop_position(&self.positions[0]).await?;
            self.positions.pop_front();
            self.is_reported = false;
        }
        Ok(())
    }

    /// Deletes a temporary cursor, which otherwise expires. It does not acknowledge the last batch.
    ///
    /// # Errors
    /// Those of any metaserver request.
    pub async fn close(&self) -> Result<()> {
        let CursorName { uid, name, .. } = &self.next;
        if self.next.is_temporary() {
            let dir = self.positions[0].snapshot.dir;
            self.client.drop_positions(dir, *uid, name).await?;
        }
        Ok(())
    }

    fn lost(&self, why: &str) -> Error {
        let mut text = format!("{}: cannot continue to watch: {why}", self.path);
        if !self.next.is_temporary() {
            let name = self.next.name.split(MACHINE_SEPARATOR).next();
            let name = name.unwrap_or_default();
            let path = &self.path;
            text += &format!(
                "; unless another watcher uses it, start again after 'quarry watch --forget --cursor {name} {path}'"
            );
        }
        Error::new(Code::Stale, text)
    }
}
