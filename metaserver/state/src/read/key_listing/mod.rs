//! Lists a tree in [key order](quarry_common::wire::meta::key_listing), a page at a time. A page costs the same
//! wherever it starts, and no state is kept between pages.

mod cursor;
#[cfg(test)]
mod tests;

use super::Reader;
use super::border::Reached;
use super::path::{Last, Place, Walk};
use crate::engine::txn::load;
use crate::format::access_mask::AccessMask;
use crate::format::keys;
use crate::format::records::{InodeRecord, XattrRecord};
use crate::format::text::quoted;
use crate::namespace::{access, acls};
use crate::ops::xattrs::check_may_get;
use cursor::Cursor;
use quarry_common::ids::InodeId;
use quarry_common::limits::{MESSAGE_LEN_MAX, NAME_LEN_MAX, XATTR_LEN_MAX};
use quarry_common::wire::meta::border::{Border, Goal};
use quarry_common::wire::meta::key_listing::{
    KEY_LEN_MAX, KeyEntry, KeyPage, KeyQuery, LISTED_KEYS_MAX,
};
use quarry_common::wire::meta::object::{EMPTY, OBJECT_XATTR};
use quarry_common::wire::meta::{FileKind, GatewayAnswer, ReadReply};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::Family;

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
    /// Lists the directory that the names of `query.below` lead to from the end of `walk`.
    pub(super) fn list_keys(&self, walk: Walk<'_>, query: &KeyQuery) -> Result<ReadReply> {
        check_query(query)?;
        let top = self.walk(walk, Last::Follow)?.then(
            || Goal::Keys(Box::new(query.clone())),
            |end| self.listed_directory(end.at, query),
        )?;
        top.reply(|top| self.key_page(top, query))
    }

    fn key_page(&self, top: Place, query: &KeyQuery) -> Result<ReadReply> {
        let (top, record) = (top.inode, top.record);
        self.check(top, &record, LIST)?;
        let mut page = KeyPage {
            top: self.key_entry(Vec::new(), top, &record, &query.xattr)?,
            entries: Vec::new(),
            next: None,
        };
        let limit = (query.limit as usize).clamp(1, LISTED_KEYS_MAX);
        let (prefix, from) = (query.name_prefix.as_slice(), query.from.as_slice());
        let mut open = vec![Cursor::open(self.state, top, &[], prefix, from)?];
        let mut visits = 0;
        let mut len = 0;
        let mut remote = Vec::new();
        while let Some(cursor) = open.last_mut() {
            let Some((key, dentry)) = cursor.pop(self.state)? else {
                open.pop();
                continue;
            };
            // The other entries are the directories that `from` lies in.
            let is_due = key.as_slice() >= from;
            let is_full = page.entries.len() + remote.len() == limit || len >= PAGE_LEN_MAX;
            if is_due && (is_full || visits >= VISITS_MAX) {
                page.next = Some(key);
                break;
            }
            visits += 1;
            let is_directory = dentry.kind == FileKind::Directory;
            if key.len() > KEY_LEN_MAX || !(is_directory || dentry.kind == FileKind::File) {
                continue;
            }
            let Some(record) = self.local(dentry.inode)? else {
                if is_directory && query.is_recursive {
                    // Its entries come next, and may fill many pages.
                    page.next = Some(after_directory(&key));
                    remote.push((key, dentry.inode));
                    break;
                }
                if is_due {
                    len += key.len();
                    remote.push((key, dentry.inode));
                }
                continue;
            };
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
        let page = Box::new(page);
        Ok(if remote.is_empty() {
            ReadReply::Gateway(GatewayAnswer::Keys(page))
        } else {
            ReadReply::Border(Box::new(Border::Keys { page, remote }))
        })
    }

    /// Follows the names of `below` from `dir` on.
    fn listed_directory(&self, mut dir: Place, query: &KeyQuery) -> Result<Reached<Place>> {
        // Refuses anything but a directory.
        self.directory(dir.inode)?;
        let mut done = 0;
        for name in query.below.split(|byte| *byte == b'/') {
            done += name.len() + 1;
            if name.is_empty() {
                continue;
            }
            let dentry = self.dentry(dir.inode, &dir.record, name)?;
            let Some(dentry) = dentry.filter(|dentry| dentry.kind == FileKind::Directory) else {
                let text = format!("there is no directory '{}'", quoted(&query.below));
                return Err(Error::new(Code::NotFound, text));
            };
            let inode = dentry.inode;
            let Some(record) = self.local(inode)? else {
                let rest = KeyQuery {
                    below: query.below.get(done..).unwrap_or_default().to_vec(),
                    ..query.clone()
                };
                let entry = (self.attr(dir.inode, &dir.record)?, name.to_vec());
                return Ok(Reached::at(inode, Some(entry), Goal::Keys(Box::new(rest))));
            };
            dir = Place { inode, record };
        }
        Ok(Reached::Here(dir))
    }

    /// Describes inodes that have remote entries, from the first on, until the reply is full.
    pub(super) fn key_entries(&self, inodes: &[InodeId], xattr: &[u8]) -> Result<Vec<KeyEntry>> {
        check_xattr(xattr)?;
        let mut entries = Vec::new();
        let mut len = 0;
        for inode in inodes.iter().take(LISTED_KEYS_MAX) {
            let entry = self.key_entry(Vec::new(), *inode, &self.inode(*inode)?, xattr)?;
            len += entry.xattr.as_ref().map_or(0, Vec::len);
            entries.push(entry);
            if len >= PAGE_LEN_MAX {
                break;
            }
        }
        Ok(entries)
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
        let stored = if may_get {
            load::<XattrRecord>(self.state, Family::Xattrs, &keys::xattr(inode, xattr))?
        } else {
            None
        };
        let attr = self.attr(inode, record)?;
        let is_denied =
            record.is_directory() && !access::permits(self.caller, record, acl.as_ref(), LIST);
        let xattr = match stored {
            None if xattr == OBJECT_XATTR && !is_denied && self.is_unmarked_object(&attr)? => {
                Some(EMPTY.to_vec())
            }
            stored => stored.map(|stored| stored.value),
        };
        Ok(KeyEntry {
            key,
            attr,
            xattr,
            is_denied,
        })
    }
}

/// The first key after those of a directory and everything below it.
fn after_directory(key: &[u8]) -> Vec<u8> {
    [key.strip_suffix(b"/").unwrap_or(key), &[b'/' + 1]].concat()
}

fn check_query(query: &KeyQuery) -> Result<()> {
    if query.name_prefix.contains(&b'/') {
        return Err(invalid("the prefix of a name cannot contain '/'"));
    }
    if query.name_prefix.len() > NAME_LEN_MAX {
        return Err(invalid("the prefix is longer than any name"));
    }
    check_xattr(&query.xattr)
}

fn check_xattr(name: &[u8]) -> Result<()> {
    if name.starts_with(b"user.") && name.len() <= NAME_LEN_MAX {
        Ok(())
    } else {
        Err(invalid(
            "the extended attribute must be a valid name that starts with 'user.'",
        ))
    }
}

fn invalid(problem: &str) -> Error {
    Error::new(Code::Invalid, format!("cannot list keys: {problem}"))
}
