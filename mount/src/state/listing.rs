//! Gives a listing numeric positions that stay valid while the directory changes.
//!
//! The cluster paginates by name, but the kernel needs numbers. So entries are numbered as they are
//! returned, and each page is remembered by the name before it. The latest pages are kept. A caller
//! that seeks back further gets the entries that currently follow that name, renumbered.

use crate::restart::entry::SavedListing;
use quarry_client::Client;
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::task;
use quarry_common::wire::meta::{DirEntry, Page};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;
use tokio::sync::Mutex;
use tokio_util::task::AbortOnDropHandle;

/// How many recent pages a listing keeps.
const KEPT_PAGES: usize = 3;

/// Entries per page, without and with attributes: about 300 KiB in either case.
pub const PAGE_ENTRIES: (u32, u32) = (4_096, 2_048);

/// Entries per page while there is no invalidation stream: as many as fit in one reply, because
/// later replies could not use their attributes.
const UNLEASED_ENTRIES: u32 = 150;

/// The number of entries in all pages of this process. Pages of an open directory cannot be evicted
/// without breaking its positions, so above `HELD_MAX` (20 MB) new pages are short.
static HELD: AtomicUsize = AtomicUsize::new(0);
const HELD_MAX: usize = 1 << 17;
const SHORT_ENTRIES: u32 = 32;

/// The page size to use: `wanted`, unless memory is short.
pub fn page_len(wanted: u32) -> u32 {
    if HELD.load(Ordering::Relaxed) < HELD_MAX { wanted } else { SHORT_ENTRIES }
}

/// A directory listing in progress.
#[derive(Debug)]
pub struct Listing {
    dir: InodeId,
    with_attrs: bool,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    places: PageIndex,
    /// The prefetched page after a name, fetched while the kernel consumes the previous one.
    ahead: Option<(Vec<u8>, AbortOnDropHandle<Result<Page>>)>,
}

impl State {
    fn new() -> State {
        State {
            places: PageIndex::new(),
            ahead: None,
        }
    }
}

/// One page of entries, from one version of the directory.
#[derive(Debug)]
pub struct Entries {
    /// The number of the first entry.
    first: u64,
    entries: Vec<DirEntry>,
}

impl Drop for Entries {
    fn drop(&mut self) {
        HELD.fetch_sub(self.entries.len(), Ordering::Relaxed);
    }
}

impl Entries {
    fn new(first: u64, entries: Vec<DirEntry>) -> Entries {
        HELD.fetch_add(entries.len(), Ordering::Relaxed);
        Entries { first, entries }
    }

    fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    /// All entries.
    pub fn all(&self) -> &[DirEntry] {
        &self.entries
    }

    /// The entries from `number` on, each with its number.
    pub fn from(&self, number: u64) -> impl Iterator<Item = (u64, &DirEntry)> {
        let skipped = number.saturating_sub(self.first) as usize;
        (number..).zip(self.entries.iter().skip(skipped))
    }
}

/// Maps entry numbers to pages.
#[derive(Debug)]
pub struct PageIndex {
    /// The start of each page, ascending: the number of its first entry, and the name before it.
    pages: Vec<(u64, Option<Vec<u8>>)>,
    kept: VecDeque<Arc<Entries>>,
    /// The start of the page after the last one fetched.
    next: (u64, Option<Vec<u8>>),
    more: bool,
}

/// The location of an entry.
#[derive(Debug)]
pub enum Place {
    /// In this page.
    Here(Arc<Entries>),
    /// In the page after this name, which must be fetched.
    After(Option<Vec<u8>>),
    /// Past the last entry.
    End,
}

impl PageIndex {
    /// Creates an empty index.
    pub fn new() -> PageIndex {
        PageIndex {
            pages: Vec::new(),
            kept: VecDeque::new(),
            next: (0, None),
            more: true,
        }
    }

    /// Locates an entry. Seeking back beyond the kept pages renumbers all entries from there on.
    pub fn of(&mut self, number: u64) -> Place {
        let has = |page: &&Arc<Entries>| page.first <= number && number < page.end();
        if let Some(page) = self.kept.iter().find(has) {
            return Place::Here(page.clone());
        }
        if number < self.next.0 {
            let after = self.pages.partition_point(|(first, _)| *first <= number);
            // The first page begins with number 0.
            let at = after.saturating_sub(1);
            if let Some(page) = self.pages.get(at).cloned() {
                self.pages.truncate(at);
                self.kept.clear();
                self.next = page;
                self.more = true;
            }
        }
        if self.more { Place::After(self.next.1.clone()) } else { Place::End }
    }

    /// Appends the next page.
    pub fn take(&mut self, page: Page) {
        let (first, after) = self.next.clone();
        let last = page.entries.last().map(|entry| entry.name.clone());
        self.more = page.more && last.is_some();
        let Some(last) = last else {
            return;
        };
        let entries = Entries::new(first, page.entries);
        self.pages.push((first, after));
        self.next = (entries.end(), Some(last));
        if self.kept.len() == KEPT_PAGES {
            self.kept.pop_front();
        }
        self.kept.push_back(Arc::new(entries));
    }
}

impl Listing {
    /// Creates a listing without fetching anything.
    pub fn new(dir: InodeId, with_attrs: bool) -> Listing {
        Listing {
            dir,
            with_attrs,
            state: Mutex::new(State::new()),
        }
    }

    /// Uses cached entries as the complete listing.
    pub fn take_whole(&mut self, entries: Arc<Entries>) {
        self.state.get_mut().places = PageIndex {
            pages: vec![(0, None)],
            next: (entries.end(), None),
            kept: VecDeque::from([entries]),
            more: false,
        };
    }

    /// The complete listing, if it was read to the end and fits in one page.
    pub async fn whole(&self) -> Option<Arc<Entries>> {
        let places = &self.state.lock().await.places;
        let is_whole = !places.more && places.pages.len() == 1;
        places.kept.front().filter(|_| is_whole).cloned()
    }

    /// Restarts the listing with the directory's current contents.
    pub async fn rewind(&self) {
        *self.state.lock().await = State::new();
    }

    /// Restarts the listing with these entries, which are all that the directory has.
    pub async fn restart_with(&self, entries: Vec<DirEntry>) {
        let mut state = State::new();
        let more = false;
        state.places.take(Page { entries, more });
        *self.state.lock().await = state;
    }

    /// Returns the number of the entry after a name. The listing restarts there unless it has the name.
    pub async fn seek_after(&self, name: Vec<u8>) -> u64 {
        let mut state = self.state.lock().await;
        for page in &state.places.kept {
            if let Some(at) = page.entries.iter().position(|entry| entry.name == name) {
                return page.first + at as u64 + 1;
            }
        }
        *state = State::new();
        state.places.next = (0, Some(name));
        0
    }

    /// The kept pages, with which another process can continue the listing at the same positions.
    pub async fn save(&self) -> SavedListing {
        let places = &self.state.lock().await.places;
        let first_kept = places.pages.get(places.pages.len() - places.kept.len());
        let entries = places.kept.iter().flat_map(|page| page.all());
        SavedListing {
            start: first_kept.unwrap_or(&places.next).clone(),
            entries: entries
                .map(|entry| (entry.name.clone(), entry.inode, entry.kind))
                .collect(),
            more: places.more,
        }
    }

    /// Continues from [`Listing::save`].
    pub async fn restore(&self, saved: SavedListing) {
        let places = &mut self.state.lock().await.places;
        places
            .pages
            .extend((saved.start.0 > 0).then_some((0, None)));
        places.next = saved.start;
        for page in saved.entries.chunks(PAGE_ENTRIES.0 as usize) {
            let entry = |(name, inode, kind)| DirEntry {
                name,
                inode,
                kind,
                attr: None,
            };
            let entries = page.iter().cloned().map(entry).collect();
            places.take(Page {
                entries,
                more: true,
            });
        }
        places.more = saved.more;
    }

    /// Whether nothing was fetched yet.
    pub async fn is_new(&self) -> bool {
        let places = &self.state.lock().await.places;
        places.more && places.pages.is_empty()
    }

    /// The complete listing from the metadata cache, if it is there and fits in one page.
    fn known(&self, client: &Client, limit: u32) -> Option<Page> {
        let known = client.metadata_cache_of(self.dir);
        let entries = known.entries(self.dir, limit as usize, Instant::now());
        let entries = entries.filter(|_| self.with_attrs)?;
        Some(Page {
            entries,
            more: false,
        })
    }

    /// Starts prefetching the page after a name.
    fn fetch(&self, client: &Client, after: &[u8], limit: u32) -> AbortOnDropHandle<Result<Page>> {
        let client = client.clone();
        let after = after.to_vec();
        let dir = self.dir;
        let with_attrs = self.with_attrs;
        let page = async move { client.list_page(dir, Some(&after), limit, with_attrs).await };
        AbortOnDropHandle::new(task::spawn(page))
    }

    /// The page that holds entry `number`, and whether it was just fetched. `None` at the end.
    ///
    /// # Errors
    /// `AccessDenied`, `NotDirectory`, `Stale`.
    pub async fn entries(
        &self,
        client: &Client,
        number: u64,
    ) -> Result<Option<(Arc<Entries>, bool)>> {
        let mut state = self.state.lock().await;
        let State { places, ahead } = &mut *state;
        let is_leased = || {
            client
                .metadata_cache_of(self.dir)
                .stream_id(Instant::now())
                .is_some()
        };
        let limit = page_len(if matches!(places.next, (0, Some(_))) {
            // An NFS server opens the directory for each request, and reads little of it.
            UNLEASED_ENTRIES
        } else if !self.with_attrs {
            PAGE_ENTRIES.0
        } else if is_leased() {
            PAGE_ENTRIES.1
        } else {
            UNLEASED_ENTRIES
        });
        let mut is_new = false;
        loop {
            match places.of(number) {
                Place::Here(entries) => return Ok(Some((entries, is_new))),
                Place::End => return Ok(None),
                Place::After(name) => {
                    let is_first = name.is_none();
                    let known = match (&name, ahead.take()) {
                        (None, _) => self.known(client, limit),
                        // If the prefetch failed, fetch the page again.
                        (Some(name), Some((after, page))) if *name == after => {
                            page.await.ok().and_then(Result::ok)
                        }
                        (Some(_), _) => None,
                    };
                    is_new = known.is_none();
                    let page = match known {
                        Some(page) => page,
                        None => {
                            let name = name.as_deref();
                            client
                                .list_page(self.dir, name, limit, self.with_attrs)
                                .await?
                        }
                    };
                    if self.with_attrs {
                        client.handle_listed(self.dir, &page.entries, is_first);
                    }
                    if page.more
                        && limit > UNLEASED_ENTRIES
                        && let Some(last) = page.entries.last()
                    {
                        *ahead = Some((last.name.clone(), self.fetch(client, &last.name, limit)));
                    }
                    places.take(page);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::wire::meta::FileKind;
    use std::collections::BTreeSet;

    /// A directory with pages of ten entries.
    struct Dir(BTreeSet<u32>);

    impl Dir {
        fn page(&self, after: Option<Vec<u8>>) -> Page {
            let name = |number: &u32| format!("{number:06}").into_bytes();
            let names = self.0.iter().map(name);
            let mut names = names.filter(|name| after.as_ref().is_none_or(|after| name > after));
            let entries = names.by_ref().take(10).map(|name| DirEntry {
                name,
                inode: InodeId(1),
                kind: FileKind::File,
                attr: None,
            });
            Page {
                entries: entries.collect(),
                more: names.next().is_some(),
            }
        }

        /// Reads at most `most` names from `number` on.
        fn read(&self, places: &mut PageIndex, mut number: u64, most: usize) -> Vec<u32> {
            let mut found = Vec::new();
            while found.len() < most {
                match places.of(number) {
                    Place::End => break,
                    Place::After(name) => places.take(self.page(name)),
                    Place::Here(entries) => {
                        for (at, entry) in entries.from(number).take(most - found.len()) {
                            let name = std::str::from_utf8(&entry.name).unwrap();
                            found.push(name.parse().unwrap());
                            number = at + 1;
                        }
                    }
                }
            }
            found
        }
    }

    #[test]
    fn every_entry_that_stays_is_seen_once_while_others_come_and_go() {
        let mut dir = Dir((0..500).map(|number| number * 10).collect());
        let mut places = PageIndex::new();
        let mut seen = Vec::new();
        while let [first, ..] = dir.read(&mut places, seen.len() as u64, 7)[..] {
            let some = dir.read(&mut places, seen.len() as u64, 7);
            assert_eq!(some[0], first, "asked again, the same");
            // Remove entries that were read, as `rm -r` does, and insert others on both sides.
            for number in some.iter().filter(|number| *number % 20 == 0) {
                dir.0.remove(number);
            }
            dir.0.insert(some[0] + 1);
            seen.extend(some);
        }
        let stayed = (0..500).map(|number| number * 10);
        for number in stayed {
            let times = seen.iter().filter(|seen| **seen == number).count();
            assert_eq!(times, 1, "{number}");
        }
        let distinct: BTreeSet<_> = seen.iter().collect();
        assert_eq!(distinct.len(), seen.len(), "nothing is seen twice");
    }

    #[test]
    fn seeking_back_finds_the_same_entries() {
        let dir = Dir((0..200).collect());
        let mut places = PageIndex::new();
        assert_eq!(dir.read(&mut places, 0, 1_000).len(), 200);
        for number in [199, 150, 5, 0, 73, 10, 190] {
            let found = dir.read(&mut places, number, 3);
            assert_eq!(found[0], number as u32);
        }
        assert!(dir.read(&mut places, 200, 1).is_empty());
        assert!(dir.read(&mut places, 5_000, 1).is_empty());
        let empty = Dir(BTreeSet::new());
        assert!(empty.read(&mut PageIndex::new(), 0, 1).is_empty());
    }
}
