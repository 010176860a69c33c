//! Walks a part of a tree, and adds up its entries by owner.

use super::Reader;
use crate::format::access_mask::AccessMask;
use crate::format::records::InodeRecord;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::FileKind;
use quarry_common::wire::meta::owners::{Owners, Share, Task};
use quarry_common::{Code, Result};

/// The directories and entries that one request visits, which takes some milliseconds.
const VISITED_MAX: usize = if cfg!(test) { 4 } else { 4_096 };

fn count(found: &mut Owners, record: &InodeRecord) {
    found.shares.entry(record.uid).or_default().add(Share {
        bytes: if record.kind == FileKind::File { record.size } else { 0 },
        files: (!record.is_directory()).into(),
        directories: record.is_directory().into(),
    });
}

impl Reader<'_> {
    pub(super) fn owners(&self, tasks: &[Task]) -> Result<Owners> {
        let mut found = Owners::default();
        let mut tasks = tasks.to_vec();
        let mut left = VISITED_MAX;
        while left > 0
            && let Some(Task { inode: dir, after }) = tasks.pop()
        {
            left -= 1;
            let record = match self.inode(dir) {
                Err(error) if error.code == Code::Stale => continue,
                record => record?,
            };
            if after.is_none() {
                count(&mut found, &record);
            }
            if !record.is_directory() {
                continue;
            } else if !self.permits(dir, &record, AccessMask::LIST)? {
                found.denied += 1;
                continue;
            }
            let mut records = Vec::new();
            let keep = |_: InodeId, record| {
                records.push(record);
                Ok(())
            };
            let page = self.entries(dir, after.as_deref(), left as u32, true, keep)?;
            left = left.saturating_sub(page.entries.len());
            if let Some(last) = page.entries.last().filter(|_| page.more) {
                tasks.push(Task {
                    inode: dir,
                    after: Some(last.name.clone()),
                });
            }
            for (entry, record) in page.entries.into_iter().zip(records) {
                let inode = entry.inode;
                match record {
                    None => found.rest.push(Task { inode, after: None }),
                    Some(record) if record.is_directory() => {
                        tasks.push(Task { inode, after: None })
                    }
                    Some(record) if record.parent == dir && record.name == entry.name => {
                        count(&mut found, &record)
                    }
                    Some(_) => {}
                }
            }
        }
        found.rest.extend(tasks);
        Ok(found)
    }
}
