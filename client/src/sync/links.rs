//! Tracks the files of a sync that have several names. The first name is synced like any file, and the others become
//! links to it.

use super::jobs::Job;
use super::pairs::Pair;
use super::plan::{self, Plan, Rules};
use super::side::{FileId, Node, Place};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::FileKind;
use std::collections::HashMap;

/// A source file as it was listed. The inode number alone may be reused during the sync.
type Key = (FileId, u64, Nanos);

fn key_of(source: &Node) -> Option<Key> {
    let has_names = source.attr.kind == FileKind::File && source.attr.links > 1;
    has_names.then(|| (source.id(), source.attr.size, source.attr.mtime))
}

enum First {
    /// The names that wait for it, each with the id of its directory.
    Running(Vec<(u64, Pair)>),
    Done {
        place: Place,
        was_copied: bool,
        names_left: u32,
    },
}

/// The hard links seen so far.
#[derive(Default)]
pub struct Links {
    sources: HashMap<Key, First>,
    /// For each file of the target that has several names, the source file that it stands for.
    targets: HashMap<FileId, FileId>,
}

impl Links {
    /// Returns the job for an entry that is not a directory, or `None` if the entry has to wait for its first name.
    pub fn job(&mut self, directory: u64, pair: &Pair, rules: Rules) -> Option<Job> {
        let source = pair.source.as_ref()?;
        if let Some(key) = key_of(source) {
            match self.sources.get_mut(&key) {
                Some(First::Running(waiting)) => {
                    waiting.push((directory, pair.clone()));
                    return None;
                }
                Some(First::Done {
                    place,
                    was_copied,
                    names_left,
                }) => {
                    let job = Job::Link {
                        first: place.clone(),
                        first_was_copied: *was_copied,
                    };
                    *names_left -= 1;
                    if *names_left == 0 {
                        self.sources.remove(&key);
                    }
                    return Some(job);
                }
                None => drop(self.sources.insert(key, First::Running(Vec::new()))),
            }
        }
        let Some(target) = &pair.target else {
            return Some(Job::Update(Plan::Copy));
        };
        // Names that are links in the target but separate files in the source are separated.
        let is_taken = key_of(target).is_some()
            && *self.targets.entry(target.id()).or_insert(source.id()) != source.id();
        Some(Job::Update(if is_taken {
            Plan::Copy
        } else {
            plan::plan(&source.attr, &target.attr, rules)
        }))
    }

    /// Records the end of a [`Job::Update`], and returns the names that waited for it. `was_copied` is `None` if it
    /// failed; the next name then becomes the first.
    pub fn finish(&mut self, pair: &Pair, was_copied: Option<bool>) -> Vec<(u64, Pair)> {
        let Some((source, key)) = pair
            .source
            .as_ref()
            .and_then(|source| Some((source, key_of(source)?)))
        else {
            return Vec::new();
        };
        let previous = match was_copied {
            Some(was_copied) => {
                let place = pair.place.clone();
                let names_left = source.attr.links - 1;
                self.sources.insert(
                    key,
                    First::Done {
                        place,
                        was_copied,
                        names_left,
                    },
                )
            }
            None => self.sources.remove(&key),
        };
        match previous {
            Some(First::Running(waiting)) => waiting,
            _ => Vec::new(),
        }
    }
}
