//! Lists a tree in [key order](quarry_common::wire::meta::key_listing), a page at a time. A page costs the same
//! wherever it starts, and no state is kept between pages.

mod cursor;
#[cfg(test)]
mod tests;

use super::Reader;
use crate::kv::Family;
use crate::state::access::{self, AccessMask};
use crate::state::ops::xattrs::check_may_get;
use crate::state::records::{InodeRecord, XattrRecord};
use crate::state::text::quoted;
use crate::state::txn::load;
use crate::state::{acls, keys};
use cursor::Cursor;
use quarry_common::ids::InodeId;
use quarry_common::limits::{MESSAGE_LEN_MAX, NAME_LEN_MAX, XATTR_LEN_MAX};
use quarry_common::wire::meta::FileKind;
use quarry_common::wire::meta::key_listing::{
    KEY_LEN_MAX, KeyEntry, KeyPage, KeyQuery, LISTED_KEYS_MAX,
};
use quarry_common::{Code, Error, Result};

/// Directory entries that one page visits, including those that it leaves out.
const VISITS_MAX: usize = 2 * LISTED_KEYS_MAX;

/// A page ends once its keys and extended attributes have this many bytes.
const PAGE_LEN_MAX: usize = 1 << 20;

const LIST: AccessMask = AccessMask(AccessMask::READ.0 | AccessMask::SEARCH.0);

const _: () = {
    assert!(
        VISITS_MAX > KEY_LEN_MAX,
        "a page gets past the directories on the way to its start"
    );
    assert!(PAGE_LEN_MAX + 3 * XATTR_LEN_MAX + LISTED_KEYS_MAX * 256 < MESSAGE_LEN_MAX);
};

impl Reader<'_> {
    pub(super) fn list_keys(&self, query: &KeyQuery) -> Result<KeyPage> {
        check_query(query)?;
        let (top, record) = self.listed_directory(query)?;
        self.check(top, &record, LIST)?;
        let mut page = KeyPage {
            top: self.key_entry(Vec::new(), top, &record, &query.xattr)?,
            entries: Vec::new(),
            next: None,
        };
        let limit = (query.limit as usize).clamp(1, LISTED_KEYS_MAX);
        let (prefix, from) = (query.name_prefix.as_slice(), query.from.as_slice());
        let mut open = vec![Cursor::open(self.state, top, &[], prefix, from)?];
        let (mut visits, mut len) = (0, 0);
        while let Some(cursor) = open.last_mut() {
            let Some((key, dentry)) = cursor.pop(self.state)? else {
                open.pop();
                continue;
            };
            // The other entries are the directories that `from` lies in.
            let is_due = key.as_slice() >= from;
            let is_full = page.entries.len() == limit || len >= PAGE_LEN_MAX;
            if is_due && (is_full || visits >= VISITS_MAX) {
                page.next = Some(key);
                break;
            }
            visits += 1;
            let is_directory = dentry.kind == FileKind::Directory;
            if key.len() > KEY_LEN_MAX || !(is_directory || dentry.kind == FileKind::File) {
                continue;
            }
            let record = self.found(dentry.inode)?;
            let entry = self.key_entry(key, dentry.inode, &record, &query.xattr)?;
            if is_directory && query.is_recursive {
                if !is_due {
                    // The caller does not get this entry, so only an error can report the gap.
                    self.check(dentry.inode, &record, LIST)?;
                }
                if !entry.is_denied {
                    let rest = from.strip_prefix(entry.key.as_slice()).unwrap_or_default();
                    let below = Cursor::open(self.state, dentry.inode, &entry.key, &[], rest)?;
                    open.push(below);
                }
            }
            if is_due {
                len += entry.key.len() + entry.xattr.as_ref().map_or(0, Vec::len);
                page.entries.push(entry);
            }
        }
        Ok(page)
    }

    fn listed_directory(&self, query: &KeyQuery) -> Result<(InodeId, InodeRecord)> {
        let start = self.resolve(query.base, &query.path, true)?.attr;
        let start = start.ok_or_else(|| Error::bug("a resolved path has no inode"))?;
        let (mut dir, mut record) = (start.inode, self.directory(start.inode)?);
        let names = query.below.split(|byte| *byte == b'/');
        for name in names.filter(|name| !name.is_empty()) {
            let dentry = self.dentry(dir, &record, name)?;
            let Some(dentry) = dentry.filter(|dentry| dentry.kind == FileKind::Directory) else {
                let text = format!("there is no directory '{}'", quoted(&query.below));
                return Err(Error::new(Code::NotFound, text));
            };
            (dir, record) = (dentry.inode, self.found(dentry.inode)?);
        }
        Ok((dir, record))
    }

    fn key_entry(
        &self,
        key: Vec<u8>,
        inode: InodeId,
        record: &InodeRecord,
        xattr: &[u8],
    ) -> Result<KeyEntry> {
        let acl = acls::access(self.state, inode, record)?;
        let may_get = record.xattr_names_len > 0
            && check_may_get(self.caller, record, acl.as_ref(), xattr).is_ok();
        let xattr = match may_get {
            true => load::<XattrRecord>(self.state, Family::Xattrs, &keys::xattr(inode, xattr))?,
            false => None,
        };
        Ok(KeyEntry {
            key,
            attr: self.attr(inode, record)?,
            xattr: xattr.map(|xattr| xattr.value),
            is_denied: record.is_directory()
                && !access::permits(self.caller, record, acl.as_ref(), LIST),
        })
    }
}

fn check_query(query: &KeyQuery) -> Result<()> {
    let problem = if query.name_prefix.contains(&b'/') {
        "the prefix of a name cannot contain '/'"
    } else if query.name_prefix.len() > NAME_LEN_MAX {
        "the prefix is longer than any name"
    } else if !query.xattr.starts_with(b"user.") || query.xattr.len() > NAME_LEN_MAX {
        "the extended attribute must be a valid name that starts with 'user.'"
    } else {
        return Ok(());
    };
    let text = format!("cannot list keys: {problem}");
    Err(Error::new(Code::Invalid, text))
}
