//! Copies records from the shard that owns them to a leader that plans a transaction.
//!
//! The owner adds the records that the planner is likely to want next, so that most plans need one round trip.

use super::message::{self, Request, Response, unexpected};
use crate::shards::link::Host;
use bytes::Bytes;
use quarry_common::acl::{ACCESS, DEFAULT};
use quarry_common::ids::{InodeId, SessionId, ShardId, Version};
use quarry_common::wire::meta::PLACEMENT_XATTR;
use quarry_common::wire::meta::object::OBJECT_XATTR;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::engine::txn::load;
use quarry_metaserver_state::format::keys::{self, SessionKey, SystemKey};
use quarry_metaserver_state::format::records::{
    DentryRecord, Flags, InodeRecord, NumberRecord, Record,
};
use quarry_metaserver_state::sessions::session;
use quarry_metaserver_store::{Family, KvRead, after_prefix, blocking};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

/// The limit on the wants in one request. With a few records each, it takes some milliseconds to answer.
const WANTS_MAX: usize = 1_024;

/// A reply with this many bytes answers no further want.
const REPLY_LEN_MAX: usize = 512 << 10;

/// The limit on the bytes that one plan fetches.
const COPIES_LEN_MAX: usize = 32 << 20;

/// The bytes that a record takes besides its key and value.
const RECORD_OVERHEAD: usize = 16;

/// Something that a dry run lacks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Want {
    /// The record at a key, or its absence.
    Key(Family, Bytes),
    /// The first page of the records from one key to before another.
    Range(Family, Bytes, Bytes),
    /// The session of this user that holds an unnamed inode.
    Holder(InodeId, String),
}

/// The wants of a dry run, by the shard that can answer them.
pub(super) type Wants = BTreeMap<ShardId, BTreeSet<Want>>;

impl Want {
    pub(super) fn inode(inode: InodeId) -> Want {
        Want::Key(Family::Inodes, keys::inode(inode).into())
    }
}

/// A part of one shard's state.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Fetched {
    /// The version of the shard.
    version: Version,
    /// How many wants are answered, counted from the first.
    answered: u32,
    /// `None` for a key that is known to be absent.
    records: BTreeMap<(Family, Bytes), Option<Bytes>>,
    /// The start and end of each range that has no other records than those above.
    ranges: BTreeMap<(Family, Bytes), Bytes>,
    holders: BTreeMap<InodeId, SessionId>,
}

/// The records at the start of a range.
pub(super) struct Page {
    pub records: Vec<(Bytes, Bytes)>,
    /// The first key that the page does not cover.
    pub end: Bytes,
}

impl Page {
    /// Reads the first page of a range.
    pub(super) fn read(state: &dyn KvRead, family: Family, from: &[u8], to: &[u8]) -> Result<Page> {
        // Operations scan removed names only for the first one.
        let count_max = if family == Family::Removed { 4 } else { 512 };
        let mut records = Vec::new();
        let mut end = Bytes::copy_from_slice(to);
        let mut len = 0;
        state.scan(family, from, Some(to), &mut |key, value| {
            let key = Bytes::copy_from_slice(key);
            if records.len() == count_max || len > REPLY_LEN_MAX {
                end = key;
                return ControlFlow::Break(());
            }
            len += value.len();
            records.push((key, Bytes::copy_from_slice(value)));
            ControlFlow::Continue(())
        })?;
        Ok(Page { records, end })
    }
}

impl Fetched {
    /// The record at a key. The outer `None` means that it has not been fetched.
    pub(super) fn get(&self, family: Family, key: &[u8]) -> Option<Option<Bytes>> {
        let key = (family, Bytes::copy_from_slice(key));
        let known = self.records.get(&key).cloned();
        known.or_else(|| self.end_of_range(&key).map(|_| None))
    }

    /// As much of the start of a range as has been fetched.
    pub(super) fn page(&self, family: Family, from: &[u8], to: &[u8]) -> Option<Page> {
        let from = (family, Bytes::copy_from_slice(from));
        let end = self.end_of_range(&from)?;
        let end = Bytes::copy_from_slice(to.min(&end[..]));
        let known = self.records.range(from..(family, end.clone()));
        let records = known.filter_map(|((_, key), value)| Some((key.clone(), value.clone()?)));
        let records = records.collect();
        Some(Page { records, end })
    }

    fn end_of_range(&self, key: &(Family, Bytes)) -> Option<&Bytes> {
        let ((family, _), end) = self.ranges.range(..=key).next_back()?;
        (*family == key.0 && *end > key.1).then_some(end)
    }

    fn len(&self) -> usize {
        let len = |((_, key), value): (&(Family, Bytes), &Option<Bytes>)| {
            RECORD_OVERHEAD + key.len() + value.as_ref().map_or(0, Bytes::len)
        };
        self.records.iter().map(len).sum()
    }

    /// Adds a later reply. Where the two differ, the facts of the plan will not hold.
    fn extend(&mut self, newer: Fetched) {
        self.version = self.version.max(newer.version);
        self.records.extend(newer.records);
        self.ranges.extend(newer.ranges);
        self.holders.extend(newer.holders);
    }
}

/// The records of other shards that one plan has fetched.
#[derive(Debug, Default)]
pub(super) struct Copies {
    shards: BTreeMap<ShardId, Fetched>,
    len: usize,
}

impl Copies {
    pub(super) fn of(&self, shard: ShardId) -> Option<&Fetched> {
        self.shards.get(&shard)
    }

    /// The greatest version of the shards that were asked.
    pub(super) fn version(&self) -> Version {
        let versions = self.shards.values().map(|fetched| fetched.version);
        versions.max().unwrap_or_default()
    }

    pub(super) fn holders(&self) -> BTreeMap<InodeId, SessionId> {
        let all = self.shards.values();
        all.flat_map(|fetched| fetched.holders.clone()).collect()
    }

    /// Fetches all wants, from all shards at once.
    ///
    /// # Errors
    /// `TooBig` beyond the limit of one plan, and those of [`message::call`].
    pub(super) async fn fetch(&mut self, host: &dyn Host, mut wants: Wants) -> Result<()> {
        loop {
            wants.retain(|_, left| !left.is_empty());
            if wants.is_empty() {
                return Ok(());
            }
            let mut requests = Vec::with_capacity(wants.len());
            for (shard, left) in &wants {
                let first = left.iter().take(WANTS_MAX).cloned().collect();
                requests.push((*shard, Request::Fetch(first)));
            }
            let responses = message::call_all(host, requests).await?;
            for ((shard, left), response) in wants.iter_mut().zip(responses) {
                let fetched = match response {
                    Response::Records(fetched) if fetched.answered > 0 => fetched,
                    other => return Err(unexpected(&other)),
                };
                for _ in 0..fetched.answered.min(WANTS_MAX as u32) {
                    left.pop_first();
                }
                self.len += fetched.len();
                self.shards.entry(*shard).or_default().extend(fetched);
            }
            if self.len > COPIES_LEN_MAX {
                let text = format!(
                    "the change reads more than {COPIES_LEN_MAX} bytes from other metadata shards: split it"
                );
                return Err(Error::new(Code::TooBig, text));
            }
        }
    }
}

/// Answers wants in order until the reply is full, and at least the first.
pub(super) fn answer(state: &dyn KvRead, shard: ShardId, wants: &[Want]) -> Result<Fetched> {
    let mut reader = Reader {
        state,
        shard,
        fetched: Fetched::default(),
        len: 0,
        inodes: BTreeSet::new(),
    };
    for want in wants.iter().take(WANTS_MAX) {
        if reader.is_full() {
            break;
        }
        reader.answer(want)?;
        reader.fetched.answered += 1;
    }
    reader.fetched.version = last_version(state)?;
    Ok(reader.fetched)
}

/// The version of the last command that a state has applied.
pub(super) fn last_version(state: &dyn KvRead) -> Result<Version> {
    let key = keys::system(SystemKey::LastVersion);
    let record: Option<NumberRecord> = load(state, Family::System, &key)?;
    Ok(Version(record.unwrap_or_default().0))
}

/// Builds one reply.
struct Reader<'a> {
    state: &'a dyn KvRead,
    shard: ShardId,
    fetched: Fetched,
    len: usize,
    /// The inodes that the reply has, with all that belongs to them.
    inodes: BTreeSet<InodeId>,
}

impl Reader<'_> {
    fn is_full(&self) -> bool {
        self.len > REPLY_LEN_MAX
    }

    fn answer(&mut self, want: &Want) -> Result<()> {
        match want {
            Want::Key(family, key) => {
                if let Some(value) = self.key(*family, key)? {
                    self.follow(*family, key, &value)?;
                }
            }
            Want::Range(family, from, to) => {
                for (key, value) in self.range(*family, from, to)? {
                    self.follow(*family, &key, &value)?;
                }
            }
            Want::Holder(inode, user) => self.holder(*inode, user)?,
        }
        Ok(())
    }

    fn key(&mut self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        let value = self.state.get(family, key)?;
        self.add(family, Bytes::copy_from_slice(key), value.clone());
        Ok(value)
    }

    fn add(&mut self, family: Family, key: Bytes, value: Option<Bytes>) {
        self.len += RECORD_OVERHEAD + key.len() + value.as_ref().map_or(0, Bytes::len);
        self.fetched.records.insert((family, key), value);
    }

    fn range(&mut self, family: Family, from: &[u8], to: &[u8]) -> Result<Vec<(Bytes, Bytes)>> {
        let Page { records, end } = Page::read(self.state, family, from, to)?;
        for (key, value) in &records {
            self.add(family, key.clone(), Some(value.clone()));
        }
        let start = (family, Bytes::copy_from_slice(from));
        self.fetched.ranges.insert(start, end);
        Ok(records)
    }

    /// Adds the inode that a record is or leads to, and the directories above it, as far as they are in this shard.
    fn follow(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<()> {
        let mut inode = match family {
            Family::Inodes => keys::parse_inode(key)?,
            Family::Dentries => DentryRecord::from_bytes(value)?.inode,
            _ => return Ok(()),
        };
        while !self.is_full() && inode.shard() == self.shard && self.inodes.insert(inode) {
            let Some(value) = self.key(Family::Inodes, &keys::inode(inode))? else {
                break;
            };
            let record = InodeRecord::from_bytes(&value)?;
            self.details(inode, &record)?;
            inode = record.parent;
        }
        Ok(())
    }

    /// Adds what operations read besides an inode's record.
    fn details(&mut self, inode: InodeId, record: &InodeRecord) -> Result<()> {
        let prefix = keys::inode(inode);
        let end = after_prefix(&prefix).unwrap_or_default();
        if record.flags.has(Flags::HAS_ATIME) {
            self.key(Family::Atimes, &prefix)?;
        }
        if record.xattr_names_len > 0 {
            for name in [ACCESS, DEFAULT, PLACEMENT_XATTR, OBJECT_XATTR] {
                self.key(Family::Xattrs, &keys::xattr(inode, name))?;
            }
        } else {
            let start = (Family::Xattrs, prefix.clone().into());
            self.fetched.ranges.insert(start, end.clone().into());
        }
        // It may be about to be removed.
        if record.is_directory() && record.entries == 0 {
            self.range(Family::Removed, &prefix, &end)?;
            self.range(Family::Snapshots, &prefix, &end)?;
        }
        Ok(())
    }

    fn holder(&mut self, inode: InodeId, user: &str) -> Result<()> {
        let key = keys::inode(inode);
        let Some(value) = self.key(Family::Inodes, &key)? else {
            return Ok(());
        };
        self.follow(Family::Inodes, &key, &value)?;
        if InodeRecord::from_bytes(&value)?.links > 0 {
            return Ok(());
        }
        // Most often it is the holder of the previous inode, which saves a pass over all sessions.
        let previous = self.fetched.holders.values().next_back().copied();
        if let Some(id) = previous
            && self.add_if_holder(id, inode)?
        {
            return Ok(());
        }
        for (id, record) in blocking(|| session::all(self.state))? {
            if record.user == user && self.add_if_holder(id, inode)? {
                break;
            }
        }
        Ok(())
    }

    fn add_if_holder(&mut self, id: SessionId, inode: InodeId) -> Result<bool> {
        let key = keys::session(id, SessionKey::Unnamed(inode));
        let Some(value) = self.state.get(Family::Sessions, &key)? else {
            return Ok(false);
        };
        self.add(Family::Sessions, key.into(), Some(value));
        self.key(Family::Sessions, &keys::session(id, SessionKey::Record))?;
        self.fetched.holders.insert(inode, id);
        Ok(true)
    }
}
