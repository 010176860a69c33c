//! The cached names that a failed mutation may have proved wrong.
//!
//! A mutation fails as soon as another client's change is applied, possibly before the invalidation for that change arrives.
//! `mkdir -p` would then be told that a directory exists, and not find it.

use quarry_common::error::{Code, Error};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Changes, Op};

/// The names of an operation that has failed with `error`, and their directories, whose listings may be cached.
pub(super) fn refuted_by(op: &Op, error: &Error) -> Changes {
    let mut changes = Changes::default();
    if matches!(error.code, Code::Exists | Code::NotFound) {
        changes.names = names_of(op);
        changes.inodes = Vec::from_iter(changes.names.iter().map(|(dir, _)| *dir));
    }
    changes
}

fn names_of(op: &Op) -> Vec<(InodeId, Vec<u8>)> {
    match op {
        Op::List { ops, .. } | Op::Once { ops, .. } => ops.iter().flat_map(names_of).collect(),
        Op::Create { parent, name, .. }
        | Op::Mkdir { parent, name, .. }
        | Op::MkdirInShard { parent, name, .. }
        | Op::MakeNode { parent, name, .. }
        | Op::Symlink { parent, name, .. }
        | Op::Link { parent, name, .. }
        | Op::Unlink { parent, name }
        | Op::Rmdir { parent, name }
        | Op::RemoveTree { parent, name, .. } => vec![(*parent, name.clone())],
        Op::Rename {
            from,
            from_name,
            to,
            to_name,
            ..
        } => vec![(*from, from_name.clone()), (*to, to_name.clone())],
        _ => Vec::new(),
    }
}
