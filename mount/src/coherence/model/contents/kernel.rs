//! The kernel's pages, size and lock of one file, after fs/fuse and mm/truncate.c.

use super::{Cell, Computer, PAGE_CELLS, PAGES};
use crate::coherence::file::WritePath;
use crate::coherence::model::Linux;
use crate::coherence::model::schedule::{draw, one_in, preempt, sleep_ms, spawn};
use std::cell::{Cell as Shared, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::{Mutex, OwnedMutexGuard};

#[derive(Default)]
pub struct Page {
    cells: RefCell<[Cell; PAGE_CELLS]>,
    is_uptodate: Shared<bool>,
    is_dirty: Shared<bool>,
    lock: Arc<Mutex<()>>,
}

type LockedPage = (Rc<Page>, OwnedMutexGuard<()>);

#[derive(Default)]
pub struct Inode {
    /// In cells.
    pub size: Shared<usize>,
    pub lock: Mutex<()>,
    attr_version: Shared<u64>,
    has_valid_attributes: Shared<bool>,
    is_size_unstable: Shared<bool>,
    /// Whether a thread that waits for a lock can lose it to a later one, because it is slow to wake.
    pub has_unfair_locks: Shared<bool>,
    pages: RefCell<[Option<Rc<Page>>; PAGES]>,
}

/// A call has failed with `EINTR`.
pub struct Interrupted;

impl Inode {
    pub fn invalidate_attributes(&self) {
        self.attr_version.update(|version| version + 1);
        self.has_valid_attributes.set(false);
    }

    /// `fuse_write_update_attr`
    fn raise_size(&self, size: usize) {
        self.size.update(|old| old.max(size));
        self.invalidate_attributes();
    }

    fn page(&self, index: usize) -> Option<Rc<Page>> {
        self.pages.borrow()[index].clone()
    }

    /// Lets later threads overtake one that is about to wait for `lock`, if the locks are unfair.
    pub async fn yield_to_later(&self, lock: &Mutex<()>) {
        if self.has_unfair_locks.get() && lock.try_lock().is_err() {
            drop(lock.lock().await);
            sleep_ms(1..10).await;
        }
    }

    /// Locks a cached page, unless it is dropped meanwhile.
    async fn lock_page(&self, index: usize) -> Option<LockedPage> {
        let page = self.page(index)?;
        let guard = page.lock.clone().lock_owned().await;
        Rc::ptr_eq(&self.page(index)?, &page).then_some((page, guard))
    }

    fn add_page(&self, index: usize) -> LockedPage {
        let page = self.pages.borrow_mut()[index].insert(Rc::default()).clone();
        let guard = page.lock.clone().try_lock_owned().unwrap();
        (page, guard)
    }

    async fn lock_or_add_page(&self, index: usize) -> LockedPage {
        while self.page(index).is_some() {
            if let Some(locked) = self.lock_page(index).await {
                return locked;
            }
        }
        self.add_page(index)
    }

    /// `truncate_pagecache`
    async fn truncate_pages(&self, size: usize) {
        preempt().await;
        for index in size / PAGE_CELLS..PAGES {
            if let Some(page) = self.page(index) {
                self.yield_to_later(&page.lock).await;
            }
            if let Some((page, _guard)) = self.lock_page(index).await {
                match size.saturating_sub(index * PAGE_CELLS) {
                    0 => self.pages.borrow_mut()[index] = None,
                    kept => page.cells.borrow_mut()[kept..].fill(0),
                }
            }
        }
    }

    /// `fuse_notify_store`
    pub async fn grow(&self, locked_page: usize, size: usize) {
        if size > self.size.get() {
            self.raise_size(size);
        }
        preempt().await;
        self.lock_or_add_page(locked_page).await;
    }
}

impl Computer {
    /// Sends a request. The mount receives it later, and the caller continues later still.
    async fn request<T>(&self, handler: impl Future<Output = T>) -> T {
        preempt().await;
        let reply = handler.await;
        preempt().await;
        if self.setup.starves_callers && one_in(10) {
            sleep_ms(100..1_000).await;
        }
        reply
    }

    /// Writes a locked page back if it is dirty.
    async fn write_page(self: &Rc<Self>, index: usize, page: &Page) {
        let start = index * PAGE_CELLS;
        let len = || self.inode.size.get().saturating_sub(start).min(PAGE_CELLS);
        if !page.is_dirty.take() || len() == 0 {
            return;
        }
        if self.setup.linux >= Linux::V6_19 {
            // `iomap_writeback_handle_eof`. The request's length is decided later.
            page.cells.borrow_mut()[len()..].fill(0);
            preempt().await;
        }
        let cells = *page.cells.borrow();
        let written = self.handle_write(WritePath::Mapped, false, start, &cells[..len()]);
        assert!(self.request(written).await.is_ok());
    }

    /// `msync`, or the kernel's periodic write-back. The pages stay cached.
    pub async fn write_back(self: &Rc<Self>) {
        for index in 0..PAGES {
            if let Some((page, _guard)) = self.inode.lock_page(index).await {
                self.write_page(index, &page).await;
            }
        }
    }

    /// `invalidate_inode_pages2_range`
    pub async fn drop_pages(self: &Rc<Self>, pages: Range<usize>) {
        for index in pages.start..pages.end.min(PAGES) {
            if let Some((page, _guard)) = self.inode.lock_page(index).await {
                self.write_page(index, &page).await;
                self.inode.pages.borrow_mut()[index] = None;
                preempt().await;
            }
        }
    }

    /// A request for attributes, and `fuse_change_attributes`. The handler returns the size, and whether it has a TTL.
    pub async fn update_attributes(&self, handler: impl Future<Output = (usize, bool)>) -> usize {
        let inode = &self.inode;
        let version = inode.attr_version.get();
        let (size, has_ttl) = self.request(handler).await;
        if version == inode.attr_version.get() && !inode.is_size_unstable.get() {
            inode.invalidate_attributes();
            inode.has_valid_attributes.set(has_ttl);
            if inode.size.replace(size) != size {
                inode.truncate_pages(size).await;
            }
        }
        size
    }

    pub async fn fstat(self: &Rc<Self>) -> usize {
        if self.inode.has_valid_attributes.get() {
            return self.inode.size.get();
        }
        self.update_attributes(self.handle_getattr()).await
    }

    pub async fn seek_end(self: &Rc<Self>) -> usize {
        let _locked = self.inode.lock.lock().await;
        self.fstat().await;
        self.inode.size.get()
    }

    /// A read request, and `fuse_short_read`.
    async fn fill(self: Rc<Self>, first: usize, pages: Vec<LockedPage>) -> Result<(), Interrupted> {
        let inode = &self.inode;
        let version = inode.attr_version.get();
        let range = first * PAGE_CELLS..(first + pages.len()) * PAGE_CELLS;
        let mut data = self.request(self.handle_read(range.clone())).await?;
        let end = range.start + data.len();
        if end < range.end.min(inode.size.get())
            && version == inode.attr_version.get()
            && !inode.is_size_unstable.get()
        {
            inode.attr_version.set(version + 1);
            inode.size.set(end);
        }
        data.resize(range.len(), 0);
        for ((page, _guard), cells) in pages.into_iter().zip(data.chunks(PAGE_CELLS)) {
            page.cells.borrow_mut().copy_from_slice(cells);
            page.is_uptodate.set(true);
        }
        Ok(())
    }

    /// `filemap_get_pages`
    async fn uptodate_page(self: &Rc<Self>, index: usize) -> Result<Rc<Page>, Interrupted> {
        let inode = &self.inode;
        loop {
            if let Some(page) = inode.page(index).filter(|page| page.is_uptodate.get()) {
                return Ok(page);
            }
            let ahead = index
                ..inode
                    .size
                    .get()
                    .div_ceil(PAGE_CELLS)
                    .min(index + draw(1..4));
            let missing = ahead.take_while(|index| inode.page(*index).is_none());
            let pages = Vec::from_iter(missing.map(|index| inode.add_page(index)));
            if !pages.is_empty() {
                spawn(self.clone().fill(index, pages));
            }
            let (page, guard) = inode.lock_or_add_page(index).await;
            if page.is_uptodate.get() {
                return Ok(page);
            }
            self.clone().fill(index, vec![(page, guard)]).await?;
        }
    }

    /// `filemap_read` up to the end of the file. Unlike `splice` and a mapping, `read` first asks for the size.
    pub async fn splice(self: &Rc<Self>) -> Result<Vec<Cell>, Interrupted> {
        let mut data = Vec::new();
        while data.len() < self.inode.size.get() {
            let index = data.len() / PAGE_CELLS;
            let page = self.uptodate_page(index).await?;
            if self.setup.preempts_before_size_check {
                preempt().await;
            }
            let end = self.inode.size.get().min((index + 1) * PAGE_CELLS);
            preempt().await;
            data.extend((data.len()..end).map(|at| page.cells.borrow()[at % PAGE_CELLS]));
        }
        Ok(data)
    }

    /// A store to a shared mapping.
    pub async fn store(self: &Rc<Self>, at: usize, cell: Cell) -> Result<(), Interrupted> {
        loop {
            self.uptodate_page(at / PAGE_CELLS).await?;
            if let Some((page, _guard)) = self.inode.lock_page(at / PAGE_CELLS).await
                && page.is_uptodate.get()
            {
                page.cells.borrow_mut()[at % PAGE_CELLS] = cell;
                page.is_dirty.set(true);
                return Ok(());
            }
        }
    }

    /// `fuse_perform_write` from the start of the file. Returns the new version.
    pub async fn buffered_write(self: &Rc<Self>, data: &[Cell]) -> Result<usize, Interrupted> {
        let inode = &self.inode;
        let _locked = inode.lock.lock().await;
        inode.is_size_unstable.set(inode.size.get() < data.len());
        let mut pages = Vec::new();
        for (index, cells) in data.chunks(PAGE_CELLS).enumerate() {
            let (page, guard) = inode.lock_or_add_page(index).await;
            page.cells.borrow_mut()[..cells.len()].copy_from_slice(cells);
            page.is_uptodate
                .update(|was| was || cells.len() == PAGE_CELLS);
            let guard = (!page.is_uptodate.get()).then_some(guard);
            pages.push((page, guard));
            preempt().await;
        }
        let handler = async {
            // The mount gets what the pages hold by now.
            let cells = pages.iter().flat_map(|(page, _)| *page.cells.borrow());
            let received = Vec::from_iter(cells.take(data.len()));
            self.handle_write(WritePath::Buffered, false, 0, &received)
                .await
        };
        let result = self.request(handler).await;
        for (page, _guard) in pages {
            page.is_uptodate.update(|was| was && result.is_ok());
        }
        preempt().await;
        inode.raise_size(if result.is_ok() { data.len() } else { 0 });
        inode.is_size_unstable.set(false);
        result
    }

    /// `fuse_direct_write_iter`, which appends without an offset. Returns the new version.
    pub async fn direct_write(
        self: &Rc<Self>,
        offset: Option<usize>,
        data: &[Cell],
        is_async: bool,
    ) -> Result<usize, Interrupted> {
        let mut locked = Some(self.inode.lock.lock().await);
        let start = offset.unwrap_or(self.inode.size.get());
        let end = start + data.len();
        let pages = start / PAGE_CELLS..end.div_ceil(PAGE_CELLS);
        if self.setup.linux >= Linux::V6_6 {
            self.drop_pages(pages.clone()).await;
        }
        // An asynchronous write keeps the lock only if it extends the file.
        locked.take_if(|_| is_async && end <= self.inode.size.get());
        let version = self
            .request(self.handle_write(WritePath::Direct, offset.is_none(), start, data))
            .await?;
        if self.setup.linux >= Linux::V6_19 {
            self.drop_pages(pages).await;
        }
        if self.setup.is_mappable && one_in(2) {
            sleep_ms(1..10).await;
        }
        self.inode
            .raise_size(if locked.is_some() { end } else { 0 });
        Ok(version)
    }

    /// `fuse_do_setattr`. Returns the new version.
    pub async fn truncate(self: &Rc<Self>, size: usize) -> usize {
        let inode = &self.inode;
        let _locked = inode.lock.lock().await;
        inode.is_size_unstable.set(true);
        let (size, version) = self.request(self.handle_truncate(size)).await;
        inode.invalidate_attributes();
        if inode.size.replace(size) != size {
            inode.truncate_pages(size).await;
            self.drop_pages(0..PAGES).await;
        }
        inode.is_size_unstable.set(false);
        version
    }
}
