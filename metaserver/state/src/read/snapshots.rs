//! Lists and compares snapshots, and reports the space that they use.

use super::{Reader, part};
use crate::engine::history::{self, AtSnapshot, Table};
use crate::engine::txn::load;
use crate::format::access_mask::AccessMask;
use crate::format::history_records::CoverRecord;
use crate::format::keys::{self, CoverKey};
use crate::format::records::{InodeRecord, NumberRecord, Record};
use crate::namespace::undelete;
use crate::ops::history::schedules;
use quarry_common::ids::{InodeId, Version};
use quarry_common::limits::SETTLED_MAX;
use quarry_common::wire::meta::{ReadReply, Settled, SnapshotUsage, Touched};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, after_prefix, try_scan};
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
        let some = found.into_iter().take_while(|(_, record)| {
            let fits = len < PAGE_LEN;
            len += record.name.len() + record.holds.iter().map(String::len).sum::<usize>();
            fits
        });
        let told = some.map(|(at, record)| record.told(dir, at));
        Ok(ReadReply::Snapshots(told.collect()))
    }

    /// The schedules of a directory in which the caller may look up names, or all for a superuser.
    pub(super) fn schedules(&self, dir: Option<InodeId>) -> Result<ReadReply> {
        match dir {
            Some(dir) => {
                let record = self.directory(dir)?;
                self.check(dir, &record, AccessMask::SEARCH)?;
            }
            None if self.caller.superuser => {}
            None => {
                let text = "only an admin may list all schedules: specify a directory";
                return Err(Error::new(Code::NotPermitted, text));
            }
        }
        let all = schedules::schedules(self.state, dir)?.into_iter();
        let told = all.map(|(dir, number, record)| record.told(dir, number));
        Ok(ReadReply::Schedules(told.collect()))
    }

    /// What may differ between two snapshots of a directory, with names only where the caller may list them.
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
            let (touched, next) = (Vec::new(), None);
            return Ok(ReadReply::Touched { touched, next });
        }
        let mut reply = history::touched(self.state, dir, (older, newer), after)?;
        if let ReadReply::Touched { touched, .. } = &mut reply {
            self.leave_out_hidden(older, touched)?;
        }
        Ok(reply)
    }

    /// Leaves out names in directories that the caller could not list in a snapshot.
    fn leave_out_hidden(&self, at: Version, touched: &mut Vec<Touched>) -> Result<()> {
        let then = Reader {
            state: &AtSnapshot::new(self.state, at),
            caller: self.caller,
            snapshot: None,
        };
        let mut may_list: BTreeMap<InodeId, bool> = BTreeMap::new();
        for one in touched.iter() {
            if let Touched::Name(dir, _) = one
                && !may_list.contains_key(dir)
            {
                let may = match then.found(*dir) {
                    Ok(record) => then.permits(*dir, &record, AccessMask::READ)?,
                    Err(error) if error.code == Code::Stale => false,
                    Err(error) => return Err(error),
                };
                may_list.insert(*dir, may);
            }
        }
        touched.retain(|one| match one {
            Touched::Inode(_) => true,
            Touched::Name(dir, _) => may_list.get(dir) == Some(&true),
        });
        Ok(())
    }

    /// Bytes that are kept for the snapshots of a directory, from counters: one a cover and snapshot.
    pub(super) fn snapshot_usage(&self, dir: InodeId) -> Result<ReadReply> {
        let own = history::list(self.state, dir, Version(0), usize::MAX)?;
        let mut alone: BTreeMap<Version, u64> = own.iter().map(|(at, _)| (*at, 0)).collect();
        let all = Table::load(self.state, Version(0))?;
        let (mut usage, mut counts) = (SnapshotUsage::default(), Vec::new());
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
            // Those that show these bytes.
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
        let scheduled = schedules::schedules(self.state, None)?;
        let own = table
            .directories()
            .chain(scheduled.iter().map(|(dir, ..)| *dir));
        let own: BTreeSet<InodeId> = own.chain(undelete::with_periods(self.state)?).collect();
        // Whether the way up from a directory leads to the top.
        let mut is_inside = BTreeMap::new();
        for dir in own {
            let (mut way, mut at) = (Vec::new(), dir);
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
        let settled = inside.map(|(dir, _)| Settled {
            dir,
            snapshots: table.of(dir).is_some(),
        });
        let settled: Vec<Settled> = settled.collect();
        check_settled(settled.len())?;
        Ok(ReadReply::Settled(settled))
    }
}

/// Fails with `TooBig` if a reply cannot list so many directories with settings.
pub fn check_settled(count: usize) -> Result<()> {
    if count > SETTLED_MAX {
        let text = format!(
            "more than {SETTLED_MAX} directories below it have snapshots, schedules or an \
             undelete policy, or contain one that does: process its subdirectories one at a \
             time"
        );
        return Err(Error::new(Code::TooBig, text));
    }
    Ok(())
}
