//! The record of acknowledged operations: which files must exist, with which contents.

use super::content::Content;
use std::collections::BTreeMap;

/// The contents of each affected path after an operation. `None` means no file.
pub type Change = BTreeMap<String, Option<Content>>;

/// The expected files of one sequential writer. It does no IO.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    files: BTreeMap<String, Content>,
    doubts: Vec<Doubt>,
    snapshots: BTreeMap<String, Ledger>,
}

/// An atomic operation whose outcome is unknown.
#[derive(Clone, Debug)]
struct Doubt {
    before: Change,
    after: Change,
}

impl Doubt {
    /// Whether the files match the state before or after the operation. `found` has the digest of each file.
    fn is_explained(&self, found: &BTreeMap<String, u64>) -> bool {
        let is = |change: &Change| {
            change.iter().all(|(path, content)| {
                found.get(path).copied() == content.as_ref().map(Content::digest)
            })
        };
        is(&self.before) || is(&self.after)
    }
}

impl Ledger {
    /// The files that must exist.
    pub fn files(&self) -> &BTreeMap<String, Content> {
        &self.files
    }

    /// Operations with an unknown outcome.
    pub fn doubt_count(&self) -> usize {
        self.doubts.len()
    }

    /// Whether an operation with an unknown outcome affects this path.
    pub fn is_doubtful(&self, path: &str) -> bool {
        let mut doubts = self.doubts.iter();
        doubts.any(|doubt| doubt.after.contains_key(path))
    }

    /// The expected contents of each snapshot, by name.
    pub fn snapshots(&self) -> &BTreeMap<String, Ledger> {
        &self.snapshots
    }

    /// Records a snapshot of the current state.
    pub fn handle_snapshot(&mut self, name: String) {
        let then = Ledger {
            snapshots: BTreeMap::new(),
            ..self.clone()
        };
        self.snapshots.insert(name, then);
    }

    /// Stops tracking the snapshot whose name sorts first, because it is about to be deleted.
    pub fn forget_snapshot(&mut self) -> Option<String> {
        self.snapshots.pop_first().map(|(name, _)| name)
    }

    /// Records an acknowledged operation.
    pub fn handle_done(&mut self, change: Change) {
        for (path, content) in change {
            match content {
                Some(content) => self.files.insert(path, content),
                None => self.files.remove(&path),
            };
        }
    }

    /// Records an operation with an unknown outcome. The worker must not touch its paths again.
    pub fn handle_unknown(&mut self, after: Change) {
        let before = after
            .keys()
            .map(|path| (path.clone(), self.files.remove(path)))
            .collect();
        self.doubts.push(Doubt { before, after });
    }

    /// Compares the ledger with the digests of the files found, and returns one line for each fault.
    pub fn faults(&self, found: &BTreeMap<String, u64>) -> Vec<String> {
        let mut faults = Vec::new();
        for (path, content) in &self.files {
            match found.get(path) {
                None => faults.push(format!("{path} is lost")),
                Some(digest) if *digest != content.digest() => {
                    faults.push(format!("{path} has other bytes"));
                }
                Some(_) => {}
            }
        }
        for doubt in &self.doubts {
            if !doubt.is_explained(found) {
                let paths: Vec<_> = doubt.after.keys().collect();
                faults.push(format!("{paths:?} are neither as before nor as after"));
            }
        }
        for path in found.keys() {
            if !self.is_doubtful(path) && !self.files.contains_key(path) {
                faults.push(format!("{path} should not be there"));
            }
        }
        faults
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(paths: &[(&str, Option<&Content>)]) -> Change {
        paths
            .iter()
            .map(|(path, content)| ((*path).to_owned(), content.cloned()))
            .collect()
    }

    /// Two files, and a rename whose outcome is unknown.
    fn ledger(one: &Content, two: &Content) -> Ledger {
        let mut ledger = Ledger::default();
        ledger.handle_done(change(&[("a", Some(one))]));
        ledger.handle_done(change(&[("b", Some(one))]));
        ledger.handle_done(change(&[("b", Some(two))]));
        ledger.handle_done(change(&[("gone", Some(two))]));
        ledger.handle_done(change(&[("gone", None)]));
        ledger.handle_done(change(&[("from", Some(one))]));
        ledger.handle_unknown(change(&[("from", None), ("to", Some(one))]));
        ledger
    }

    #[test]
    fn a_comparison_accepts_both_outcomes_and_finds_every_fault() {
        let (one, two) = (Content::new(1, 10), Content::new(1, 10).patched(8, 4, 2));
        let (x, y) = (one.digest(), two.digest());
        assert_ne!(x, y);
        let ledger = ledger(&one, &two);
        let faults = |found: &[(&str, u64)]| {
            ledger.faults(
                &found
                    .iter()
                    .map(|(path, digest)| ((*path).to_owned(), *digest))
                    .collect(),
            )
        };
        let nothing = Vec::<String>::new();
        assert_eq!(faults(&[("a", x), ("b", y), ("from", x)]), nothing);
        assert_eq!(faults(&[("a", x), ("b", y), ("to", x)]), nothing);

        for (what, found) in [
            ("a is lost", &[("b", y), ("to", x)][..]),
            ("a has other bytes", &[("a", y), ("b", y), ("to", x)]),
            ("b has other bytes", &[("a", x), ("b", x), ("to", x)]),
            (
                "gone should not be there",
                &[("a", x), ("b", y), ("to", x), ("gone", y)],
            ),
            ("neither", &[("a", x), ("b", y)]),
            ("neither", &[("a", x), ("b", y), ("from", x), ("to", x)]),
            ("neither", &[("a", x), ("b", y), ("to", y)]),
        ] {
            let faults = faults(found);
            assert!(
                faults.len() == 1 && faults[0].contains(what),
                "{what}: {faults:?}"
            );
        }
    }
}
