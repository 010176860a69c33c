//! Turns the cluster's stream of files and directories into one page of an S3 listing.

use crate::key;
use quarry_common::wire::meta::FileKind;
use quarry_common::wire::meta::key_listing::KeyEntry;
use quarry_common::wire::meta::object::{EMPTY, IMPLICIT, MARKER, OBJECT_KEY_LEN_MAX};
use s3s::{S3Result, s3_error};

/// The parameters of a listing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Selection<'a> {
    pub prefix: &'a str,
    /// Empty for none.
    pub delimiter: &'a str,
    /// Only keys and common prefixes that sort after this are listed.
    pub after: &'a str,
    /// The limit on keys and common prefixes together.
    pub limit: usize,
}

impl<'a> Selection<'a> {
    /// Splits off the leading slashes of the prefix. The listed keys get them back, because clients rely on each key
    /// starting with the prefix that they sent.
    pub(crate) fn without_slashes(mut self) -> (&'a str, Selection<'a>) {
        // A longer prefix matches no key, and its slashes would be repeated throughout the response.
        if self.prefix.len() > OBJECT_KEY_LEN_MAX {
            return ("", self);
        }
        let len = self.prefix.len() - key::canonical(self.prefix).len();
        let (slashes, prefix) = self.prefix.split_at(len);
        if len > 0 {
            (self.prefix, self.after) = (prefix, self.after.trim_start_matches('/'));
        }
        (slashes, self)
    }

    /// Returns the common prefix that stands for `key`, if the delimiter occurs in it after the prefix.
    pub(crate) fn common_prefix<'k>(&self, key: &'k str) -> Option<&'k str> {
        if self.delimiter.is_empty() {
            return None;
        }
        let at = key.strip_prefix(self.prefix)?.find(self.delimiter)?;
        Some(&key[..self.prefix.len() + at + self.delimiter.len()])
    }
}

/// One page of a listing.
#[derive(Debug, Default)]
pub(super) struct Page {
    pub objects: Vec<(String, KeyEntry)>,
    pub prefixes: Vec<String>,
    pub is_truncated: bool,
}

impl Page {
    pub(super) fn count(&self) -> usize {
        self.objects.len() + self.prefixes.len()
    }

    /// The marker for the next page, if there is one.
    pub(super) fn next_marker(&self) -> Option<&str> {
        let object = self.objects.last().map(|(key, _)| key);
        let last = object.max(self.prefixes.last());
        last.filter(|_| self.is_truncated).map(String::as_str)
    }
}

/// Collects a page from entries that arrive in key order.
pub(super) struct Collector<'a> {
    selection: Selection<'a>,
    page: Page,
    /// The smallest key that can still matter, or `None` once the page is complete.
    wanted: Option<Vec<u8>>,
}

impl<'a> Collector<'a> {
    pub(super) fn new(selection: Selection<'a>) -> Collector<'a> {
        let after = [selection.after.as_bytes(), b"\0".as_slice()].concat();
        let first = after.max(selection.prefix.as_bytes().to_vec());
        Collector {
            selection,
            page: Page::default(),
            wanted: (selection.limit > 0).then_some(first),
        }
    }

    /// The key from which the scan should continue, or `None` if it can stop.
    pub(super) fn wanted(&self) -> Option<&[u8]> {
        self.wanted.as_deref()
    }

    /// Notes that nothing sorts between the last entry and `key`. `None` is the end of the scan.
    pub(super) fn advance(&mut self, key: Option<Vec<u8>>) {
        let both = self.wanted.take().zip(key);
        self.wanted = both.map(|(wanted, key)| wanted.max(key));
    }

    /// Takes the next entry, whose key is relative to the bucket and starts with the prefix.
    ///
    /// # Errors
    /// `AccessDenied` for a directory whose keys belong on the page but cannot be read. A client that mirrors the bucket
    /// would take a silent gap for deleted objects.
    pub(super) fn push(&mut self, entry: KeyEntry) -> S3Result<()> {
        if self
            .wanted()
            .is_none_or(|wanted| entry.key.as_slice() < wanted)
        {
            return Ok(());
        }
        let is_directory = entry.attr.kind == FileKind::Directory;
        let text = std::str::from_utf8(&entry.key).ok();
        let Some(name) = text.filter(|name| key::check(name).is_ok()) else {
            if is_directory {
                self.advance(after_all(&entry.key));
            }
            return Ok(());
        };
        // Only with the delimiter '/' does a directory stand for its entries. Otherwise they follow it.
        let is_summary = self.selection.delimiter == "/" && entry.attr.size > 0;
        if !is_summary && !upholds_prefix(&entry) {
            return Ok(());
        }
        if let Some(prefix) = self.selection.common_prefix(name) {
            if prefix > self.selection.after && self.admit() {
                self.page.prefixes.push(prefix.to_owned());
            }
            self.advance(after_all(prefix.as_bytes()));
        } else if entry.is_denied {
            if self.admit() {
                return Err(s3_error!(
                    AccessDenied,
                    "you may not list the directory '{name}': ask for read and search permission \
                     on it, or list with another prefix or with the delimiter '/'"
                ));
            }
        } else if is_object(&entry) && self.admit() {
            let name = name.to_owned();
            self.page.objects.push((name, entry));
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Page {
        self.page
    }

    /// Whether one more item fits. If not, the page is complete and truncated.
    fn admit(&mut self) -> bool {
        if self.page.count() == self.selection.limit {
            self.page.is_truncated = true;
            self.wanted = None;
        }
        !self.page.is_truncated
    }
}

fn is_object(entry: &KeyEntry) -> bool {
    entry.attr.kind != FileKind::Directory || matches!(entry.xattr.as_deref(), Some(MARKER | EMPTY))
}

/// Whether an entry by itself makes the prefixes of its key exist. Below feature level 3, an empty directory does so
/// without being an object.
pub(super) fn upholds_prefix(entry: &KeyEntry) -> bool {
    is_object(entry)
        || entry.is_denied
        || (entry.attr.size == 0 && entry.xattr.as_deref() != Some(IMPLICIT))
}

/// The smallest key that sorts after all keys that start with `prefix`.
fn after_all(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut after = prefix[..=last].to_vec();
    after[last] += 1;
    Some(after)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use quarry_common::wire::meta::Attr;
    use s3s::S3ErrorCode;
    use std::collections::BTreeSet;

    fn entry(key: &[u8]) -> KeyEntry {
        let kind = if key.ends_with(b"/") { FileKind::Directory } else { FileKind::File };
        KeyEntry {
            key: key.to_vec(),
            attr: Attr {
                kind,
                ..Attr::default()
            },
            xattr: None,
            is_denied: false,
        }
    }

    fn marked(key: &[u8], mark: &[u8]) -> KeyEntry {
        KeyEntry {
            xattr: Some(mark.to_vec()),
            ..entry(key)
        }
    }

    fn denied(key: &[u8]) -> KeyEntry {
        KeyEntry {
            is_denied: true,
            ..entry(key)
        }
    }

    /// Follows the markers through all pages, and returns keys and common prefixes together.
    fn list(
        entries: &[KeyEntry],
        prefix: &str,
        delimiter: &str,
        limit: usize,
    ) -> S3Result<Vec<String>> {
        let (mut all, mut after) = (Vec::new(), String::new());
        loop {
            let mut collector = Collector::new(Selection {
                prefix,
                delimiter,
                after: &after,
                limit,
            });
            for entry in entries {
                if entry.key.starts_with(prefix.as_bytes()) {
                    collector.push(entry.clone())?;
                }
            }
            let page = collector.finish();
            assert!(page.count() == limit || (page.count() < limit && !page.is_truncated));
            assert!(page.count() > 0 || after.is_empty(), "an empty last page");
            let mut items = page.prefixes.clone();
            items.extend(page.objects.iter().map(|(key, _)| key.clone()));
            items.sort();
            all.extend(items);
            match page.next_marker() {
                Some(marker) => after = marker.to_owned(),
                None => return Ok(all),
            }
        }
    }

    proptest! {
        #[test]
        fn the_pages_hold_every_key_or_its_common_prefix_once(
            keys in proptest::collection::btree_set("[ab+]{1,2}(/[ab+]{1,2}){0,2}", 0..20),
            prefix in "[ab/]{0,2}",
            delimiter in "[a/+]{0,2}",
            limit in 1..5usize,
        ) {
            let roll_up = |key: &String| {
                let rest = key.strip_prefix(prefix.as_str())?;
                Some(match rest.split_once(delimiter.as_str()).filter(|_| !delimiter.is_empty()) {
                    Some((head, _)) => [prefix.as_str(), head, delimiter.as_str()].concat(),
                    None => key.clone(),
                })
            };
            let expected: BTreeSet<String> = keys.iter().filter_map(roll_up).collect();
            let entries: Vec<KeyEntry> = keys.iter().map(|key| entry(key.as_bytes())).collect();
            let listed = list(&entries, &prefix, &delimiter, limit).unwrap();
            prop_assert_eq!(listed, Vec::from_iter(expected));
        }
    }

    #[test]
    fn the_mark_of_a_directory_decides_whether_it_is_a_key() {
        let entries = [
            marked(b"emptied/", IMPLICIT),
            entry(b"plain/"),
            marked(b"put/", MARKER),
        ];
        assert_eq!(list(&entries, "", "", 10).unwrap(), ["put/"]);
        assert_eq!(list(&entries, "", "/", 10).unwrap(), ["plain/", "put/"]);
        assert_eq!(list(&entries, "put/", "/", 10).unwrap(), ["put/"]);
        assert_eq!(list(&[marked(b"d/", EMPTY)], "", "", 10).unwrap(), ["d/"]);
    }

    #[test]
    fn names_that_cannot_be_keys_are_left_out() {
        let entries = [
            denied(b".quarry-uploads-7/"),
            entry(b".quarry-uploads-8/"),
            entry(b".quarry-uploads-8/part"),
            entry(b"a\xff"),
            entry(b"b"),
        ];
        for delimiter in ["", "/", "-"] {
            assert_eq!(list(&entries, "", delimiter, 1).unwrap(), ["b"]);
        }
    }

    #[test]
    fn an_unreadable_directory_is_an_error_and_not_a_gap() {
        let entries = [entry(b"a"), denied(b"b/"), entry(b"c")];
        for limit in [1, 10] {
            let error = list(&entries, "", "", limit).unwrap_err();
            assert_eq!(error.code(), &S3ErrorCode::AccessDenied);
        }
        assert_eq!(list(&entries, "", "/", 10).unwrap(), ["a", "b/", "c"]);
    }
}
