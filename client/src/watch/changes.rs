//! Finds the changes between two snapshots of a cursor, in the part of the tree that the caller may list.

use super::cursors::Position;
use super::order;
use crate::client::Client;
use crate::snapshots::side::{Side, is_gone};
use crate::snapshots::{Change, Difference};
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, FileKind, Read};
use std::collections::BTreeMap;

/// The changes, in the order in which they can be applied.
pub(super) async fn between(
    client: &Client,
    old: &Position,
    new: &Position,
) -> Result<Vec<Difference>> {
    let [was, is] = [old, new].map(|position| Side {
        client: client.in_snapshot(&position.snapshot, b"/"),
        dir: position.snapshot.dir,
    });
    let mut found;
    if old.name.step == 0 {
        found = compare(BTreeMap::new(), entries(&is, is.dir, b"").await?);
    } else {
        found = client
            .diff_by_inode(&old.snapshot, Some(&new.snapshot))
            .await?;
        if changes_visibility(&found, &was, &is).await? {
            // Unchanged entries appear or disappear.
            let (top, path) = common_directory(&found, &was, &is).await?;
            found.retain(|one| one.path == path && one.change == Change::Modified);
            let old = entries(&was, top, &path).await?;
            let new = entries(&is, top, &path).await?;
            found.extend(compare(old, new));
        }
    }
    // The comparison takes the inodes of a deleted snapshot for deleted files.
    for Side { client, dir } in [was, is] {
        let view = client.view();
        client
            .read(Read::Stat {
                view,
                inodes: vec![dir],
            })
            .await?;
    }
    Ok(order::sequence(found))
}

/// Whether the caller has gained or lost the right to list a directory.
async fn changes_visibility(found: &[Difference], was: &Side, is: &Side) -> Result<bool> {
    let may_list = async |side: &Side, dir| match side.client.check_access(dir, 0o5).await {
        Err(error) if is_gone(&error) => Ok(false),
        checked => checked.map(|_| true),
    };
    for one in found {
        if let (Change::Modified, Some(dir)) = (one.change, &one.new)
            && dir.kind == FileKind::Directory
            && may_list(was, dir.inode).await? != may_list(is, dir.inode).await?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The deepest directory that contains all the changes, and has the same path in both states.
async fn common_directory(
    found: &[Difference],
    was: &Side,
    is: &Side,
) -> Result<(InodeId, Vec<u8>)> {
    let paths = || {
        found
            .iter()
            .flat_map(|one| one.from.iter().chain([&one.path]))
    };
    let mut dir = is.dir;
    let mut path = &[][..];
    let first = paths().next().map_or(&[][..], Vec::as_slice);
    for deeper in order::prefixes(first).filter(|prefix| !prefix.is_empty()) {
        if !paths().all(|path| order::is_within(path, deeper)) {
            break;
        }
        let name = quarry_common::byte_path::last_name(deeper);
        match (
            was.client.lookup(dir, name).await,
            is.client.lookup(dir, name).await,
        ) {
            (Ok(old), Ok(new)) if old.inode == new.inode => (dir, path) = (new.inode, deeper),
            _ => break,
        }
    }
    Ok((dir, path.to_vec()))
}

type Entries = BTreeMap<Vec<u8>, Attr>;

async fn entries(side: &Side, dir: InodeId, path: &[u8]) -> Result<Entries> {
    let mut all = Entries::new();
    let add = |path: &[u8], attr: &Attr| all.insert(path.to_vec(), attr.clone()).is_none();
    side.walk(dir, path, add).await?;
    Ok(all)
}

/// Compares by path, so a rename shows as a deletion and a creation.
fn compare(mut was: Entries, is: Entries) -> Vec<Difference> {
    let difference = |change, path, old, new| Difference {
        path,
        change,
        from: None,
        old,
        new,
    };
    let mut found = Vec::new();
    for (path, new) in is {
        let is_same_kind = was.get(&path).is_some_and(|old| old.kind == new.kind);
        match is_same_kind.then(|| was.remove(&path)).flatten() {
            Some(old) if (old.inode, old.modified_at) == (new.inode, new.modified_at) => {}
            Some(old) => found.push(difference(Change::Modified, path, Some(old), Some(new))),
            None => found.push(difference(Change::Created, path, None, Some(new))),
        }
    }
    found.extend(
        was.into_iter()
            .map(|(path, old)| difference(Change::Deleted, path, Some(old), None)),
    );
    found
}
