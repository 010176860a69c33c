//! Compares two states of one path, which may come from the snapshots of different directories above it.

use super::diff::{Change, Difference, is_copy};
use super::side::{each, is_gone};
use crate::client::Client;
use crate::client::snapshots::LocatedSnapshot;
use quarry_common::byte_path::join;
use quarry_common::error::{Code, Result};
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::{Attr, FileKind};
use std::collections::BTreeMap;

/// A relative path, and its attributes in the older and the newer state.
type Pair = (Vec<u8>, [Option<Attr>; 2]);

impl Client {
    /// Like [`Client::diff`], for `path` alone. Unless the snapshots are its own, this walks the tree, and shows a rename
    /// as a deletion and a creation.
    #[doc(hidden)]
    pub fn diff_path<'a>(
        &'a self,
        path: &'a [u8],
        older: &'a LocatedSnapshot,
        newer: Option<&'a LocatedSnapshot>,
    ) -> BoxFuture<'a, Result<Vec<Difference>>> {
        Box::pin(async move {
            if older.dir == path && newer.is_none_or(|newer| newer.dir == path) {
                return self
                    .diff(&older.snapshot, newer.map(|newer| &newer.snapshot))
                    .await;
            }
            let views = [
                older.view(self),
                newer.map_or_else(|| self.live(), |newer| newer.view(self)),
            ];
            let attrs = match (views[0].lstat(path).await, views[1].lstat(path).await) {
                (Ok(old), Err(error)) if error.code == Code::NotFound => [Some(old), None],
                (Err(error), Ok(new)) if error.code == Code::NotFound => [None, Some(new)],
                (old, new) => [Some(old?), Some(new?)],
            };
            compare(views, attrs, |_| true).await
        })
    }
}

/// Walks two trees side by side, and returns the differences among the entries that `selects` accepts.
pub(super) async fn compare(
    views: [Client; 2],
    tops: [Option<Attr>; 2],
    selects: fn(&[Option<Attr>; 2]) -> bool,
) -> Result<Vec<Difference>> {
    let mut found = Vec::new();
    let mut level = vec![(Vec::new(), tops)];
    while !level.is_empty() {
        let compared = each(std::mem::take(&mut level), |pair| {
            compare_one(views.clone(), pair, selects)
        });
        for (difference, below) in compared.await? {
            found.extend(difference);
            level.extend(below);
        }
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(found)
}

/// Returns the difference of one entry, and those of its children that may differ.
async fn compare_one(
    views: [Client; 2],
    (path, attrs): Pair,
    selects: fn(&[Option<Attr>; 2]) -> bool,
) -> Result<(Option<Difference>, Vec<Pair>)> {
    let mut below = match children(&views, &attrs).await {
        Err(error) if is_gone(&error) => BTreeMap::new(),
        listed => listed?,
    };
    below.retain(|_, attrs| match &*attrs {
        [Some(old), Some(new)] if old.kind != FileKind::Directory && is_untouched(old, new) => {
            false
        }
        attrs => selects(attrs),
    });
    let below = below
        .into_iter()
        .map(|(name, attrs)| (join(&path, &name), attrs))
        .collect();
    let change = match &attrs {
        [Some(old), Some(new)] => {
            let mut new = new.clone();
            if new.kind == FileKind::Directory {
                (new.mtime, new.size) = (old.mtime, old.size);
            }
            let is_same =
                is_untouched(old, &new) || is_copy((&views[0], old), (&views[1], &new)).await?;
            (!is_same).then_some(Change::Modified)
        }
        [Some(_), None] => Some(Change::Deleted),
        [None, new] => new.as_ref().map(|_| Change::Created),
    };
    let [old, new] = attrs;
    let path = if path.is_empty() { b".".to_vec() } else { path };
    Ok((
        change.map(|change| Difference {
            path,
            change,
            from: None,
            old,
            new,
        }),
        below,
    ))
}

fn is_untouched(old: &Attr, new: &Attr) -> bool {
    (old.inode, old.modified_at) == (new.inode, new.modified_at)
}

async fn children(
    views: &[Client; 2],
    attrs: &[Option<Attr>; 2],
) -> Result<BTreeMap<Vec<u8>, [Option<Attr>; 2]>> {
    let mut all: BTreeMap<_, [_; 2]> = BTreeMap::new();
    for (side, attr) in attrs.iter().enumerate() {
        if let Some(dir) = attr
            .as_ref()
            .filter(|attr| attr.kind == FileKind::Directory)
        {
            let mut entries = views[side].list(dir.inode, true);
            while let Some(entry) = entries.next().await? {
                all.entry(entry.name).or_default()[side] = entry.attr;
            }
        }
    }
    Ok(all)
}
