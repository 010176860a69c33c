//! Summarizes metadata that a restore could not reproduce, and that is not an error.

use crate::format::entry::Entry;
use quarry_client::local::{Aspect, Mismatch};
use quarry_client::preserve::Metadata;
use quarry_common::error::{Code, Error, Result};
use quarry_common::sync::lock;
use std::fmt::Display;
use std::sync::Mutex;

/// The warning for an existing file whose other names may lie outside the destination.
pub(super) const SHARED_INODE: &str =
    "has hard links that the backup does not have, so its metadata was left unchanged";

/// Up to this many warnings, each directory that stays private gets one of its own.
const NAMED_MAX: usize = 100;

/// The first difference of one aspect, and the number of further ones.
struct Tally {
    topic: (Aspect, Option<String>),
    first: String,
    more: u64,
}

/// Differences from the backup that the destination cannot avoid, such as modes on exFAT, or owners for an ordinary user.
/// They usually affect every file, so only the first of each aspect is kept.
#[derive(Default)]
pub struct Warnings(Mutex<Vec<Tally>>);

impl Warnings {
    /// Records a difference of the entry `name`.
    pub(super) fn add(&self, name: impl Display, aspect: Aspect, text: impl Display) {
        self.count(name, (aspect, None), text);
    }

    /// Records the consequences of a destination that keeps its own metadata instead of getting that of `top`.
    pub(super) fn note_shared(&self, top: &Entry) {
        for mismatch in Metadata::new(&top.attr(), top.xattrs.clone()).unapplied() {
            self.count("/", mismatch.topic(), mismatch.text);
        }
    }

    /// Records that the directory `name` does not get its saved permissions.
    pub(super) fn note_private(&self, name: &str) {
        let Mismatch { aspect, text, .. } = Mismatch::stays_private();
        let topic = if lock(&self.0).len() < NAMED_MAX { name } else { &text };
        self.count(name, (aspect, Some(topic.to_owned())), &text);
    }

    fn count(&self, name: impl Display, topic: (Aspect, Option<String>), text: impl Display) {
        let mut tallies = lock(&self.0);
        match tallies.iter_mut().find(|tally| tally.topic == topic) {
            Some(tally) => tally.more += 1,
            None => tallies.push(Tally {
                topic,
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
            if mismatch.refused {
                refused.push(mismatch.text)
            } else {
                self.count(&name, mismatch.topic(), mismatch.text)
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
        lock(&self.0).iter().any(|tally| tally.topic.0 == aspect)
    }

    /// One line for each aspect.
    pub fn lines(&self) -> Vec<String> {
        let line = |tally: &Tally| match tally.more {
            0 => tally.first.clone(),
            more => format!("{} (and {more} more)", tally.first),
        };
        lock(&self.0).iter().map(line).collect()
    }
}
