//! Snapshot operations of [`Client`]: taking, listing and changing snapshots, and reading through snapshot views.
//!
//! A snapshot view ([`Client::for_path`], [`Client::at`], [`Client::in_snapshot`]) is a read-only client that sees a
//! directory as it was in the snapshot, with the paths and inodes it had then.

use crate::client::Client;
use crate::client::namespace::shown;
use crate::context::SnapshotView;
use crate::meta::{expect_reply, unexpected};
use quarry_common::byte_path;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, Version};
use quarry_common::task::BoxFuture;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::cursor::is_cursor;
use quarry_common::wire::meta::{
    Op, OpReply, Read, ReadReply, Settled, Snapshot, SnapshotChange, SnapshotUsage, View,
};

/// Name of the virtual directory under which a directory's snapshots appear.
pub const FOLDER: &[u8] = b".snapshot";

/// Selects a snapshot by name or by time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotSelector {
    /// The snapshot's name.
    pub name: Vec<u8>,
    /// If no snapshot has that name, selects the newest one taken at or before this time.
    pub not_after: Option<Nanos>,
}

impl SnapshotSelector {
    /// Selects the snapshot with exactly this name.
    pub fn named(name: impl Into<Vec<u8>>) -> SnapshotSelector {
        SnapshotSelector {
            name: name.into(),
            not_after: None,
        }
    }

    /// Describes the selector for error messages.
    fn shown(&self) -> String {
        let name = shown(&self.name);
        match self.not_after {
            Some(_) => format!("named {name} or taken at or before that time"),
            None => {
                format!("{name} (to select by time, use a form such as 2026-11-20T10:00 or 3h)")
            }
        }
    }

    /// Returns the selected snapshot from a directory's snapshots, which must be ordered oldest first.
    pub fn find<'a>(&self, all: &'a [Snapshot]) -> Option<&'a Snapshot> {
        self.select(all, |snapshot| (&snapshot.name, snapshot.at))
    }

    /// Like [`SnapshotSelector::find`], for anything that has the name and the version of a snapshot.
    #[doc(hidden)]
    pub fn select<'a, T>(
        &self,
        all: &'a [T],
        snapshot_of: fn(&T) -> (&[u8], Version),
    ) -> Option<&'a T> {
        let named = all.iter().rfind(|one| snapshot_of(one).0 == self.name);
        named.or_else(|| {
            let not_after = self.not_after?;
            all.iter()
                .rfind(|one| snapshot_of(one).1.time() <= not_after)
        })
    }

    /// Selects among the snapshots of several directories, given deepest first. A name selects the nearest match. A
    /// time selects the newest of all, so that one old snapshot does not hide an ancestor's newer ones.
    fn find_above<'a>(
        &self,
        levels: &'a [(&'a [u8], Vec<Snapshot>)],
    ) -> Option<(&'a [u8], &'a Snapshot)> {
        let found = levels.iter();
        let found: Vec<(&[u8], &Snapshot)> = found
            .filter_map(|(dir, all)| Some((*dir, self.find(all)?)))
            .collect();
        let named = found
            .iter()
            .find(|(_, snapshot)| snapshot.name == self.name);
        let newest = || found.iter().max_by_key(|(_, snapshot)| snapshot.at);
        named.or_else(newest).copied()
    }
}

/// A snapshot, and the path of its directory.
#[derive(Clone, Debug)]
pub struct LocatedSnapshot {
    /// The path of the snapshotted directory.
    pub dir: Vec<u8>,
    /// The snapshot.
    pub snapshot: Snapshot,
}

impl LocatedSnapshot {
    /// Returns a read-only view of the snapshot.
    pub fn view(&self, client: &Client) -> Client {
        client.in_snapshot(&self.snapshot, &self.dir)
    }
}

/// Returns the end of the `.snapshot` component: the length of `/a/.snapshot` for `/a/.snapshot/name/b`.
fn folder_end(path: &[u8]) -> Option<usize> {
    let mut at = 0;
    for name in path.split(|byte| *byte == b'/') {
        at += name.len();
        if name == FOLDER {
            return Some(at);
        }
        at += 1;
    }
    None
}

/// Returns `path` relative to `dir`, without leading slashes.
fn below<'a>(dir: &[u8], path: &'a [u8]) -> Option<&'a [u8]> {
    let dir = match dir {
        b"/" => b"",
        dir => dir,
    };
    let rest = path.strip_prefix(dir)?;
    let name = rest.iter().position(|byte| *byte != b'/');
    match name {
        None => Some(b""),
        Some(0) => None,
        Some(name) => Some(&rest[name..]),
    }
}

/// Returns the parent directory of a path, or `None` for `/`.
fn above(path: &[u8]) -> Option<&[u8]> {
    let (dir, name) = byte_path::split(byte_path::trim_end(path))?;
    (!name.is_empty()).then(|| byte_path::trim_end(dir))
}

/// Refuses `..` in the part of a path that is walked in a snapshot.
fn reject_dot_dot(path: &[u8], part: &[u8]) -> Result<()> {
    if part.split(|byte| *byte == b'/').any(|name| name == b"..") {
        let text = format!("{}: a path in a snapshot cannot contain '..'", shown(path));
        Err(Error::new(Code::Invalid, text))
    } else {
        Ok(())
    }
}

impl Client {
    /// Returns the view that this client reads: the live file system or a snapshot.
    pub fn view(&self) -> View {
        self.context.view()
    }

    /// Returns a handle to the same client that reads the live file system.
    pub fn live(&self) -> Client {
        self.with_context(self.context.with_view(None))
    }

    /// Returns a handle to the same client with the view of `other`, which is a client of the same cluster.
    pub(crate) fn with_view_of(&self, other: &Client) -> Client {
        self.with_context(self.context.with_view_of(&other.context))
    }

    /// Returns a read-only view of `snapshot`, in which `path` refers to the snapshotted directory.
    pub fn in_snapshot(&self, snapshot: &Snapshot, path: &[u8]) -> Client {
        let snapshot_view = SnapshotView {
            dir: snapshot.dir,
            at: snapshot.at,
            path: path.to_vec(),
        };
        self.with_context(self.context.with_view(Some(snapshot_view)))
    }

    /// Returns the uid of the user that this client acts as.
    pub(crate) async fn own_uid(&self) -> Result<quarry_common::ids::Uid> {
        match &self.context.act_as {
            Some(caller) => Ok(caller.uid),
            None => Ok(self.user().await?.uid),
        }
    }

    /// Returns the directory at which the resolution of `path` starts, and the rest of the path.
    pub(crate) fn begin<'a>(&self, path: &'a [u8]) -> Result<(InodeId, &'a [u8])> {
        match self.context.snapshot_view.as_deref() {
            None if folder_end(path).is_some() => {
                let text = format!(
                    "{}: snapshots are read-only and have no snapshots or settings of their own",
                    shown(path)
                );
                Err(Error::new(Code::ReadOnly, text))
            }
            None => Ok((InodeId::ROOT, path)),
            Some(snapshot_view) => match below(&snapshot_view.path, path) {
                Some(rest) => Ok((snapshot_view.dir, rest)),
                None => {
                    let text = format!("{}: not in the snapshot", shown(path));
                    Err(Error::new(Code::NotFound, text))
                }
            },
        }
    }

    /// Returns the client to read `path` with: a snapshot view if the path goes through `.snapshot`, otherwise a clone
    /// of this client.
    ///
    /// # Errors
    /// `NotFound` if the directory or snapshot does not exist; `IsDirectory` for `.snapshot` itself.
    pub async fn for_path(&self, path: &[u8]) -> Result<Client> {
        self.for_path_boxed(path).await
    }

    #[inline(never)]
    fn for_path_boxed<'a>(&'a self, path: &'a [u8]) -> BoxFuture<'a, Result<Client>> {
        Box::pin(async move {
            let end = folder_end(path).filter(|_| self.context.snapshot_view.is_none());
            let Some(end) = end else {
                return Ok(self.clone());
            };
            let rest = &path[end..];
            let begin = rest.iter().position(|byte| *byte != b'/');
            let Some(begin) = begin else {
                let text = format!(
                    "{}: is the directory of snapshots: append a snapshot name",
                    shown(path)
                );
                return Err(Error::new(Code::IsDirectory, text));
            };
            reject_dot_dot(path, &rest[begin..])?;
            let name = rest[begin..].split(|byte| *byte == b'/').next();
            let name = name.unwrap_or_default();
            let dir = &path[..end - FOLDER.len()];
            let all = self
                .snapshots_with_cursors(self.directory(dir).await?)
                .await;
            let all = all.map_err(|error| error.context(shown(dir)))?;
            let found = all.iter().find(|snapshot| snapshot.name == name);
            let path = &path[..end + begin + name.len()];
            match found {
                Some(snapshot) => Ok(self.in_snapshot(snapshot, path)),
                None => {
                    let text = format!(
                        "{}: no such snapshot (see 'quarry snapshot list {}')",
                        shown(path),
                        shown(dir)
                    );
                    Err(Error::new(Code::NotFound, text))
                }
            }
        })
    }

    /// Returns a view of `path` in a snapshot of that directory or of one of its ancestors. A name selects the nearest
    /// directory that has a snapshot of that name. A time selects the newest matching snapshot among all of them.
    ///
    /// # Errors
    /// `NotFound` if no snapshot matches; `Invalid` if the path contains `..`.
    pub async fn at(&self, path: &[u8], wanted: &SnapshotSelector) -> Result<Client> {
        reject_dot_dot(path, path)?;
        Ok(self.locate_snapshot(path, wanted).await?.view(self))
    }

    /// Lists the snapshots of `path` and of each of its ancestors, nearest first.
    #[doc(hidden)]
    pub async fn snapshots_above<'a>(
        &self,
        path: &'a [u8],
    ) -> Result<Vec<(&'a [u8], Vec<Snapshot>)>> {
        self.snapshots_up_to(path, b"").await
    }

    /// Like [`Client::snapshots_above`], but stops at a directory that has a snapshot called `name`.
    async fn snapshots_up_to<'a>(
        &self,
        path: &'a [u8],
        name: &[u8],
    ) -> Result<Vec<(&'a [u8], Vec<Snapshot>)>> {
        let mut levels = Vec::new();
        let mut dir = Some(path);
        while let Some(at) = dir {
            let all = match self.snapshots(at).await {
                // The path is not a directory in the live tree.
                Err(error) if matches!(error.code, Code::NotFound | Code::NotDirectory) => {
                    Vec::new()
                }
                all => all?,
            };
            let is_named = all.iter().any(|snapshot| snapshot.name == name);
            levels.push((at, all));
            dir = above(at).filter(|_| !is_named && !at.ends_with(b"/.."));
        }
        Ok(levels)
    }

    /// Returns the snapshot that [`Client::at`] reads. Every command resolves a name or a time with this.
    #[doc(hidden)]
    #[inline(never)]
    pub fn locate_snapshot<'a>(
        &'a self,
        path: &'a [u8],
        wanted: &'a SnapshotSelector,
    ) -> BoxFuture<'a, Result<LocatedSnapshot>> {
        Box::pin(async move {
            let levels = self.snapshots_up_to(path, &wanted.name).await?;
            if let Some((dir, snapshot)) = wanted.find_above(&levels) {
                return Ok(LocatedSnapshot {
                    dir: dir.to_vec(),
                    snapshot: snapshot.clone(),
                });
            }
            let text = format!(
                "{}: neither this path nor any parent directory has a snapshot {}: see 'quarry snapshot list'",
                shown(path),
                wanted.shown()
            );
            Err(Error::new(Code::NotFound, text))
        })
    }

    /// Lists the snapshots of the directory at `path`, oldest first.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `AccessDenied`.
    pub async fn snapshots(&self, path: &[u8]) -> Result<Vec<Snapshot>> {
        let dir = self.directory(path).await?;
        let all = self.snapshots_of(dir).await;
        all.map_err(|error| error.context(shown(path)))
    }

    /// Lists the snapshots of the directory with inode `dir`, oldest first.
    ///
    /// # Errors
    /// `Stale`, `NotDirectory`, `AccessDenied`.
    pub async fn snapshots_of(&self, dir: InodeId) -> Result<Vec<Snapshot>> {
        let mut all = self.snapshots_with_cursors(dir).await?;
        all.retain(|snapshot| !is_cursor(&snapshot.name));
        Ok(all)
    }

    /// Like [`Client::snapshots_of`], with the snapshots of watchers.
    #[doc(hidden)]
    pub async fn snapshots_with_cursors(&self, dir: InodeId) -> Result<Vec<Snapshot>> {
        let mut all: Vec<Snapshot> = Vec::new();
        loop {
            let after = all.last().map_or(Version(0), |last| last.at);
            match self.read(Read::Snapshots { dir, after }).await? {
                ReadReply::Snapshots(page) if page.is_empty() => return Ok(all),
                ReadReply::Snapshots(page) => all.extend(page),
                _ => return Err(unexpected("snapshots")),
            }
        }
    }

    /// Returns the selected snapshot of the directory at `path`.
    ///
    /// # Errors
    /// `NotFound` if no snapshot matches; otherwise as for [`Client::snapshots`].
    pub async fn snapshot(&self, path: &[u8], wanted: &SnapshotSelector) -> Result<Snapshot> {
        let all = self.snapshots(path).await?;
        wanted.find(&all).cloned().ok_or_else(|| {
            let text = format!(
                "{}: has no snapshot {}: see 'quarry snapshot list {0}'",
                shown(path),
                wanted.shown()
            );
            Error::new(Code::NotFound, text)
        })
    }

    /// Returns the directories of a tree with their own snapshots, schedules or policy, and their ancestors up to
    /// `top`.
    pub(crate) async fn settled(&self, top: InodeId) -> Result<Vec<Settled>> {
        let reply = self.read(Read::Settled { dir: top }).await?;
        expect_reply!(reply, ReadReply::Settled(settled) => settled, "directories")
    }

    /// Takes a snapshot of the directory at `path`.
    ///
    /// # Errors
    /// `Exists` if the name is in use; `NotPermitted` if the caller does not own the directory.
    pub async fn take_snapshot(&self, path: &[u8], name: &[u8]) -> Result<Snapshot> {
        let dir = self.directory(path).await?;
        let name = name.to_vec();
        let reply = self.mutate(Op::TakeSnapshot { dir, name }).await;
        let reply = reply.map_err(|error| error.context(shown(path)))?;
        expect_reply!(reply, OpReply::Snapshot(snapshot) => snapshot, "a snapshot")
    }

    /// Renames, holds, releases, locks or deletes a snapshot.
    ///
    /// # Errors
    /// `NotFound` if the snapshot does not exist, `Busy` if it is held, `NotPermitted` if it is locked; otherwise as
    /// for [`Client::take_snapshot`].
    pub async fn change_snapshot(&self, snapshot: &Snapshot, change: SnapshotChange) -> Result<()> {
        let op = Op::ChangeSnapshot {
            dir: snapshot.dir,
            at: snapshot.at,
            change,
        };
        self.mutate(op).await.map(drop)
    }

    /// Returns the space that only the snapshots of the directory at `path` use.
    ///
    /// # Errors
    /// As [`Client::snapshots`].
    pub async fn snapshot_usage(&self, path: &[u8]) -> Result<SnapshotUsage> {
        let dir = self.directory(path).await?;
        let reply = self.read(Read::SnapshotUsage { dir }).await;
        let reply = reply.map_err(|error| error.context(shown(path)))?;
        expect_reply!(reply, ReadReply::SnapshotUsage(usage) => usage, "snapshot usage")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_through_snapshots_are_found() {
        let end = |path: &str| folder_end(path.as_bytes()).map(|end| path[..end].to_owned());
        assert_eq!(end("/a/.snapshot/b/c").as_deref(), Some("/a/.snapshot"));
        assert_eq!(end("/.snapshot").as_deref(), Some("/.snapshot"));
        assert_eq!(end("/a/x.snapshot/b"), None);
        assert_eq!(end("/"), None);
    }

    #[test]
    fn a_path_is_below_a_directory_only_by_whole_names() {
        for (dir, path, rest) in [
            ("/a", "/a", Some("")),
            ("/a", "/a//b/c", Some("b/c")),
            ("/a", "/ab", None),
            ("/", "/a/b", Some("a/b")),
            ("/", "/", Some("")),
            ("/a/b", "/a", None),
        ] {
            let found = below(dir.as_bytes(), path.as_bytes());
            assert_eq!(found, rest.map(str::as_bytes), "{path} below {dir}");
        }
    }

    #[test]
    fn the_way_up_ends_at_the_root() {
        let mut way = vec!["/a//b/c/"];
        while let Some(next) = above(way[way.len() - 1].as_bytes()) {
            way.push(std::str::from_utf8(next).unwrap());
        }
        assert_eq!(way, ["/a//b/c/", "/a//b", "/a", "/"]);
    }

    #[test]
    fn a_name_comes_before_a_time() {
        let snapshot = |at: u64, name: &str| Snapshot {
            dir: InodeId(1),
            at: Version(at),
            name: name.into(),
            bytes: 0,
            files: 0,
            directories: 0,
            holds: Vec::new(),
            locked_until: Nanos(0),
            schedule: None,
        };
        let all = [snapshot(10, "a"), snapshot(20, "b"), snapshot(30, "c")];
        let wanted = |name: &str, not_after: Option<i64>| {
            let not_after = not_after.map(|micros| Nanos(micros * 1_000));
            let name = name.into();
            let found = SnapshotSelector { name, not_after };
            found.find(&all).map(|snapshot| snapshot.at.0)
        };
        assert_eq!(wanted("a", Some(30)), Some(10));
        assert_eq!(wanted("x", Some(29)), Some(20));
        assert_eq!(wanted("x", Some(20)), Some(20));
        assert_eq!(wanted("x", Some(9)), None);
        assert_eq!(wanted("x", None), None);
        let levels = [
            (&b"/a/b"[..], vec![snapshot(5, "old")]),
            (&b"/a"[..], all.to_vec()),
        ];
        let above = |name: &str, not_after: i64| {
            let not_after = Some(Nanos(not_after * 1_000));
            let name = name.into();
            let found = SnapshotSelector { name, not_after }.find_above(&levels);
            found.map(|(dir, snapshot)| (dir, snapshot.at.0))
        };
        assert_eq!(
            above("x", 29),
            Some((&b"/a"[..], 20)),
            "the nearest is older"
        );
        assert_eq!(above("x", 9), Some((&b"/a/b"[..], 5)));
        assert_eq!(above("old", 29), Some((&b"/a/b"[..], 5)));
        assert_eq!(above("x", 4), None);
    }
}
