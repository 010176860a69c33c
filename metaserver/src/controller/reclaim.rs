//! Tracks space that is about to be freed on full disks, so that the leader purges no more than necessary.

use std::time::{Duration, Instant};

/// Bytes that were purged recently. The disks free that space only later, when no client can still be reading it.
#[derive(Debug, Default)]
pub struct PendingReclaim(Vec<(Instant, u64)>);

impl PendingReclaim {
    /// Records that `len` bytes of files were purged.
    pub fn handle_freed(&mut self, len: u64, now: Instant) {
        if len > 0 {
            self.0.push((now, len));
        }
    }

    /// How many more bytes must be purged to cover `shortage`, given that purged bytes leave the disks after `within`.
    pub fn missing(&mut self, shortage: u64, within: Duration, now: Instant) -> u64 {
        self.0
            .retain(|(at, _)| now.saturating_duration_since(*at) < within);
        let reclaim = self.0.iter().map(|(_, len)| *len);
        shortage.saturating_sub(reclaim.fold(0, u64::saturating_add))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recently_purged_bytes_count_against_the_shortage() {
        let (mut reclaim, within) = (PendingReclaim::default(), Duration::from_secs(400));
        let began = Instant::now();
        let missing = |reclaim: &mut PendingReclaim, short, after| {
            reclaim.missing(short, within, began + Duration::from_secs(after))
        };
        assert_eq!(missing(&mut reclaim, 100, 0), 100);
        reclaim.handle_freed(30, began);
        assert_eq!(missing(&mut reclaim, 100, 1), 70, "the rest at once");
        reclaim.handle_freed(75, began + Duration::from_secs(2));
        assert_eq!(missing(&mut reclaim, 100, 3), 0);
        assert_eq!(missing(&mut reclaim, 120, 399), 15, "it got worse");
        // The purge has taken effect, yet the disks are full, for example because snapshots keep the data.
        assert_eq!(missing(&mut reclaim, 100, 400), 25);
        assert_eq!(missing(&mut reclaim, 100, 402), 100);
    }
}
