//! Resolves the two paths of a sync or check to the pair at which the walk starts.

use super::overlap;
use super::pairs::{Pair, Trees};
use super::side::{Node, Place, Side};
use crate::client::namespace::{if_found, shown};
use crate::tree::{local, local_error, path_of};
use quarry_common::byte_path;
use quarry_common::error::{Code, Error, Result};
use quarry_common::wire::meta::FileKind;
use std::os::unix::ffi::OsStringExt;

/// Resolves both paths. Symbolic links are followed only in the paths as they were given. The target may be missing.
pub async fn resolve(trees: &Trees) -> Result<Pair> {
    let source = find(&trees.source, &trees.source_path).await?;
    let mut path = trees.target_path.clone();
    let mut target = find_if_exists(&trees.target, &path).await?;
    let mut name = Vec::new();
    if !source.is_directory() {
        name = split(&trees.source_path).1.to_vec();
        if path.ends_with(b"/") || target.as_ref().is_some_and(Node::is_directory) {
            path = byte_path::join(&path, &name);
            if let Some(directory) = target.take() {
                let place = Place {
                    path: path.clone(),
                    parent: directory.attr.inode,
                    name: name.clone(),
                };
                target = if_found(trees.target.stat(&place).await)?;
            }
        }
    }
    if let Some(target) = &target
        && target.is_directory() != source.is_directory()
    {
        let (code, is, other) = if target.is_directory() {
            (Code::IsDirectory, "is a directory", "is not")
        } else {
            (Code::NotDirectory, "is not a directory", "is")
        };
        let text = format!(
            "{}: {is}, but {} {other}",
            shown(&path),
            shown(&trees.source_path)
        );
        return Err(Error::new(code, text));
    }
    let place = match &target {
        Some(target) => target.place.clone(),
        None => {
            let (parent, name) = split(&path);
            let parent = find_if_exists(&trees.target, parent).await?;
            Place {
                parent: parent.map(|node| node.attr.inode).unwrap_or_default(),
                name: name.to_vec(),
                path: trimmed(&path).to_vec(),
            }
        }
    };
    Ok(Pair {
        path: name,
        place,
        source: Some(source),
        target,
        is_protected: false,
        is_new: false,
    })
}

/// Resolves both paths for a sync: refuses trees that overlap, and creates the missing parents of the target.
pub async fn prepare(trees: &Trees, dry_run: bool) -> Result<Pair> {
    if trees.target_is_snapshot() {
        let text = format!("{}: snapshots are read-only", shown(&trees.target_path));
        return Err(Error::new(Code::ReadOnly, text));
    }
    let mut top = resolve(trees).await?;
    for node in top.source.iter().chain(&top.target) {
        // The user never intends to replace an operand such as /dev/null.
        if !matches!(
            node.attr.kind,
            FileKind::File | FileKind::Directory | FileKind::Symlink
        ) {
            let text = format!(
                "{}: is neither a file nor a directory: use 'quarry put' or 'quarry get' for pipes and devices",
                shown(&node.place.path)
            );
            return Err(Error::new(Code::Invalid, text));
        }
    }
    refuse_overlap(trees, &top).await?;
    if dry_run {
        return Ok(top);
    }
    let parent = split(&top.place.path).0.to_vec();
    if top.target.is_none() && find_if_exists(&trees.target, &parent).await?.is_none() {
        match &trees.target {
            Side::Local => std::fs::create_dir_all(path_of(&parent))
                .map_err(|error| local_error(path_of(&parent), "create", error))?,
            Side::Cluster(client) => _ = client.mkdir_all(&parent, 0o755).await?,
        }
        // A path with `..` may lead somewhere else now.
        top = resolve(trees).await?;
        refuse_overlap(trees, &top).await?;
    }
    if trees.target.is_local() && !top.source_is_directory() {
        // The directory is not listed by the walk, and need not be readable.
        let _ = local::tidy(path_of(&parent));
    }
    Ok(top)
}

async fn refuse_overlap(trees: &Trees, top: &Pair) -> Result<()> {
    let Some(source) = top.source.as_ref().filter(|node| node.is_directory()) else {
        return Ok(());
    };
    if let Some(target) = &top.target {
        return overlap::refuse(trees, source, target).await;
    }
    let mut path = &top.place.path[..];
    loop {
        let parent = split(path).0;
        if let Some(ancestor) = find_if_exists(&trees.target, parent).await? {
            return overlap::refuse_below(trees, source, &ancestor).await;
        }
        if parent == path {
            return Ok(());
        }
        path = parent;
    }
}

async fn find(side: &Side, typed: &[u8]) -> Result<Node> {
    if let Side::Cluster(client) = side {
        let found = client.resolve(typed, true).await?;
        let place = Place {
            path: trimmed(typed).to_vec(),
            parent: found.parent.inode,
            name: found.name,
        };
        let attr = found
            .attr
            .ok_or_else(|| crate::client::namespace::not_found(typed))?;
        return Ok(Node::in_cluster(place, attr));
    }
    let failed = |error| local_error(path_of(typed), "stat", error);
    let meta = path_of(typed).metadata().map_err(failed)?;
    let mut path = trimmed(typed).to_vec();
    if path_of(&path).is_symlink() {
        let real = path_of(&path).canonicalize().map_err(failed)?;
        path = real.into_os_string().into_vec();
    }
    let place = Place {
        name: split(&path).1.to_vec(),
        path,
        ..Place::default()
    };
    Ok(Node::on_disk(place, &meta))
}

async fn find_if_exists(side: &Side, path: &[u8]) -> Result<Option<Node>> {
    if_found(find(side, path).await)
}

/// Removes trailing slashes, and the trailing `/.` that people add to mean the contents. `/` stays.
fn trimmed(mut path: &[u8]) -> &[u8] {
    while path.len() > 1 && (path.ends_with(b"/") || path.ends_with(b"/.")) {
        path = &path[..path.len() - 1];
    }
    path
}

/// Splits a path into its directory and its last name.
fn split(path: &[u8]) -> (&[u8], &[u8]) {
    let path = trimmed(path);
    byte_path::split(path).unwrap_or((b".", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_split_at_their_last_name() {
        for (path, parent, name) in [
            ("/a/b", "/a", "b"),
            ("/a/b//", "/a", "b"),
            ("/a/b/.", "/a", "b"),
            ("/a", "/", "a"),
            ("/", "/", ""),
            ("a/", ".", "a"),
            (".", ".", "."),
        ] {
            assert_eq!(
                split(path.as_bytes()),
                (parent.as_bytes(), name.as_bytes()),
                "{path}"
            );
        }
    }
}
