//! Paged directory listing.

use crate::client::Client;
use crate::meta::unexpected;
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{DirEntry, Read, ReadReply};
use std::collections::VecDeque;

/// Entries per request, about 300 KiB with attributes.
const PAGE: u32 = 2_048;

/// An asynchronous iterator over the entries of a directory, in byte order of their names.
///
/// Each page is read from one state of the namespace. An entry that is created or removed during the listing may or may
/// not appear; every other entry appears exactly once.
pub struct Dir {
    client: Client,
    dir: InodeId,
    with_attrs: bool,
    page: VecDeque<DirEntry>,
    after: Option<Vec<u8>>,
    more: bool,
}

impl Dir {
    pub(crate) fn new(client: Client, dir: InodeId, with_attrs: bool) -> Dir {
        Dir {
            client,
            dir,
            with_attrs,
            page: VecDeque::new(),
            after: None,
            more: true,
        }
    }

    /// Returns the inode of the directory.
    pub fn inode(&self) -> InodeId {
        self.dir
    }

    /// Returns the next entry, or `None` after the last one.
    ///
    /// # Errors
    /// `AccessDenied`, `NotDirectory`, `Stale`.
    pub async fn next(&mut self) -> Result<Option<DirEntry>> {
        while self.page.is_empty() && self.more {
            let read = Read::List {
                view: self.client.view(),
                dir: self.dir,
                after: self.after.take(),
                limit: PAGE,
                with_attrs: self.with_attrs,
            };
            let ReadReply::Page(page) = self.client.read(read).await? else {
                return Err(unexpected("directory entries"));
            };
            self.after = page.entries.last().map(|entry| entry.name.clone());
            // An empty page has no name to continue from.
            self.more = page.more && self.after.is_some();
            self.page = page.entries.into();
        }
        Ok(self.page.pop_front())
    }
}
