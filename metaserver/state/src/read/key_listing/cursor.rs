//! Yields the entries of one directory in key order.
//!
//! Entries are stored in the order of their names. The key of a directory ends in `/`, so it sorts after the names that
//! continue its name with a smaller byte: `a+`, `a.b/`, `a/`, `a1`. The cursor therefore holds each directory back until
//! the scan has passed its key.

use crate::engine::txn::load;
use crate::format::keys;
use crate::format::records::{DentryRecord, Record};
use quarry_common::Result;
use quarry_common::ids::InodeId;
use quarry_common::limits::NAME_LEN_MAX;
use quarry_common::wire::meta::FileKind;
use quarry_metaserver_store::{Family, KvRead, after_prefix, try_scan};
use std::collections::VecDeque;
use std::ops::ControlFlow;

/// Entries per scan. A listing has a cursor for each level, and may end before it has used what they have read.
const BATCH: usize = 32;

/// A position in a directory.
pub(super) struct Cursor {
    /// The key of the directory itself.
    dir_key: Vec<u8>,
    /// Where the next scan starts, or `None` after the last one.
    scan_from: Option<Vec<u8>>,
    scan_to: Option<Vec<u8>>,
    /// Names that were scanned and not examined yet.
    scanned: VecDeque<(Vec<u8>, DentryRecord)>,
    /// Directories that are held back, as `name/`. Each name is a prefix of the next, so the last has the smallest key.
    held: Vec<(Vec<u8>, DentryRecord)>,
}

impl Cursor {
    /// Starts at the first entry whose name begins with `name_prefix`, and whose key is at least `from` or is the
    /// directory that `from` lies in. `from` is relative to `dir`.
    pub(super) fn open(
        state: &dyn KvRead,
        dir: InodeId,
        dir_key: &[u8],
        name_prefix: &[u8],
        from: &[u8],
    ) -> Result<Cursor> {
        let from = from.max(name_prefix);
        let from = match from.iter().position(|byte| *byte == b'/') {
            Some(slash) => &from[..=slash],
            None => from,
        };
        // These directories are due although the scan starts after their names.
        let mut held = Vec::new();
        for (len, byte) in from.iter().enumerate().take(NAME_LEN_MAX + 1) {
            let name = &from[..len];
            if *byte > b'/' || name.is_empty() || !name.starts_with(name_prefix) {
                continue;
            }
            let found = load::<DentryRecord>(state, Family::Dentries, &keys::dentry(dir, name))?;
            if let Some(dentry) = found.filter(|dentry| dentry.kind == FileKind::Directory) {
                held.push(([name, b"/".as_slice()].concat(), dentry));
            }
        }
        Ok(Cursor {
            dir_key: dir_key.to_vec(),
            scan_from: Some(keys::dentry(dir, from)),
            scan_to: after_prefix(&keys::dentry(dir, name_prefix)),
            scanned: VecDeque::new(),
            held,
        })
    }

    /// Returns the next entry with its whole key.
    pub(super) fn pop(&mut self, state: &dyn KvRead) -> Result<Option<(Vec<u8>, DentryRecord)>> {
        let found = loop {
            if self.scanned.is_empty() {
                self.scan(state)?;
            }
            let is_held_due = match (self.held.last(), self.scanned.front()) {
                (Some((held, _)), Some((name, _))) => held < name,
                (held, _) => held.is_some(),
            };
            if is_held_due {
                break self.held.pop();
            }
            match self.scanned.pop_front() {
                Some((mut name, dentry)) if dentry.kind == FileKind::Directory => {
                    name.push(b'/');
                    self.held.push((name, dentry));
                }
                other => break other,
            }
        };
        Ok(found
            .map(|(name, dentry)| ([self.dir_key.as_slice(), name.as_slice()].concat(), dentry)))
    }

    fn scan(&mut self, state: &dyn KvRead) -> Result<()> {
        let Some(from) = self.scan_from.take() else {
            return Ok(());
        };
        let to = self.scan_to.as_deref();
        try_scan(state, Family::Dentries, &from, to, |key, value| {
            if self.scanned.len() == BATCH {
                self.scan_from = Some(key.to_vec());
                return Ok(ControlFlow::Break(()));
            }
            let (_, name) = keys::parse_dentry(key)?;
            let dentry = DentryRecord::from_bytes(value)?;
            self.scanned.push_back((name.to_vec(), dentry));
            Ok(ControlFlow::Continue(()))
        })
    }
}
