//! Refuses a sync whose source and target contain each other. Directories are compared by inode, so symbolic links,
//! `..` and mounts do not hide an overlap.

use super::pairs::Trees;
use super::side::{Node, Side};
use crate::client::namespace::shown;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::View;

/// Fails if either directory contains the other.
pub async fn refuse(trees: &Trees, source: &Node, target: &Node) -> Result<()> {
    let Some((from, to)) = inodes(trees, source, target) else {
        return Ok(());
    };
    if trees.client.is_within(to, from).await? {
        return Err(into_itself(trees, source));
    }
    if trees.client.is_within(from, to).await? {
        let text = format!(
            "cannot sync {} onto {}, which contains it: choose a destination outside the source's path",
            shown(&source.place.path),
            shown(&target.place.path)
        );
        return Err(Error::new(Code::Invalid, text));
    }
    Ok(())
}

/// Fails if a target that will be created below `ancestor` would be inside the source.
pub async fn refuse_below(trees: &Trees, source: &Node, ancestor: &Node) -> Result<()> {
    match inodes(trees, source, ancestor) {
        Some((from, to)) if trees.client.is_within(to, from).await? => {
            Err(into_itself(trees, source))
        }
        _ => Ok(()),
    }
}

fn into_itself(trees: &Trees, source: &Node) -> Error {
    let text = format!(
        "cannot sync {} into itself ({}): choose a destination outside the source",
        shown(&source.place.path),
        shown(&trees.target_path)
    );
    Error::new(Code::Invalid, text)
}

/// Returns the inodes of both directories if both are in the live cluster.
fn inodes(trees: &Trees, source: &Node, target: &Node) -> Option<(InodeId, InodeId)> {
    let from = inode(trees, &trees.source, source)?;
    Some((from, inode(trees, &trees.target, target)?))
}

fn inode(trees: &Trees, side: &Side, node: &Node) -> Option<InodeId> {
    match side {
        Side::Local => trees.client.local_inode(node.place.local()),
        Side::Cluster(client) => (client.view() == View::Live
            && client.has_cluster_of(&trees.client))
        .then_some(node.attr.inode),
    }
}
