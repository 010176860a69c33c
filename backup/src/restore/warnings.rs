//! Summarizes metadata that a restore could not reproduce, and that is not an error.

use quarry_client::local::{Aspect, Mismatch};
use quarry_common::error::{Code, Error, Result};
use quarry_common::sync::lock;
use std::fmt::Display;
use std::sync::{Mutex, MutexGuard};

/// The warning for an existing file whose other names may lie outside the destination.
pub(super) const SHARED_INODE: &str =
    "has hard links that the backup does not have, so its metadata was left unchanged";

/// The first difference of one aspect, and the number of further ones.
struct Tally {
    aspect: Aspect,
    first: String,
    more: u64,
}

/// Differences from the backup that the destination cannot avoid, such as modes on exFAT, or owners for an ordinary user.
/// They usually affect every file, so only the first of each aspect is kept.
#[derive(Default)]
pub struct Warnings(Mutex<Vec<Tally>>);

impl Warnings {
    fn tallies(&self) -> MutexGuard<'_, Vec<Tally>> {
        lock(&self.0)
    }

    /// Records a difference of the entry `name`.
    pub(super) fn add(&self, name: impl Display, aspect: Aspect, text: impl Display) {
        let mut tallies = self.tallies();
        match tallies.iter_mut().find(|tally| tally.aspect == aspect) {
            Some(tally) => tally.more += 1,
            None => tallies.push(Tally {
                aspect,
                first: format!("{name}: {text}"),
                more: 0,
            }),
        }
    }

    /// Records the unavoidable differences of the entry `name`.
    ///
    /// # Errors
    /// `NoAttribute` with the others, which the destination refused.
    pub(super) fn report(&self, name: impl Display, mismatches: Vec<Mismatch>) -> Result<()> {
        let mut refused = Vec::new();
        for mismatch in mismatches {
            match mismatch.refused {
                true => refused.push(mismatch.text),
                false => self.add(&name, mismatch.aspect, mismatch.text),
            }
        }
        if refused.is_empty() {
            return Ok(());
        }
        let text = format!("was restored, but {}", refused.join("; "));
        Err(Error::new(Code::NoAttribute, text))
    }

    /// Whether any entry differs in `aspect`.
    pub fn has(&self, aspect: Aspect) -> bool {
        self.tallies().iter().any(|tally| tally.aspect == aspect)
    }

    /// One line for each aspect.
    pub fn lines(&self) -> Vec<String> {
        let line = |tally: &Tally| match tally.more {
            0 => tally.first.clone(),
            more => format!("{} (and {more} more)", tally.first),
        };
        self.tallies().iter().map(line).collect()
    }
}
