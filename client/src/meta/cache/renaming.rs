//! The names that this client's unanswered requests are moving.
//!
//! Only its reply invalidates a client's own change, and other clients can build on the change before that arrives. Their
//! invalidations cover one name of a rename but not the other, so the cache shows neither until the reply.

use quarry_common::ids::InodeId;
use quarry_common::wire::meta::Op;
use std::collections::HashMap;

/// A name that a request moves, or `None` for any name.
pub(super) type Place = Option<(InodeId, Vec<u8>)>;

pub(super) fn places(op: &Op) -> Vec<Place> {
    match op {
        Op::List { ops, .. } | Op::Once { ops, .. } => ops.iter().flat_map(places).collect(),
        Op::Rename {
            from,
            from_name,
            to,
            to_name,
            ..
        } => vec![
            Some((*from, from_name.clone())),
            Some((*to, to_name.clone())),
        ],
        // Only the leader resolves its paths.
        Op::Transact(transaction) if !transaction.steps.is_empty() => vec![None],
        _ => Vec::new(),
    }
}

#[derive(Debug, Default)]
pub(super) struct Renaming {
    /// By directory, with one entry for each request.
    names: HashMap<InodeId, Vec<Vec<u8>>>,
    anywhere: usize,
}

impl Renaming {
    pub fn begin(&mut self, places: &[Place]) {
        for place in places {
            match place {
                Some((dir, name)) => self.names.entry(*dir).or_default().push(name.clone()),
                None => self.anywhere += 1,
            }
        }
    }

    pub fn end(&mut self, places: &[Place]) {
        for place in places {
            let Some((dir, name)) = place else {
                self.anywhere -= 1;
                continue;
            };
            let names = self.names.entry(*dir).or_default();
            if let Some(index) = names.iter().position(|known| known == name) {
                names.swap_remove(index);
            }
            if names.is_empty() {
                self.names.remove(dir);
            }
        }
    }

    /// Whether a request may be moving this name, or with `None` any name in the directory.
    pub fn affects(&self, dir: InodeId, name: Option<&[u8]>) -> bool {
        let mut names = self.names.get(&dir).into_iter().flatten();
        self.anywhere > 0 || names.any(|known| name.is_none_or(|name| name == known))
    }
}
