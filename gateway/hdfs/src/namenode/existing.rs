//! Predicts whether the directory of a `mkdirs` exists. Jobs often ask for those that do, and a read answers that at a
//! fraction of a change's cost. A wrong prediction only costs time.

use std::hash::{DefaultHasher, Hasher};

/// The number of recent paths that are remembered, as hashes.
const SLOTS: usize = 4_096;

/// An unknown path that exists adds two to the score, and a new one subtracts one.
const SCORE_MAX: u8 = 6;
const LIKELY_FROM: u8 = 3;

/// The results of recent calls.
pub(crate) struct ExistingDirectories {
    recent: Vec<u64>,
    score: u8,
}

impl Default for ExistingDirectories {
    fn default() -> Self {
        ExistingDirectories {
            recent: vec![0; SLOTS],
            score: 0,
        }
    }
}

fn slot_and_hash(path: &[u8]) -> (usize, u64) {
    let mut hasher = DefaultHasher::new();
    hasher.write(path);
    let hash = hasher.finish();
    (hash as usize % SLOTS, hash)
}

impl ExistingDirectories {
    pub fn is_likely(&self, path: &[u8]) -> bool {
        let (slot, hash) = slot_and_hash(path);
        self.recent[slot] == hash || self.score >= LIKELY_FROM
    }

    /// Records a successful call.
    pub fn record(&mut self, path: &[u8], existed: bool) {
        let (slot, hash) = slot_and_hash(path);
        if std::mem::replace(&mut self.recent[slot], hash) != hash {
            self.score = if existed {
                SCORE_MAX.min(self.score + 2)
            } else {
                self.score.saturating_sub(1)
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_prediction_follows_the_workload() {
        let mut known = ExistingDirectories::default();
        for (round, existed) in [(0, false), (1, true), (2, false)] {
            for number in 0..4 {
                known.record(&[round, number], existed);
                known.record(&[round, number], true);
                assert!(known.is_likely(&[round, number]));
            }
            assert_eq!(known.is_likely(b"/other"), existed);
        }
    }
}
