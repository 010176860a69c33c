//! Takes, lists and deletes the snapshots that make up cursors.

use crate::client::Client;
use crate::meta::expect_reply;
use crate::snapshots::side::{Side, is_gone};
use quarry_common::byte_path::join;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, Uid};
use quarry_common::time::Nanos;
use quarry_common::version::Feature;
use quarry_common::wire::meta::cursor::{CursorName, CursorPath, MACHINE_SEPARATOR, is_bound};
use quarry_common::wire::meta::{AdminOp, Op, OpReply, Snapshot, SnapshotChange};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The stored position of a [`ChangeFeed`](super::ChangeFeed).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cursor {
    /// The path of the directory.
    pub dir: Vec<u8>,
    /// The user whose cursor it is.
    pub uid: Uid,
    /// The cursor's name, which starts with `~` for a temporary cursor.
    pub name: String,
    /// The client machine whose cursor it is, if any.
    pub machine: Option<String>,
    /// The changes up to this time were acknowledged.
    pub position: Nanos,
    /// When it expires, unless it is used.
    pub expires_at: Nanos,
}

/// One snapshot of a cursor.
pub(super) struct Position {
    pub name: CursorName,
    pub snapshot: Snapshot,
}

pub(super) fn checked(name: String) -> Result<String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if (1..=64).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(name);
    }
    let name = name.escape_debug();
    let text =
        format!("invalid cursor name '{name}': expected 1 to 64 characters from A-Z a-z 0-9 . _ -");
    Err(Error::new(Code::Invalid, text))
}

impl Client {
    async fn all_positions(&self, dir: InodeId) -> Result<impl Iterator<Item = Position> + use<>> {
        let all = self.snapshots_with_cursors(dir).await?.into_iter();
        Ok(all.filter_map(|snapshot| {
            let name = CursorName::parse(&snapshot.name)?;
            Some(Position { name, snapshot })
        }))
    }

    /// The snapshots of one cursor, oldest first.
    pub(super) async fn positions(
        &self,
        dir: InodeId,
        uid: Uid,
        name: &str,
    ) -> Result<VecDeque<Position>> {
        let all = self.all_positions(dir).await?;
        Ok(all
            .filter(|one| one.name.uid == uid && one.name.name == name)
            .collect())
    }

    /// The name under which the cluster stores a cursor of this client.
    pub(super) async fn stored_name(&self, name: &str) -> Result<String> {
        Ok(match self.own_machine().await? {
            Some(machine) => format!("{name}{MACHINE_SEPARATOR}{}", machine.name),
            None => name.to_owned(),
        })
    }

    /// Like [`Client::positions`], but a machine continues the cursor that release 0.5.0 stored without the machine's name.
    pub(super) async fn own_positions(
        &self,
        dir: InodeId,
        uid: Uid,
        name: &str,
    ) -> Result<VecDeque<Position>> {
        let own = self.positions(dir, uid, name).await?;
        let Some((plain, _)) = name.split_once(MACHINE_SEPARATOR) else {
            return Ok(own);
        };
        let mut earlier = self.positions(dir, uid, plain).await?;
        let is_continued = |last: &Position| {
            let follows = |first: &Position| first.name.step == last.name.step + 1;
            !is_bound(&last.snapshot.name) && own.front().is_none_or(follows)
        };
        if !earlier.back().is_some_and(is_continued) {
            earlier.clear();
        }
        earlier.extend(own);
        Ok(earlier)
    }

    /// Records to which directory the path of a named cursor leads, or forgets that. Does nothing below feature level 6.
    pub(super) async fn bind_cursor(
        &self,
        name: &str,
        path: &[u8],
        dir: Option<InodeId>,
    ) -> Result<()> {
        let names = path.split(|byte| *byte == b'/');
        let names: Vec<&[u8]> = names.filter(|name| !matches!(*name, b"" | b".")).collect();
        let place = CursorPath {
            name: name.to_owned(),
            path: names.join(&b'/'),
            dir,
        };
        match self.admin(AdminOp::BindCursor(place)).await {
            Err(error) if error.code == Code::NotSupported => Ok(()),
            bound => bound.map(drop),
        }
    }

    /// Takes a snapshot, or finds the one that an interrupted attempt has taken.
    pub(super) async fn take_position(&self, dir: InodeId, name: &CursorName) -> Result<Position> {
        let error = match self
            .mutate(Op::TakeSnapshot {
                dir,
                name: name.to_bound_request(),
            })
            .await
        {
            Ok(reply) => {
                let name = name.clone();
                return expect_reply!(reply, OpReply::Snapshot(snapshot) => Position { name, snapshot }, "a snapshot");
            }
            Err(error) => error,
        };
        if error.code == Code::Invalid {
            let level = Feature::Watching.level();
            let text = format!("watching needs feature level {level}: see 'quarry upgrade'");
            return Err(Error::new(Code::NotSupported, text));
        } else if error.code != Code::Exists {
            return Err(error);
        }
        self.all_positions(dir)
            .await?
            .find(|one| one.name == *name)
            .ok_or(error)
    }

    /// Deletes a snapshot, unless it is gone.
    pub(super) async fn drop_position(&self, position: &Position) -> Result<()> {
        let Snapshot { dir, at, .. } = position.snapshot;
        match self
            .change_snapshot(&position.snapshot, SnapshotChange::Delete)
            .await
        {
            // The code depends on who owns the directory.
            Err(error) if matches!(error.code, Code::NotFound | Code::NotPermitted) => {
                let mut all = self.all_positions(dir).await?;
                all.find(|one| one.snapshot.at == at)
                    .map_or(Ok(()), |_| Err(error))
            }
            deleted => deleted,
        }
    }

    /// Deletes a cursor, and returns whether it existed. The newest snapshot goes first, so that no batch is skipped.
    pub(super) async fn drop_positions(&self, dir: InodeId, uid: Uid, name: &str) -> Result<bool> {
        let positions = self.own_positions(dir, uid, name).await?;
        for position in positions.iter().rev() {
            self.drop_position(position).await?;
        }
        Ok(!positions.is_empty())
    }

    /// Deletes a cursor of the directory at `path`, also one that was lost, and returns whether it still existed. The
    /// directory's owner and admins may delete the cursor of another `owner`, whose watcher then gets an error. They
    /// name that of a client machine as `NAME@MACHINE`.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `AccessDenied`, `NotPermitted`.
    pub async fn forget_cursor(&self, path: &[u8], name: &str, owner: Option<Uid>) -> Result<bool> {
        let dir = self.directory(path).await?;
        let own = self.own_uid().await?;
        let uid = owner.unwrap_or(own);
        if uid != own || name.contains(MACHINE_SEPARATOR) {
            return self.drop_positions(dir, uid, name).await;
        }
        let stored = self.stored_name(name).await?;
        let has_existed = self.drop_positions(dir, uid, &stored).await?;
        if !name.starts_with('~') {
            checked(name.to_owned())?;
            let clearing = CursorName {
                uid,
                lifetime: 0,
                incarnation: self.incarnation(),
                step: 1,
                name: stored,
            };
            self.bind_cursor(&clearing.name, path, None).await?;
            self.drop_position(&self.take_position(dir, &clearing).await?)
                .await?;
        }
        Ok(has_existed)
    }

    /// Returns the directories above, at or below `path` whose cursors may hold files that were deleted there.
    ///
    /// # Errors
    /// Those of any metaserver request.
    #[doc(hidden)]
    pub async fn watched_around(&self, path: &[u8]) -> Result<BTreeSet<Vec<u8>>> {
        let mut watched = BTreeSet::new();
        let slashes = (0..path.len()).filter(|at| path[*at] == b'/');
        for above in slashes.map(|at| &path[..at.max(1)]) {
            let positions = async { self.all_positions(self.directory(above).await?).await };
            match positions.await {
                Err(error) if is_gone(&error) => {}
                positions => watched.extend(positions?.next().map(|_| above.to_vec())),
            }
        }
        match self.cursors(path).await {
            Err(error) if is_gone(&error) => {}
            below => watched.extend(below?.into_iter().map(|cursor| cursor.dir)),
        }
        Ok(watched)
    }

    /// Lists the cursors of all users, in the directory at `path` and in those below it that the caller can find.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `AccessDenied`.
    pub async fn cursors(&self, path: &[u8]) -> Result<Vec<Cursor>> {
        let client = self.clone();
        let top = self.directory(path).await?;
        let dirs = self.settled(top).await?.into_iter().map(|one| one.dir);
        let mut found = BTreeMap::new();
        for (inode, below) in (Side { client, dir: top }).paths(dirs.collect()).await? {
            let dir = if below.is_empty() { path.to_vec() } else { join(path, &below) };
            let positions = match self.all_positions(inode).await {
                Err(error) if is_gone(&error) => continue,
                positions => positions?,
            };
            for Position { name, snapshot } in positions {
                let expires_at = name.expires_at(snapshot.at);
                let key = (dir.clone(), name.uid, name.name.clone());
                let dir = dir.clone();
                let position = snapshot.taken_at();
                let mut parts = name.name.splitn(2, MACHINE_SEPARATOR).map(str::to_owned);
                let first = Cursor {
                    dir,
                    uid: name.uid,
                    name: parts.next().unwrap_or_default(),
                    machine: parts.next(),
                    position,
                    expires_at,
                };
                found.entry(key).or_insert(first).expires_at = expires_at;
            }
        }
        Ok(found.into_values().collect())
    }
}
