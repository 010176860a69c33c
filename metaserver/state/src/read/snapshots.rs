//! Lists and compares snapshots, and reports the space that they use.

use super::{Reader, part};
use crate::engine::history::{self, AtSnapshot, Table};
use crate::engine::txn::load;
use crate::format::access_mask::AccessMask;
use crate::format::history_records::CoverRecord;
use crate::format::keys::{self, CoverKey};
use crate::format::records::{InodeRecord, NumberRecord, Record};
use crate::namespace::subtrees;
use crate::ops::history::schedules;
use crate::ops::settings;
use quarry_common::ids::{InodeId, Version};
use quarry_common::limits::SETTLED_MAX;
use quarry_common::wire::meta::cursor::is_cursor;
use quarry_common::wire::meta::{ReadReply, Settled, SnapshotUsage, Touched};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, after_prefix, try_scan};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

/// The limit on snapshots per reply.
const PAGE: usize = 1_000;

/// A page ends after this many bytes of snapshot names and hold names.
const PAGE_LEN: usize = 1 << 20;

impl Reader<'_> {
    /// The snapshots of a directory, with the sizes of this shard's inodes.
    pub(super) fn snapshots(&self, dir: InodeId, after: Version) -> Result<ReadReply> {
        let found = history::list(self.state, dir, after, PAGE)?;
        let mut len = 0;
        let page = found.into_iter().take_while(|(_, record)| {
            let fits = len < PAGE_LEN;
            len += record.name.len() + record.holds.iter().map(String::len).sum::<usize>();
            fits
        });
        let listed = page.map(|(at, record)| record.told(dir, at));
        Ok(ReadReply::Snapshots(listed.collect()))
    }

    /// The schedules of a directory in which the caller may look up names, or all for a superuser.
    pub(super) fn schedules(&self, dir: Option<InodeId>) -> Result<ReadReply> {
        match dir {
            Some(dir) => {
                let record = self.directory(dir)?;
                self.check_inside(dir, &record, AccessMask::SEARCH)?;
            }
            None if self.caller.superuser => {}
            None => {
                let text = "only an admin may list all schedules: specify a directory";
                return Err(Error::new(Code::NotPermitted, text));
            }
        }
        let all = schedules::schedules(self.state, dir)?.into_iter();
        let listed = all.map(|(dir, number, record)| record.told_to(self.caller, dir, number));
        Ok(ReadReply::Schedules(listed.collect()))
    }

    /// The entries that may differ between two snapshots of a directory, with only those names that the caller can list
    /// in one of the two.
    pub(super) fn touched(
        &self,
        dir: InodeId,
        (older, newer): (Version, Option<Version>),
        after: Option<&[u8]>,
    ) -> Result<ReadReply> {
        if after.and_then(part::parse_cursor).is_some() {
            // This shard's pages are over. It still decides whether the snapshots exist.
            for at in [Some(older), newer].into_iter().flatten() {
                history::find(self.state, dir, at)?;
            }
            let touched = Vec::new();
            let next = None;
            return Ok(ReadReply::Touched { touched, next });
        }
        let mut reply = history::touched(self.state, dir, (older, newer), after)?;
        if let ReadReply::Touched { touched, .. } = &mut reply {
            let viewer = Reader {
                caller: &subtrees::throughout_snapshot(self.state, self.caller, dir)?,
                state: self.state,
                snapshot: None,
            };
            let old = viewer.listable(&AtSnapshot::new(self.state, older), touched)?;
            let new = match newer {
                Some(newer) => viewer.listable(&AtSnapshot::new(self.state, newer), touched)?,
                None => self.listable(self.state, touched)?,
            };
            touched.retain(|one| {
                matches!(one, Touched::Inode(_)) || old.contains(one) || new.contains(one)
            });
        }
        Ok(reply)
    }

    /// The names in `touched` that a listing of their directory in `state` shows to the caller.
    fn listable(&self, state: &dyn KvRead, touched: &[Touched]) -> Result<BTreeSet<Touched>> {
        let side = Reader {
            state,
            caller: self.caller,
            snapshot: None,
        };
        let mut may_list = BTreeMap::new();
        let mut names = BTreeSet::new();
        for one in touched {
            let Touched::Name(dir, name) = one else {
                continue;
            };
            let may = match may_list.entry(*dir) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(new) => *new.insert(match side.found(*dir) {
                    Ok(record) => side.permits(*dir, &record, AccessMask::READ)?,
                    Err(error) if error.code == Code::Stale => false,
                    Err(error) => return Err(error),
                }),
            };
            if may
                && state
                    .get(Family::Dentries, &keys::dentry(*dir, name))?
                    .is_some()
            {
                names.insert(one.clone());
            }
        }
        Ok(names)
    }

    /// The bytes that the snapshots of a directory keep, from the counters per cover and snapshot.
    pub(super) fn snapshot_usage(&self, dir: InodeId) -> Result<ReadReply> {
        let own = history::list(self.state, dir, Version(0), usize::MAX)?;
        let mut alone: BTreeMap<Version, u64> = own.iter().map(|(at, _)| (*at, 0)).collect();
        let all = Table::load(self.state, Version(0))?;
        let mut usage = SnapshotUsage::default();
        let mut counts = Vec::new();
        let prefix = keys::bytes_of_covers();
        let to = after_prefix(&prefix);
        try_scan(
            self.state,
            Family::Covers,
            &prefix,
            to.as_deref(),
            |key, value| {
                if let CoverKey::Bytes(oldest, id) = keys::parse_cover(key)?
                    && alone.contains_key(&oldest)
                {
                    counts.push((oldest, id, NumberRecord::from_bytes(value)?.0));
                }
                Ok(ControlFlow::Continue(()))
            },
        )?;
        for (oldest, id, bytes) in counts {
            let key = keys::cover(CoverKey::Record(id));
            let cover: Option<CoverRecord> = load(self.state, Family::Covers, &key)?;
            let cover = cover.ok_or_else(|| Error::bug("a cover is counted but has no record"))?;
            // The snapshots that show these bytes.
            let mut showing = cover
                .snapshots
                .iter()
                .filter(|at| **at >= oldest && all.has(**at));
            if showing.clone().all(|at| alone.contains_key(at)) {
                usage.together += bytes;
            }
            if let (Some(only), None) = (showing.next(), showing.next()) {
                *alone.entry(*only).or_default() += bytes;
            }
        }
        usage.alone = alone.into_iter().collect();
        Ok(ReadReply::SnapshotUsage(usage))
    }

    /// Directories of a tree that have settings of their own, and those that lead to them.
    pub(super) fn settled(&self, top: InodeId) -> Result<ReadReply> {
        let table = Table::load(self.state, Version(0))?;
        let own = table.directories().chain(settings::indexed(self.state)?);
        let own: BTreeSet<InodeId> = own.collect();
        // Whether each visited directory is inside the tree.
        let mut is_inside = BTreeMap::new();
        for dir in own {
            let mut way = Vec::new();
            let mut at = dir;
            let inside = loop {
                if let Some(known) = is_inside.get(&at) {
                    break *known;
                }
                way.push(at);
                let record: Option<InodeRecord> =
                    load(self.state, Family::Inodes, &keys::inode(at))?;
                match record.map(|record| record.parent) {
                    _ if at == top => break true,
                    Some(parent) if parent != at => at = parent,
                    _ => break false,
                }
            };
            is_inside.extend(way.into_iter().map(|dir| (dir, inside)));
        }
        let inside = is_inside.into_iter().filter(|(_, inside)| *inside);
        let settled = inside.map(|(dir, _)| {
            // Cursors do not count, and only a directory's own shard has the names.
            let mut snapshots = false;
            for at in table.of(dir).iter().flat_map(|all| all.iter()) {
                snapshots = snapshots || {
                    let name = history::find(self.state, dir, *at)?.name;
                    !name.is_empty() && !is_cursor(&name)
                };
            }
            Ok(Settled { dir, snapshots })
        });
        let settled: Vec<Settled> = settled.collect::<Result<_>>()?;
        check_settled(settled.len())?;
        Ok(ReadReply::Settled(settled))
    }
}

/// Fails with `TooBig` if a reply cannot list so many directories with settings.
pub fn check_settled(count: usize) -> Result<()> {
    if count > SETTLED_MAX {
        let text = format!(
            "more than {SETTLED_MAX} directories below it have snapshots, schedules, a quota or an \
             undelete policy, or contain one that does: process its subdirectories one at a \
             time"
        );
        return Err(Error::new(Code::TooBig, text));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{World, root, user};
    use quarry_common::wire::meta::{Op, OpReply, Read, SetAttr};

    fn snapshot(world: &mut World, dir: InodeId, name: &str) -> Version {
        let name = name.as_bytes().to_vec();
        match world.op(&root(), Op::TakeSnapshot { dir, name }).unwrap() {
            OpReply::Snapshot(snapshot) => snapshot.at,
            other => panic!("{other:?}"),
        }
    }

    /// The touched names that an ordinary user gets, sorted.
    fn names(world: &World, dir: InodeId, older: Version, newer: Option<Version>) -> Vec<String> {
        let (mut names, mut after) = (BTreeSet::new(), None);
        loop {
            let read = Read::Touched {
                dir,
                older,
                newer,
                after,
            };
            let Ok(ReadReply::Touched { touched, next }) = world.read(&user(7, &[7]), read) else {
                panic!("no list of changes")
            };
            for one in touched {
                if let Touched::Name(_, name) = one {
                    names.insert(String::from_utf8(name).unwrap());
                }
            }
            if next.is_none() {
                return names.into_iter().collect();
            }
            after = next;
        }
    }

    #[test]
    fn a_diff_has_only_the_names_that_a_listing_of_either_side_shows() {
        for (before, after, expected) in [
            (0o755, 0o755, vec!["new", "old"]),
            (0o755, 0o711, vec!["old"]),
            (0o711, 0o755, vec!["new"]),
            (0o711, 0o700, vec![]),
        ] {
            let world = &mut World::in_memory();
            let top = world
                .mkdir(&root(), InodeId::ROOT, "top", 0o755)
                .unwrap()
                .inode;
            let inode = world.mkdir(&root(), top, "dir", before).unwrap().inode;
            world.put(inode, "old", b"");
            let older = snapshot(world, top, "older");
            world.unlink(&root(), inode, "old").unwrap();
            world.put(inode, "transient", b"");
            snapshot(world, top, "between");
            world.unlink(&root(), inode, "transient").unwrap();
            let set = SetAttr {
                mode: Some(after),
                ..SetAttr::default()
            };
            world.op(&root(), Op::SetAttr { inode, set }).unwrap();
            world.put(inode, "new", b"");
            for newer in [Some(snapshot(world, top, "newer")), None] {
                assert_eq!(
                    names(world, top, older, newer),
                    expected,
                    "{before:o} to {after:o}"
                );
            }
        }
    }
}
