//! Cache invalidations that the leader pushes to clients.
//!
//! A client opens a `Push` stream to the leader: its invalidation stream. From then on, the leader tracks
//! every inode and every name that a reply on the same connection exposes, until it has sent one invalidation
//! for it. [`shown_by_read`] and [`shown_by_op`] define what a reply exposes, both for the leader, which
//! tracks it, and for the client, which caches it.

use super::delegation::{DelegationOp, DelegationReply};
use crate::error::{Code, Error};
use crate::ids::InodeId;
use crate::limits::PUSHED_AT_ONCE_MAX;
use crate::wire::meta::border::{Border, BorderRead};
use crate::wire::meta::files::{FileRead, FileReply};
use crate::wire::meta::{
    Attr, FileKind, GatewayAnswer, Op, OpReply, Read, ReadReply, RenameMode, View,
};
use serde::{Deserialize, Serialize};

pub use crate::wire::meta::op::properties::left_by_op;

/// The name that stands for the right to search its directory. It is shown to a client that asks for that right and has
/// it. It changes with the directory's mode, owners and ACL, and so far less often than the inode.
pub const SEARCH_RIGHT: &[u8] = b"";

/// The name that stands for all names in its directory, including missing ones. It is registered with each of them, and
/// invalidated when the directory is delegated. Clients understand it from revision 5 on.
#[doc(hidden)]
pub const ALL_NAMES: &[u8] = b"/";

/// Items that have changed, and must be dropped from caches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// Inodes: their attributes, extended attributes, contents.
    pub inodes: Vec<InodeId>,
    /// Directory entries, including negative ones.
    pub names: Vec<(InodeId, Vec<u8>)>,
}

impl Changes {
    /// The number of inodes and names.
    pub fn len(&self) -> usize {
        self.inodes.len() + self.names.len()
    }

    /// Whether nothing changed.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Takes as many as fit into one message.
    pub fn take_some(&mut self) -> Changes {
        let names = self.names.len().min(PUSHED_AT_ONCE_MAX);
        let inodes = self.inodes.len().min(PUSHED_AT_ONCE_MAX - names);
        Changes {
            inodes: self.inodes.drain(..inodes).collect(),
            names: self.names.drain(..names).collect(),
        }
    }
}

/// Returns the registrations of items that a client has evicted, in two steps.
///
/// A reply that shows an offered item again withdraws it from the offer. The client takes care of earlier replies between
/// the steps. So either step may be lost, delayed or repeated.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Release {
    /// Replaces the stream's offer. The items stay registered. Reply: `Offered`.
    Offer(Changes),
    /// Ends the registrations that are left in an offer, except for `kept`. Reply: `Noted`.
    Confirm { offer: u64, kept: Changes },
}

impl Release {
    /// The limit on the items of one step, which hold the leader's table for about a millisecond.
    pub const ITEMS_MAX: usize = 2_048;
}

/// From the leader to a client, on a `Push` stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Push {
    /// Answers the `Ping` with this number. When that arrived, the metaserver was the leader and knew the stream.
    Pong(u64),
    /// Another client has changed cached items. Its reply waits for `Told`, or for the end of this stream.
    Changed {
        /// Counts up from 1.
        number: u64,
        /// The changed items.
        changes: Changes,
    },
    /// A transaction across shards is about to change cached items. From revision 4 on.
    #[doc(hidden)]
    Evict(Changes),
}

/// From a client to the leader, on a `Push` stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PushReply {
    /// Asks for a `Pong` with this number.
    Ping(u64),
    /// Acknowledges the invalidations up to this number.
    Told(u64),
    /// Confirms the oldest unconfirmed `Evict`.
    #[doc(hidden)]
    Evicted,
}

/// The invalidations in a reply to a client that has an invalidation stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watched {
    /// The cached items that this request changed. No other client has changed them since they were cached.
    pub here: Changes,
    /// The items in the reply that other clients have changed since they were read.
    pub since: Changes,
    /// The new attributes of the inodes in `here`, except unlinked ones. The client usually needs them next.
    pub after: Vec<Attr>,
}

/// An item of the namespace that a reply exposes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Shown<'a> {
    /// An inode, with its attributes if the reply has them.
    Inode(InodeId, Option<&'a Attr>),
    /// A name in a directory, and its inode. `None` is a negative entry.
    Name(InodeId, &'a [u8], Option<InodeId>),
    /// A rename: `to` now refers to the inode that `from` referred to.
    Moved {
        /// The old name.
        from: (InodeId, &'a [u8]),
        /// The new name.
        to: (InodeId, &'a [u8]),
    },
    /// The source of a rename, gone if the request changed it. A rename between two links of one file keeps both.
    Left(InodeId, &'a [u8]),
}

/// The live items that the reply to a read exposes. Snapshots expose none: they are immutable, and share inode ids.
pub fn shown_by_read<'a>(read: &'a Read, reply: Result<&'a ReadReply, &Error>) -> Vec<Shown<'a>> {
    if read.view() != View::Live {
        return Vec::new();
    }
    match (read, reply) {
        (Read::Lookup { parent, name, .. }, Ok(ReadReply::Attr(attr))) => {
            named(*parent, name, attr).into()
        }
        (Read::Lookup { parent, name, .. }, Err(error)) if error.code == Code::NotFound => {
            vec![Shown::Name(*parent, name, None)]
        }
        (_, Ok(ReadReply::Files(FileReply::File { attr, .. })))
        | (
            Read::Border {
                read: BorderRead::Path(_),
                ..
            },
            Ok(ReadReply::Attr(attr)),
        ) => vec![of_attr(attr)],
        (_, Ok(ReadReply::Gateway(GatewayAnswer::Describe(found)))) => vec![of_attr(&found.attr)],
        (_, Ok(ReadReply::Border(border))) => shown_at_border(read, border),
        (Read::Stat { .. }, Ok(ReadReply::Attrs(attrs))) => {
            attrs.iter().flatten().map(of_attr).collect()
        }
        (Read::Open { inode, want, .. }, Ok(ReadReply::Opened { attr, .. }))
            if attr.kind == FileKind::Directory && want & 1 != 0 =>
        {
            vec![Shown::Name(*inode, SEARCH_RIGHT, None), of_attr(attr)]
        }
        // Entries without attributes are not cached.
        (Read::List { dir, .. }, Ok(ReadReply::Page(page)))
        | (
            Read::Files {
                read: FileRead::List { dir, .. },
                ..
            },
            Ok(ReadReply::Files(FileReply::Page { page, .. })),
        ) => page
            .entries
            .iter()
            .filter_map(|entry| Some((&entry.name, entry.attr.as_ref()?)))
            .flat_map(|(name, attr)| named(*dir, name, attr))
            .collect(),
        (
            Read::Extents { inode, .. }
            | Read::GetXattr { inode, .. }
            | Read::ListXattr { inode, .. }
            | Read::Snapshots { dir: inode, .. },
            _,
        ) => vec![Shown::Inode(*inode, None)],
        _ => Vec::new(),
    }
}

/// A shard shows the names of its remote entries, and the shards of the inodes show their attributes.
fn shown_at_border<'a>(read: &'a Read, border: &'a Border) -> Vec<Shown<'a>> {
    match (read, border) {
        (Read::Lookup { parent, name, .. }, Border::Path(cursor)) => {
            vec![Shown::Name(*parent, name, Some(cursor.at))]
        }
        (
            Read::List { dir, .. }
            | Read::Files {
                read: FileRead::List { dir, .. },
                ..
            },
            Border::Page { page, .. },
        ) => {
            let mut shown = Vec::new();
            for entry in &page.entries {
                shown.push(Shown::Name(*dir, &entry.name, Some(entry.inode)));
                shown.extend(entry.attr.as_ref().map(of_attr));
            }
            shown
        }
        _ => Vec::new(),
    }
}

/// The items that the reply to an operation exposes.
pub fn shown_by_op<'a>(op: &'a Op, reply: &'a OpReply) -> Vec<Shown<'a>> {
    match (op, reply) {
        (Op::List { ops, .. } | Op::Once { ops, .. }, OpReply::List(replies)) => {
            let each = ops.iter().zip(replies);
            each.flat_map(|(op, reply)| shown_by_op(op, reply))
                .collect()
        }
        (
            Op::Create { parent, name, .. }
            | Op::Mkdir { parent, name, .. }
            | Op::MkdirInShard { parent, name, .. }
            | Op::MakeNode { parent, name, .. }
            | Op::Symlink { parent, name, .. }
            | Op::Link { parent, name, .. }
            | Op::Undelete {
                to: parent,
                to_name: name,
                ..
            },
            OpReply::Attr(attr) | OpReply::Made { attr, .. },
        ) => named(*parent, name, attr).into(),
        (
            Op::Delegation(DelegationOp::Mkdir { parent, name, .. }),
            OpReply::Delegation(DelegationReply::Made { attr, .. }),
        ) => named(*parent, name, attr).into(),
        (Op::Publish(publish), OpReply::Attr(attr)) => {
            named(publish.parent, &publish.name, attr).into()
        }
        (
            Op::Rename {
                from,
                from_name,
                to,
                to_name,
                mode,
            },
            OpReply::Nothing,
        ) => {
            let from = (*from, &from_name[..]);
            let to = (*to, &to_name[..]);
            let there = Shown::Moved { from, to };
            match mode {
                RenameMode::Exchange => vec![there, Shown::Moved { from: to, to: from }],
                RenameMode::Replace | RenameMode::NoReplace => {
                    vec![there, Shown::Left(from.0, from.1)]
                }
            }
        }
        (
            Op::Unlink { parent, name }
            | Op::Rmdir { parent, name }
            | Op::RemoveTree { parent, name, .. },
            OpReply::Nothing,
        ) => vec![Shown::Name(*parent, name, None)],
        (_, OpReply::Attr(attr) | OpReply::Made { attr, .. } | OpReply::Appended { attr, .. }) => {
            vec![of_attr(attr)]
        }
        _ => Vec::new(),
    }
}

fn of_attr(attr: &Attr) -> Shown<'_> {
    Shown::Inode(attr.inode, Some(attr))
}

fn named<'a>(parent: InodeId, name: &'a [u8], attr: &'a Attr) -> [Shown<'a>; 2] {
    [Shown::Name(parent, name, Some(attr.inode)), of_attr(attr)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;
    use crate::limits::NAME_LEN_MAX;

    #[test]
    fn invalidations_are_split_into_messages_without_loss() {
        let names = (0..500).map(|inode| (InodeId(inode), vec![7; NAME_LEN_MAX]));
        let mut changes = Changes {
            inodes: (0..500).map(|inode| InodeId(u64::MAX - inode)).collect(),
            names: names.collect(),
        };
        let (whole, mut parts) = (changes.clone(), Changes::default());
        while !changes.is_empty() {
            let some = changes.take_some();
            let push = Push::Changed {
                number: u64::MAX,
                changes: some.clone(),
            };
            assert!(codec::encode(&push).len() <= usize::from(u16::MAX));
            parts.inodes.extend(some.inodes);
            parts.names.extend(some.names);
        }
        assert_eq!(parts, whole);
    }

    #[test]
    fn an_exchange_shows_both_names() {
        let op = Op::Rename {
            from: InodeId(1),
            from_name: b"a".to_vec(),
            to: InodeId(2),
            to_name: b"b".to_vec(),
            mode: RenameMode::Exchange,
        };
        let (a, b) = ((InodeId(1), &b"a"[..]), (InodeId(2), &b"b"[..]));
        let both = [
            Shown::Moved { from: a, to: b },
            Shown::Moved { from: b, to: a },
        ];
        assert_eq!(shown_by_op(&op, &OpReply::Nothing), both);
    }
}
