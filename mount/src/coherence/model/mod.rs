//! Checks the two cores against a model of the kernel, with two mounts and seeded schedules.
//!
//! `QUARRY_SEEDS` sets the number of schedules, and `QUARRY_SEED` runs one. Each test named `counterexample_…` shows a row of
//! "What Linux makes impossible" in docs/use/sharing.md.

mod contents;
mod names;
mod schedule;

/// The kernels that differ in the model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Linux {
    /// Debian 12.
    V6_1,
    /// The kernel can expire a dentry.
    V6_2,
    /// A direct write first writes its pages back and drops them.
    #[default]
    V6_6,
    /// A direct write drops its pages again after the reply, and only then raises the size. A write-back zeroes its page
    /// past the size, as it does from Linux 6.17 on.
    V6_19,
}

const KERNELS: [Linux; 4] = [Linux::V6_1, Linux::V6_2, Linux::V6_6, Linux::V6_19];

/// The states that the cluster has had.
struct History<T> {
    states: Vec<T>,
    /// The indexes of the states whose calls have not returned.
    unreturned: Vec<usize>,
}

impl<T: Clone> History<T> {
    fn new(first: T) -> History<T> {
        History {
            states: vec![first],
            unreturned: Vec::new(),
        }
    }

    fn version(&self) -> usize {
        self.states.len() - 1
    }

    fn last(&self) -> &T {
        &self.states[self.version()]
    }

    fn change(&mut self, change: impl FnOnce(&mut T)) -> usize {
        let mut state = self.last().clone();
        change(&mut state);
        self.states.push(state);
        self.unreturned.push(self.version());
        self.version()
    }

    fn handle_returned(&mut self, version: usize) {
        self.unreturned.retain(|other| *other != version);
    }

    /// The oldest state that a call may see if it begins now.
    fn horizon(&self) -> usize {
        self.unreturned
            .first()
            .map_or(self.version(), |first| first - 1)
    }
}
