//! Rewrites Quarry's differences by the conventions of HDFS, on which `distcp -diff` depends.
//!
//! - Paths are those of the earlier state, except for the target of a rename.
//! - Only the top of a created or deleted tree is reported.
//! - A directory whose entries changed is modified.
//! - An entry is identified by its inode, so a replaced file or directory is deleted and created.

use crate::namenode::paths::is_visible;
use quarry_client::{Change, Difference};
use quarry_common::wire::meta::FileKind;
use quarry_common::wire::meta::object::uploader;
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// A change of a directory's entries.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Child {
    Created(Vec<u8>),
    Deleted(Vec<u8>),
    Renamed { from: Vec<u8>, to: Vec<u8> },
}

/// The modified files and directories by relative path, each directory with the changes of its entries.
pub(super) type Report = BTreeMap<Vec<u8>, BTreeSet<Child>>;

/// The directory of a relative path. The top is the empty path.
fn parent(path: &[u8]) -> &[u8] {
    &path[..path.iter().rposition(|byte| *byte == b'/').unwrap_or(0)]
}

/// Whether a path lies outside the unfinished S3 uploads, which listings leave out.
fn is_listed(path: &[u8]) -> bool {
    path.split(|byte| *byte == b'/')
        .all(|name| uploader(name).is_none())
}

#[derive(Default)]
struct Changes<'a> {
    /// Later paths.
    created: BTreeSet<&'a [u8]>,
    /// Earlier paths.
    deleted: BTreeSet<&'a [u8]>,
    /// Later paths.
    modified: Vec<&'a [u8]>,
    /// Earlier paths by later ones.
    renamed: HashMap<&'a [u8], &'a [u8]>,
}

impl<'a> Changes<'a> {
    fn add(&mut self, difference: &'a Difference) {
        let path = difference.path.as_slice();
        let (old, new) = (difference.old.as_ref(), difference.new.as_ref());
        let kind = new.or(old).map_or(FileKind::File, |attr| attr.kind);
        if !is_visible(kind) && kind != FileKind::Symlink {
            return;
        }
        let from = difference.from.as_deref().filter(|from| is_listed(from));
        match (difference.change, from) {
            _ if !is_listed(path) => self.deleted.extend(from),
            (Change::Created, _) | (Change::Renamed, None) => self.created.extend([path]),
            (Change::Deleted, _) => self.deleted.extend([path]),
            (Change::Modified, _) => self.modified.push(path),
            (Change::Renamed, Some(from)) => self.renamed.extend([(path, from)]),
        }
    }

    /// Translates a later path by undoing the rename of the nearest entry on it.
    fn earlier(&self, path: &[u8]) -> Vec<u8> {
        let mut above = path;
        while !above.is_empty() {
            if let Some(from) = self.renamed.get(above) {
                return [*from, &path[above.len()..]].concat();
            }
            above = parent(above);
        }
        path.to_vec()
    }
}

/// Builds the report from the result of `Client::diff_by_inode`.
pub(super) fn build(differences: &[Difference]) -> Report {
    let mut changes = Changes::default();
    for difference in differences {
        changes.add(difference);
    }
    let mut report = Report::new();
    for path in &changes.modified {
        report.entry(changes.earlier(path)).or_default();
    }
    for path in &changes.created {
        if !changes.created.contains(parent(path)) {
            let child = Child::Created(changes.earlier(path));
            let directory = changes.earlier(parent(path));
            report.entry(directory).or_default().insert(child);
        }
    }
    for path in &changes.deleted {
        if !changes.deleted.contains(parent(path)) {
            let child = Child::Deleted(path.to_vec());
            report
                .entry(parent(path).to_vec())
                .or_default()
                .insert(child);
        }
    }
    for (to, from) in &changes.renamed {
        if !changes.created.contains(parent(to)) {
            report.entry(changes.earlier(parent(to))).or_default();
        }
        let mut directory = parent(from);
        while !directory.is_empty() && changes.deleted.contains(directory) {
            directory = parent(directory);
        }
        let (from, to) = (from.to_vec(), to.to_vec());
        let children = report.entry(directory.to_vec()).or_default();
        children.insert(Child::Renamed { from, to });
    }
    report
}

#[cfg(test)]
mod tests {
    use super::super::entries;
    use super::*;
    use quarry_common::ids::InodeId;
    use quarry_common::wire::meta::Attr;

    /// Parses `+ PATH`, `- PATH`, `M PATH` or `R FROM TO`.
    fn difference(line: &str) -> Difference {
        let words: Vec<&str> = line.split(' ').collect();
        let attr = |inode| {
            Some(Attr {
                inode: InodeId(inode),
                ..Attr::default()
            })
        };
        let (change, old, new) = match words[0] {
            "+" => (Change::Created, None, attr(1)),
            "-" => (Change::Deleted, attr(1), None),
            "M" => (Change::Modified, attr(1), attr(1)),
            _ => (Change::Renamed, attr(1), attr(1)),
        };
        Difference {
            path: words[words.len() - 1].into(),
            change,
            from: (words.len() == 3).then(|| words[1].into()),
            old,
            new,
        }
    }

    fn reported(lines: &[&str], is_forward: bool) -> String {
        let differences: Vec<Difference> = lines.iter().copied().map(difference).collect();
        let text = |path: Vec<u8>| format!(" ./{}", String::from_utf8(path).unwrap());
        let lines = entries(&build(&differences), is_forward)
            .into_iter()
            .map(|entry| {
                let target = entry.target_path.map(text).unwrap_or_default();
                format!(
                    "{}{}{target}",
                    entry.modification_label,
                    text(entry.fullpath)
                )
            });
        lines.collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn only_the_tops_of_created_and_deleted_trees_are_reported() {
        let changes = ["+ a/new", "+ a/new/f", "- old", "- old/f"];
        assert_eq!(reported(&changes, true), "M ./, - ./old, M ./a, + ./a/new");
        assert_eq!(reported(&changes, false), "M ./, + ./old, M ./a, - ./a/new");
    }

    #[test]
    fn changes_below_a_renamed_directory_have_its_earlier_path() {
        let changes = ["R a d/b", "+ d/b/new", "M d/b/f", "- a/old"];
        let rest = "M ./a, + ./a/new, - ./a/old, M ./a/f, M ./d";
        assert_eq!(
            reported(&changes, true),
            format!("M ./, R ./a ./d/b, {rest}")
        );
        assert!(reported(&changes, false).starts_with("M ./, R ./d/b ./a, "));
    }

    #[test]
    fn a_move_from_a_deleted_directory_into_a_created_one_is_a_rename() {
        assert_eq!(
            reported(&["+ new", "R old/f new/f", "- old"], true),
            "M ./, + ./new, - ./old, R ./old/f ./new/f"
        );
    }

    #[test]
    fn a_replaced_file_is_deleted_and_created() {
        assert_eq!(reported(&["+ f", "- f"], true), "M ./, + ./f, - ./f");
    }

    #[test]
    fn unfinished_uploads_are_left_out() {
        let changes = ["+ .quarry-uploads-7", "- a/.quarry-uploads-7/id/00001"];
        assert_eq!(reported(&changes, true), "");
    }
}
