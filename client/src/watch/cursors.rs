//! Takes, lists and deletes the snapshots that make up cursors.

use crate::client::Client;
use crate::meta::expect_reply;
use crate::snapshots::side::{Side, is_gone};
use quarry_common::byte_path::join;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, Uid};
use quarry_common::time::Nanos;
use quarry_common::version::Feature;
use quarry_common::wire::meta::cursor::CursorName;
use quarry_common::wire::meta::{Op, OpReply, Snapshot, SnapshotChange};
use std::collections::{BTreeMap, VecDeque};

/// The stored position of a [`ChangeFeed`](super::ChangeFeed).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cursor {
    /// The path of the directory.
    pub dir: Vec<u8>,
    /// The user whose cursor it is.
    pub uid: Uid,
    /// Its name. That of a temporary cursor starts with `~`.
    pub name: String,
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

    /// Takes a snapshot, or finds the one that an interrupted attempt has taken.
    pub(super) async fn take_position(&self, dir: InodeId, name: &CursorName) -> Result<Position> {
        let error = match self
            .mutate(Op::TakeSnapshot {
                dir,
                name: name.to_request(),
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
        let positions = self.positions(dir, uid, name).await?;
        for position in positions.iter().rev() {
            self.drop_position(position).await?;
        }
        Ok(!positions.is_empty())
    }

    /// Deletes a cursor of the directory at `path`, also one that was lost, and returns whether it still existed. The
    /// directory's owner and admins may delete the cursor of another `owner`, whose watcher then gets an error.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `AccessDenied`, `NotPermitted`.
    pub async fn forget_cursor(&self, path: &[u8], name: &str, owner: Option<Uid>) -> Result<bool> {
        let (dir, own) = (self.directory(path).await?, self.own_uid().await?);
        let uid = owner.unwrap_or(own);
        let has_existed = self.drop_positions(dir, uid, name).await?;
        if uid == own && !name.starts_with('~') {
            let name = checked(name.to_owned())?;
            let clearing = CursorName {
                uid,
                lifetime: 0,
                incarnation: self.incarnation(),
                step: 1,
                name,
            };
            self.drop_position(&self.take_position(dir, &clearing).await?)
                .await?;
        }
        Ok(has_existed)
    }

    /// Lists the cursors of all users, in the directory at `path` and in those below it that the caller can find.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `AccessDenied`.
    pub async fn cursors(&self, path: &[u8]) -> Result<Vec<Cursor>> {
        let (client, top) = (self.clone(), self.directory(path).await?);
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
                let (dir, position) = (dir.clone(), snapshot.taken_at());
                let first = Cursor {
                    dir,
                    uid: name.uid,
                    name: name.name,
                    position,
                    expires_at,
                };
                found.entry(key).or_insert(first).expires_at = expires_at;
            }
        }
        Ok(found.into_values().collect())
    }
}
