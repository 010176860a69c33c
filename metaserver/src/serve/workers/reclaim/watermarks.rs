//! The levels of free space at which garbage, and then deleted files, are given up early.

use crate::serve::shards::Pressure;
use quarry_common::limits::{CHUNK_LEN_MAX, kept_from_clients, kept_from_copies};

/// The most that is reclaimed at a time, in thousandths of the capacity. One small full disk says little about the
/// others.
const SHORTAGE_MAX: u64 = 100;

/// The watermarks of one disk, in free bytes.
struct Watermarks {
    low: u64,
    /// Halfway between where background copies stop and where clients do, so that copies never cost deleted files.
    critical: u64,
    /// The free space at which purging stops.
    target: u64,
}

impl Watermarks {
    fn of(total: u64) -> Watermarks {
        let full = kept_from_clients(total) + u64::from(CHUNK_LEN_MAX);
        let critical = full.max(full.midpoint(kept_from_copies(total)));
        Watermarks {
            low: 2 * critical,
            critical,
            target: kept_from_copies(total).max(full + kept_from_clients(total)),
        }
    }
}

/// Takes the total and free bytes of each disk. Returns the pressure, and the bytes that must go from all disks together.
pub(super) fn assess(disks: impl IntoIterator<Item = (u64, u64)>) -> Option<(Pressure, u64)> {
    let (mut pressure, mut capacity, mut permille) = (None, 0u64, 0);
    for (total, free) in disks.into_iter().filter(|(total, _)| *total > 0) {
        capacity = capacity.saturating_add(total);
        let marks = Watermarks::of(total);
        if free < marks.critical {
            pressure = Some(Pressure::Critical);
            // A purge frees about the same share of every disk.
            permille = permille.max((marks.target - free).saturating_mul(1_000) / total);
        } else if free < marks.low {
            pressure = pressure.or(Some(Pressure::Low));
        }
    }
    Some((pressure?, capacity / 1_000 * permille.min(SHORTAGE_MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn garbage_goes_before_deleted_files() {
        let percent = 10_000_000_000;
        let at = |free: u64| {
            assess([
                (100 * percent, free * percent),
                (100 * percent, 50 * percent),
                (0, 0),
            ])
        };
        assert_eq!(at(16), None);
        assert_eq!(at(14), Some((Pressure::Low, 0)));
        assert_eq!(at(7), Some((Pressure::Critical, 6 * percent)));
    }

    #[test]
    fn background_copies_stop_before_deleted_files_are_purged() {
        for total in [400 << 20, 768 << 20, 4 << 30, 20 << 40] {
            assert_eq!(
                assess([(total, kept_from_copies(total))]),
                Some((Pressure::Low, 0))
            );
        }
    }
}
