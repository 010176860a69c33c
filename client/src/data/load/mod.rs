//! The load that this client puts on each disk, by which it spreads large transfers. There is no IO here.

pub(crate) mod reads;
pub(super) mod writes;

#[cfg(test)]
mod tests;

use std::time::Duration;

/// The rate of recent transfers, which may complete in bursts.
#[derive(Clone, Copy, Debug, Default)]
struct Meter {
    bytes: f64,
    seconds: f64,
}

impl Meter {
    /// The weight that older transfers keep.
    const DECAY: f64 = 0.85;

    fn add(&mut self, bytes: u64, took: Duration) {
        self.bytes = self.bytes * Meter::DECAY + bytes as f64;
        self.seconds = self.seconds * Meter::DECAY + took.as_secs_f64();
    }

    /// In bytes per second.
    fn rate(self) -> Option<f64> {
        (self.bytes > 0.0).then(|| self.bytes / self.seconds.max(1e-6))
    }
}
