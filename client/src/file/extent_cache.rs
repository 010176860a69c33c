//! The extent windows that a reader has fetched, and how far ahead it fetches the next one. This module performs no IO.

use super::extents::{AHEAD, Window};
use quarry_common::ids::Version;
use quarry_common::limits::BLOCK_LEN;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// Limits on the cached windows and on their extents. Random reads of 64 GiB in whole chunks fit.
const WINDOWS_MAX: usize = 64;
const EXTENTS_MAX: usize = 8_192;

/// An idle open file keeps at most this many extents.
const IDLE_EXTENTS_MAX: usize = 64;

/// The number of extents to fetch ahead of a read. Fetching these costs about as much as the request itself, whereas a
/// full page would make each random read of a fragmented file take milliseconds.
const EXTENTS_AHEAD: u64 = 64;

/// The number of extents to fetch ahead of a reader that goes from one window to the next.
const EXTENTS_AHEAD_OF_SCAN: u64 = 512;

/// The most that the distance grows per fetch, so that one hole in a fragmented file does not undo it.
const GROWTH_MAX: u64 = 4;

/// The cached windows of one file.
pub(super) struct ExtentCache {
    /// Oldest first. All are of the same data version.
    windows: VecDeque<Arc<Window>>,
    /// Counts invalidations, so that a reply that was in flight during one is not cached.
    invalidations: u64,
    /// The oldest and newest data version seen.
    versions: Option<(Version, Version)>,
    ahead: u64,
}

impl Default for ExtentCache {
    fn default() -> ExtentCache {
        ExtentCache {
            windows: VecDeque::new(),
            invalidations: 0,
            versions: None,
            ahead: AHEAD,
        }
    }
}

impl ExtentCache {
    /// Returns the newest window that contains `offset`. It may have expired.
    pub fn find(&self, offset: u64) -> Option<Arc<Window>> {
        let mut windows = self.windows.iter();
        let found = windows.rfind(|window| window.range().contains(&offset));
        found.cloned()
    }

    /// Returns the window that was fetched last. It may have expired.
    pub fn latest(&self) -> Option<Arc<Window>> {
        self.windows.back().cloned()
    }

    /// Returns how many bytes the next fetch should cover at least.
    pub fn ahead(&self) -> u64 {
        self.ahead
    }

    /// Returns the range to fetch if `offset` lies shortly before the latest window, as it does for a backward reader.
    pub fn behind(&self, offset: u64) -> Option<Range<u64>> {
        let end = self.windows.back()?.range().start;
        Some(end.saturating_sub(self.ahead)..end).filter(|range| range.contains(&offset))
    }

    /// Makes the next fetch cover little more than its read.
    pub fn fetch_least(&mut self) {
        self.ahead = BLOCK_LEN as u64;
    }

    /// Returns the number of invalidations so far. Take it before a fetch.
    pub fn invalidations(&self) -> u64 {
        self.invalidations
    }

    /// Returns the data version of the cached windows.
    pub fn version(&self) -> Option<Version> {
        self.windows.back().map(|window| window.data_version)
    }

    /// Returns whether nothing but data version `version` was seen.
    pub fn is_all_of(&self, version: Version) -> bool {
        self.versions.is_none_or(|seen| seen == (version, version))
    }

    /// Returns whether the cache is too large for an idle file.
    pub fn is_large(&self) -> bool {
        self.weight() > IDLE_EXTENTS_MAX
    }

    fn weight(&self) -> usize {
        let windows = self.windows.iter();
        windows.map(|window| window.weight()).sum()
    }

    /// Records that data of this version was read.
    pub fn handle_seen(&mut self, version: Version) {
        let (oldest, newest) = self.versions.unwrap_or((version, version));
        self.versions = Some((oldest.min(version), newest.max(version)));
    }

    /// Adds a window that was requested after `invalidations`, unless it is outdated.
    pub fn insert(&mut self, window: Arc<Window>, invalidations: u64) {
        let version = window.data_version;
        let range = window.range();
        self.handle_seen(version);
        let count = window.weight() as u64;
        let extent_len = range.end.saturating_sub(range.start) / count;
        let is_scan = self.windows.back().is_some_and(|last| {
            let Range { start, end } = last.range();
            range.end == start || (end..end.saturating_add(self.ahead / 4)).contains(&range.start)
        });
        let wanted =
            extent_len.saturating_mul(if is_scan { EXTENTS_AHEAD_OF_SCAN } else { EXTENTS_AHEAD });
        let ahead = wanted.min(self.ahead * GROWTH_MAX);
        self.ahead = ahead.clamp(BLOCK_LEN as u64, AHEAD);
        if invalidations != self.invalidations || self.version() > Some(version) {
            return;
        }
        if self.version() != Some(version) {
            self.windows.clear();
        }
        self.windows.push_back(window);
        while self.windows.len() > WINDOWS_MAX
            || (self.windows.len() > 1 && self.weight() > EXTENTS_MAX)
        {
            self.windows.pop_front();
        }
    }

    /// Drops one window, if it is still cached.
    pub fn remove(&mut self, window: &Arc<Window>) {
        self.windows.retain(|kept| !Arc::ptr_eq(kept, window));
    }

    /// Drops all windows, including those that are being fetched.
    pub fn invalidate(&mut self) {
        self.windows.clear();
        self.invalidations += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::FileOffset;
    use quarry_common::wire::meta::{Extent, ExtentPage, ExtentSource};

    /// Returns a window with `count` extents of `len` bytes from offset `from` on.
    fn window(version: u64, from: u64, count: u64, len: u64) -> Arc<Window> {
        let extent = |number| Extent {
            offset: FileOffset(from + number * len),
            len,
            source: ExtentSource::Inline(Vec::new()),
        };
        let page = ExtentPage {
            size: u64::MAX,
            data_version: Version(version),
            extents: (0..count).map(extent).collect(),
            more: false,
        };
        Arc::new(Window::of(page, from, from + count * len))
    }

    #[test]
    fn only_windows_of_the_newest_version_are_kept() {
        let mut cache = ExtentCache::default();
        cache.insert(window(2, 0, 1, 100), 0);
        cache.insert(window(2, 500, 1, 100), 0);
        cache.insert(window(1, 200, 1, 100), 0);
        let found = [0, 99, 100, 200, 500].map(|offset| cache.find(offset).is_some());
        assert_eq!(found, [true, true, false, false, true]);
        cache.insert(window(3, 200, 1, 100), 0);
        assert!(cache.find(0).is_none() && cache.find(200).is_some());
    }

    #[test]
    fn a_window_that_was_requested_before_an_invalidation_is_not_kept() {
        let mut cache = ExtentCache::default();
        let before = cache.invalidations();
        cache.invalidate();
        cache.insert(window(1, 0, 1, 100), before);
        assert!(cache.find(0).is_none());
    }

    #[test]
    fn a_backward_reader_gets_growing_windows_before_its_position() {
        let (mut cache, mut fetches) = (ExtentCache::default(), 0);
        cache.insert(window(1, 2_000 * 4_096, 1, 4_096), 0);
        assert_eq!(cache.behind(0), None);
        for offset in (0..2_000).rev().map(|number| number * 4_096) {
            if cache.find(offset).is_none() {
                let Range { start, end } = cache.behind(offset).unwrap();
                cache.insert(window(1, start, (end - start) / 4_096, 4_096), 0);
                fetches += 1;
            }
        }
        assert_eq!(fetches, 6);
    }

    #[test]
    fn the_cache_is_bounded() {
        let mut cache = ExtentCache::default();
        for number in 0..100 {
            cache.insert(window(1, number * 100, 1, 100), 0);
        }
        assert_eq!(cache.windows.len(), WINDOWS_MAX);
        for number in 0..3 {
            cache.insert(window(1, number << 20, 4_096, 1), 0);
        }
        assert_eq!(cache.weight(), EXTENTS_MAX);
    }

    #[test]
    fn lookups_shrink_in_a_fragmented_file_and_grow_again_after_merging() {
        let mut cache = ExtentCache::default();
        cache.insert(window(1, 0, 16, 64 << 20), 0);
        assert_eq!(cache.ahead(), AHEAD);
        cache.insert(window(1, 0, 4_096, 4_096), 0);
        assert_eq!(cache.ahead(), EXTENTS_AHEAD * 4_096);
        for _ in 0..6 {
            cache.insert(window(1, 0, 1, cache.ahead()), 0);
        }
        assert_eq!(cache.ahead(), AHEAD);
    }
}
