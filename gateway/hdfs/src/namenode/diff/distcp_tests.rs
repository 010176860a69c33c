//! Changes trees at random, and applies their reports to a copy as `distcp -diff` and `distcp -rdiff` do.

use super::{entries, report};
use quarry_client::{Change, Difference};
use quarry_common::ids::{InodeId, Version};
use quarry_common::wire::meta::{Attr, FileKind};
use rand::prelude::*;
use std::collections::BTreeMap;

/// An inode number, and the contents unless it is a directory.
type Node = (u64, Option<u64>);

/// Nodes by absolute path. The top is the empty path.
type Tree = BTreeMap<String, Node>;

fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

fn is_within(path: &str, top: &str) -> bool {
    let rest = path.strip_prefix(top);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn detach(tree: &mut Tree, top: &str) -> Tree {
    let inside = tree.iter().filter(|(path, _)| is_within(path, top));
    let inside = inside.map(|(path, node)| (path[top.len()..].to_owned(), *node));
    let detached = inside.collect();
    tree.retain(|path, _| !is_within(path, top));
    detached
}

fn attach(tree: &mut Tree, top: &str, detached: Tree) {
    tree.extend(
        detached
            .into_iter()
            .map(|(rest, node)| (format!("{top}{rest}"), node)),
    );
}

/// Makes one change. There are few names, so that paths are often used again.
fn change(tree: &mut Tree, random: &mut StdRng, number: u64) {
    let dirs = tree.iter().filter(|(_, node)| node.1.is_none());
    let dir = dirs.choose(random).unwrap().0;
    let to = format!("{dir}/{}", ["a", "a-", "b"].choose(random).unwrap());
    let existing = tree.keys().skip(1).choose(random).cloned();
    match (random.random_range(0..10), existing) {
        (0, Some(path)) => drop(detach(tree, &path)),
        (1, Some(path)) => {
            let contents = &mut tree.get_mut(&path).unwrap().1;
            *contents = contents.map(|_| number);
        }
        (2..=4, Some(path)) if !is_within(&to, &path) => {
            let moved = detach(tree, &path);
            detach(tree, &to);
            attach(tree, &to, moved);
        }
        (kind, _) => {
            tree.entry(to)
                .or_insert((number, (kind > 7).then_some(number)));
        }
    }
}

/// The result of `Client::diff_by_inode`.
fn differences(old: &Tree, new: &Tree) -> Vec<Difference> {
    let attr = |node: &Node| Attr {
        inode: InodeId(node.0),
        kind: node.1.map_or(FileKind::Directory, |_| FileKind::File),
        data_version: Version(node.1.unwrap_or(0)),
        ..Attr::default()
    };
    let place =
        |tree: &Tree, path: &str| (tree[parent(path)].0, path[parent(path).len()..].to_owned());
    let mut all = Vec::new();
    let mut add = |change, path: &str, was: Option<(&String, &Node)>, is: Option<&Node>| {
        let from = was.filter(|_| change == Change::Renamed);
        all.push(Difference {
            path: path[1..].into(),
            change,
            from: from.map(|(from, _)| from[1..].into()),
            old: was.map(|(_, node)| attr(node)),
            new: is.map(attr),
        });
    };
    for (path, node) in new {
        let Some(was) = old.iter().find(|(_, other)| other.0 == node.0) else {
            add(Change::Created, path, None, Some(node));
            continue;
        };
        if place(old, was.0) != place(new, path) {
            add(Change::Renamed, path, Some(was), Some(node));
        }
        if was.1 != node {
            add(Change::Modified, path, Some(was), Some(node));
        }
    }
    for (path, node) in old {
        if new.values().all(|other| other.0 != node.0) {
            add(Change::Deleted, path, Some((path, node)), None);
        }
    }
    all
}

/// A label, a path, and the target of a rename.
type Line = (String, String, Option<String>);

fn lines(old: &Tree, new: &Tree, is_forward: bool) -> Vec<Line> {
    let text = |path: Vec<u8>| format!("/{}", String::from_utf8(path).unwrap());
    let all = entries(&report::build(&differences(old, new)), is_forward).into_iter();
    all.filter(|entry| !entry.fullpath.is_empty())
        .map(|entry| {
            (
                entry.modification_label,
                text(entry.fullpath),
                entry.target_path.map(text),
            )
        })
        .collect()
}

/// Moves deleted and renamed entries aside, deepest first, then moves the renamed ones to their targets, and then copies
/// what was created or modified.
fn apply(lines: &[Line], is_forward: bool, mut copy: Tree, source: &Tree) -> Result<Tree, String> {
    let renames = lines
        .iter()
        .filter_map(|(_, from, to)| Some((from, to.as_ref()?)));
    let later_paths: BTreeMap<&String, &String> = renames
        .map(|(from, to)| if is_forward { (from, to) } else { (to, from) })
        .collect();
    let later = |label: &str, path: &String| {
        let mut all = later_paths.iter();
        let nearest =
            all.rfind(|(from, _)| is_within(path, from) && (label == "M" || path != **from));
        nearest.map_or_else(
            || path.clone(),
            |(from, to)| format!("{to}{}", &path[from.len()..]),
        )
    };
    let (mut leaving, mut copied) = (Vec::new(), Vec::new());
    for (label, path, to) in lines {
        match (label.as_str(), is_forward) {
            ("-", false) => leaving.push((later(label, path), None)),
            ("-" | "R", _) => leaving.push((path.clone(), to.as_ref())),
            (_, true) => copied.push((later(label, path), label == "+")),
            (_, false) => copied.push((path.clone(), label == "+")),
        }
    }
    leaving.sort();
    let mut arriving = BTreeMap::new();
    for (path, to) in leaving.into_iter().rev() {
        let detached = detach(&mut copy, &path);
        if detached.is_empty() {
            return Err(format!("the copy lacks {path}"));
        }
        arriving.extend(to.map(|to| (to, detached)));
    }
    for (to, detached) in &arriving {
        if copy.contains_key(*to) {
            return Err(format!("the copy already has {to}"));
        }
        attach(&mut copy, to, detached.clone());
    }
    for (top, is_created) in copied {
        let node = source
            .get(&top)
            .ok_or_else(|| format!("the source lacks {top}"))?;
        copy.insert(top.clone(), *node);
        for (path, node) in source {
            let has_arrived = arriving
                .keys()
                .any(|to| is_within(to, &top) && is_within(path, to));
            if is_created && is_within(path, &top) && !has_arrived {
                copy.insert(path.clone(), *node);
            }
        }
    }
    Ok(copy)
}

#[test]
fn applying_a_report_makes_the_copy_equal_to_the_source() {
    for seed in 0..3_000 {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut old = Tree::from([(String::new(), (0, None))]);
        (1..25).for_each(|number| change(&mut old, random, number));
        let mut new = old.clone();
        (25..26 + seed % 20).for_each(|number| change(&mut new, random, number));
        for (copy, source, is_forward) in [(&old, &new, true), (&new, &old, false)] {
            let lines = lines(&old, &new, is_forward);
            assert_eq!(
                apply(&lines, is_forward, copy.clone(), source).as_ref(),
                Ok(source),
                "seed {seed}, forward {is_forward}: {lines:?} applied to {copy:?}"
            );
        }
    }
}
