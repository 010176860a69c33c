//! Paged directory listing.

use crate::client::Client;
use crate::file::extents::Window;
use crate::meta::{expect_reply, unexpected};
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::files::{FileRead, FileReply, ListedContents};
use quarry_common::wire::meta::object::uploader;
use quarry_common::wire::meta::{DirEntry, Page, Read, ReadReply};
use std::collections::VecDeque;

/// Entries per request, about 300 KiB with attributes.
const PAGE: u32 = 2_048;

/// The data that a listing returns besides names. Each level includes those before it.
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
/// not appear; every other entry appears exactly once. The exception is the directory of another user's S3 uploads, which
/// is left out if the caller may not list it, so that an upload does not fail a walk of its bucket.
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
        let detail = if with_attrs { Detail::Attrs } else { Detail::Names };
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

    /// Returns the next page of entries, which is empty only at the end.
    #[inline(never)]
    pub(crate) fn next_page(&mut self) -> BoxFuture<'_, Result<VecDeque<DetailedEntry>>> {
        Box::pin(async move {
            while self.page.is_empty() && self.more {
                let (page, contents) = match self.fetch_with_contents().await? {
                    Some(found) => found,
                    None => (self.fetch().await?, Vec::new()),
                };
                let after = page.entries.last().map(|entry| entry.name.clone());
                let mut contents = contents.into_iter();
                let mut entries = VecDeque::with_capacity(page.entries.len());
                for entry in page.entries {
                    let content = contents.next().flatten();
                    if uploader(&entry.name).is_none() || !self.is_closed(entry.inode).await? {
                        entries.push_back((entry, content));
                    }
                }
                // An empty page has no name to continue from.
                self.more = page.more && after.is_some();
                (self.page, self.after) = (entries, after);
            }
            Ok(std::mem::take(&mut self.page))
        })
    }

    /// Whether an inode is a directory that the caller may not list, or no longer exists.
    async fn is_closed(&self, inode: InodeId) -> Result<bool> {
        match self.client.list_page(inode, None, 1, false).await {
            Err(error) if matches!(error.code, Code::AccessDenied | Code::Stale) => Ok(true),
            Err(error) if error.code != Code::NotDirectory => Err(error),
            _ => Ok(false),
        }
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
