//! Decides which directories are worth adopting. This module performs no IO and reads no clock.
//!
//! An adoption costs a commit and a listing, and takes the directory out of other clients' caches. It pays only for a
//! client that keeps changing names there, while no other client needs them.

use quarry_common::ids::InodeId;
use quarry_common::wire::meta::delegation::ADOPTED_ENTRIES_MAX;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Adoption begins after this many changes that waited for the cluster.
const STREAK_MIN: u32 = 8;

/// A pause of this length ends a streak.
const STREAK_GAP: Duration = Duration::from_secs(3);

/// Adopting this many entries takes about as long as one change.
pub const ENTRIES_PER_CHANGE: u64 = 64;

/// From this many adoptions in one streak on, the client is taken to walk a tree.
const WALK_MIN: u32 = 4;

/// The first and the longest backoff for a directory. It doubles while adoptions keep failing.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(4), Duration::from_secs(64));

/// The first backoff after an early return. It is short, because the call may have concerned another directory.
const RETURN_BACKOFF: Duration = Duration::from_millis(125);

/// The limit on remembered directories.
const DIRS_MAX: usize = 1 << 14;

/// The number of changes without a long pause, and the time of the last.
#[derive(Clone, Copy, Debug, Default)]
struct Streak(Option<(u32, Instant)>);

impl Streak {
    /// Adds a change, and returns the new length.
    fn extend(&mut self, now: Instant) -> u32 {
        let running = self.0.filter(|(_, at)| now < *at + STREAK_GAP);
        let len = running.map_or(1, |(len, _)| len.saturating_add(1));
        self.0 = Some((len, now));
        len
    }
}

#[derive(Debug, Default)]
struct Candidate {
    /// The changes since the last request.
    changes: u64,
    /// The directory's own streak, which a failure in another directory does not end.
    streak: Streak,
    /// The end and the length of the last backoff.
    backoff: Option<(Instant, Duration)>,
    /// Whether one of the directory's subdirectories has been requested.
    is_entered: bool,
}

/// The recent changes of names outside the delegations.
#[derive(Debug, Default)]
pub struct Candidates {
    dirs: HashMap<InodeId, Candidate>,
    /// The streak in all directories.
    streak: Streak,
    /// The requests for an adoption in the streak.
    adoptions: u32,
    /// The cluster is not asked before this time, because it lacks the feature.
    pub unsupported_until: Option<Instant>,
    /// For tests: every change tries an adoption.
    pub is_eager: bool,
}

impl Candidates {
    fn entry(&mut self, dir: InodeId) -> &mut Candidate {
        if self.dirs.len() >= DIRS_MAX {
            self.dirs.clear();
        }
        self.dirs.entry(dir).or_default()
    }

    /// Records that a directory was created without a delegation. It is probably about to be filled.
    pub fn handle_made(&mut self, now: Instant) {
        self.streak = Streak(Some((STREAK_MIN, now)));
    }

    /// Records a change in a directory, and returns the most entries with which adopting it pays.
    pub fn handle_change(&mut self, dir: InodeId, now: Instant) -> Option<u64> {
        if self.is_eager {
            return (dir != InodeId::ROOT).then_some(ADOPTED_ENTRIES_MAX);
        }
        let streak = self.streak.extend(now);
        if streak == 1 {
            self.adoptions = 0;
        }
        let is_supported = self.unsupported_until.is_none_or(|until| until <= now);
        let is_free = self.is_free(dir, now);
        let candidate = self.entry(dir);
        candidate.changes += 1;
        let streak = streak.max(candidate.streak.extend(now));
        let most = (candidate.changes * ENTRIES_PER_CHANGE).min(ADOPTED_ENTRIES_MAX);
        (streak > STREAK_MIN && is_supported && is_free && dir != InodeId::ROOT).then_some(most)
    }

    /// Whether a directory has no backoff.
    pub fn is_free(&self, dir: InodeId, now: Instant) -> bool {
        let backoff = self.dirs.get(&dir).and_then(|candidate| candidate.backoff);
        backoff.is_none_or(|(until, _)| until <= now)
    }

    /// Records a request for a subdirectory of `parent`, and returns whether its siblings will probably follow.
    pub fn handle_adopting(&mut self, parent: InodeId) -> bool {
        self.adoptions = self.adoptions.saturating_add(1);
        let is_entered = std::mem::replace(&mut self.entry(parent).is_entered, true);
        is_entered && self.adoptions >= WALK_MIN && !self.is_eager
    }

    /// Records that an adoption was declined, or recalled.
    pub fn handle_failed(&mut self, dir: InodeId, now: Instant) {
        self.back_off(dir, BACKOFF.0, now);
    }

    /// Records that this client's own call has ended an adoption before it had paid.
    pub fn handle_returned_early(&mut self, dir: InodeId, now: Instant) {
        self.back_off(dir, RETURN_BACKOFF, now);
    }

    fn back_off(&mut self, dir: InodeId, first: Duration, now: Instant) {
        self.streak = Streak::default();
        let candidate = self.entry(dir);
        let recent = candidate.backoff.filter(|(until, len)| now < *until + *len);
        let len = recent.map_or(first, |(_, len)| (2 * len).clamp(first, BACKOFF.1));
        *candidate = Candidate {
            backoff: Some((now + len, len)),
            ..Candidate::default()
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: InodeId = InodeId(20);

    fn changes_until_adoption(candidates: &mut Candidates, entries: u64, now: Instant) -> usize {
        let is_early = |_: &u32| candidates.handle_change(DIR, now) < Some(entries);
        (0..1_000).take_while(is_early).count()
    }

    #[test]
    fn a_few_changes_and_large_directories_are_left_to_the_cluster() {
        let now = Instant::now();
        let needed = |entries| changes_until_adoption(&mut Candidates::default(), entries, now);
        assert_eq!([0, 4_096, 4_097].map(needed), [8, 63, 1_000]);
        let mut candidates = Candidates::default();
        assert!((0..20).all(|n| {
            candidates
                .handle_change(DIR, now + STREAK_GAP * n)
                .is_none()
        }));
    }

    #[test]
    fn siblings_are_adopted_ahead_only_during_a_walk() {
        let (mut candidates, now) = (Candidates::default(), Instant::now());
        let mut request = |parent, now| {
            candidates.handle_change(DIR, now);
            candidates.handle_adopting(InodeId(parent))
        };
        let ahead = [2, 2, 2, 2, 3, 3].map(|parent| request(parent, now));
        assert_eq!(ahead, [false, false, false, true, false, true]);
        assert!(!request(3, now + STREAK_GAP));
    }

    #[test]
    fn a_directory_is_adopted_although_its_subdirectories_keep_being_returned() {
        let (mut candidates, now) = (Candidates::default(), Instant::now());
        let adopted_at = (100..200).position(|subdirectory| {
            candidates.handle_failed(InodeId(subdirectory), now);
            candidates.handle_change(DIR, now).is_some()
        });
        assert_eq!(adopted_at, Some(8));
    }

    #[test]
    fn a_contended_directory_is_requested_ever_less_often() {
        let (mut candidates, start) = (Candidates::default(), Instant::now());
        let requested = (0..200).filter(|second| {
            let now = start + Duration::from_secs(*second);
            let is_requested = changes_until_adoption(&mut candidates, 0, now) < 1_000;
            is_requested
                .then(|| candidates.handle_failed(DIR, now))
                .is_some()
        });
        assert_eq!(Vec::from_iter(requested), [0, 4, 12, 28, 60, 124, 188]);
    }
}
