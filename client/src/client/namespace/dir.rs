//! Paged directory listing.

use crate::client::Client;
use crate::file::extents::Window;
use crate::meta::{expect_reply, unexpected};
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::files::{FileRead, FileReply, ListedContents};
use quarry_common::wire::meta::{DirEntry, Page, Read, ReadReply};
use std::collections::VecDeque;

/// Entries per request, about 300 KiB with attributes.
const PAGE: u32 = 2_048;

/// What a listing returns besides names. Each level includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Detail {
    Names,
    Attrs,
    /// The targets of symbolic links, if the leader supports that.
    Targets,
    /// The extents of small files, if the leader supports that.
    Extents,
}

/// The contents of an entry at the time of the listing, which match its listed attributes.
#[derive(Clone, Debug)]
pub(crate) enum Content {
    Extents(Window),
    Target(Vec<u8>),
}

/// An entry, and its contents if the listing included them.
pub(crate) type DetailedEntry = (DirEntry, Option<Content>);

/// An asynchronous iterator over the entries of a directory, in byte order of their names.
///
/// Each page is read from one state of the namespace. An entry that is created or removed during the listing may or may
/// not appear; every other entry appears exactly once.
pub struct Dir {
    client: Client,
    dir: InodeId,
    detail: Detail,
    page: VecDeque<DetailedEntry>,
    after: Option<Vec<u8>>,
    more: bool,
}

impl Dir {
    pub(crate) fn new(client: Client, dir: InodeId, with_attrs: bool) -> Dir {
        let detail = match with_attrs {
            true => Detail::Attrs,
            false => Detail::Names,
        };
        Dir::with_detail(client, dir, detail)
    }

    pub(crate) fn with_detail(client: Client, dir: InodeId, detail: Detail) -> Dir {
        Dir {
            client,
            dir,
            detail,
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
        Ok(self.next_detailed().await?.map(|(entry, _)| entry))
    }

    /// Like [`Dir::next`], with the entry's contents.
    pub(crate) async fn next_detailed(&mut self) -> Result<Option<DetailedEntry>> {
        if self.page.is_empty() {
            self.page = self.next_page().await?;
        }
        Ok(self.page.pop_front())
    }

    /// Whether entries may remain.
    pub(crate) fn has_more(&self) -> bool {
        self.more || !self.page.is_empty()
    }

    /// Returns the entries that at most one request yields.
    #[inline(never)]
    pub(crate) fn next_page(&mut self) -> BoxFuture<'_, Result<VecDeque<DetailedEntry>>> {
        Box::pin(async move {
            if !self.page.is_empty() || !self.more {
                return Ok(std::mem::take(&mut self.page));
            }
            let (page, contents) = match self.fetch_with_contents().await? {
                Some(found) => found,
                None => (self.fetch().await?, Vec::new()),
            };
            self.after = page.entries.last().map(|entry| entry.name.clone());
            // An empty page has no name to continue from.
            self.more = page.more && self.after.is_some();
            let contents = contents.into_iter().chain(std::iter::repeat(None));
            Ok(page.entries.into_iter().zip(contents).collect())
        })
    }

    async fn fetch(&self) -> Result<Page> {
        let read = Read::List {
            view: self.client.view(),
            dir: self.dir,
            after: self.after.clone(),
            limit: PAGE,
            with_attrs: self.detail >= Detail::Attrs,
        };
        let reply = self.client.read(read).await?;
        expect_reply!(reply, ReadReply::Page(page) => page, "directory entries")
    }

    /// Returns `None` if contents are not wanted, or the leader cannot list them.
    async fn fetch_with_contents(&self) -> Result<Option<(Page, Vec<Option<Content>>)>> {
        if self.detail < Detail::Targets {
            return Ok(None);
        }
        let read = FileRead::List {
            dir: self.dir,
            after: self.after.clone(),
            with_extents: self.detail == Detail::Extents,
        };
        let generation = Window::generation(&self.client.context, self.dir);
        let (page, contents) = match self.client.read_files(read).await? {
            None => return Ok(None),
            Some(FileReply::Page { page, contents }) if contents.len() == page.entries.len() => {
                (page, contents)
            }
            Some(_) => return Err(unexpected("directory entries")),
        };
        let content = |listed| match listed {
            ListedContents::Extents(page) => Content::Extents(Window::whole(page, generation)),
            ListedContents::Target(target) => Content::Target(target),
        };
        let contents = contents.into_iter().map(|listed| listed.map(content));
        Ok(Some((page, contents.collect())))
    }
}
