//! Estimates the packet loss of a link from the counters of its connection. There is no IO here.
//!
//! Packets are lost in bursts, and one probe is only a few of those. So the estimate covers the traffic since the earlier
//! probes too.

/// The weight that earlier packets keep at each probe.
const DECAY: f64 = 0.75;

/// The most packets that one interval between probes counts for, so that a repaired link passes again within a minute.
const INTERVAL_PACKETS_MAX: f64 = 1_000.0;

/// Fewer packets than this prove nothing.
pub(super) const PACKETS_MIN: u64 = 200;

/// A link is lossy from this share on. Congestion control keeps the loss of a busy link well below it.
const LOSSY_SHARE: f64 = 0.08;

/// The packets that a connection has sent and lost so far.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Packets {
    pub sent: u64,
    pub lost: u64,
}

/// The recent loss on the link to one dataserver.
#[derive(Debug, Default)]
pub(super) struct LossEstimate {
    counted: Packets,
    sent: f64,
    lost: f64,
}

impl LossEstimate {
    /// Takes the connection's counters after a probe, and returns the percentage of loss if the link is lossy.
    pub fn handle_probe(&mut self, total: Packets) -> Option<u8> {
        let mut before = std::mem::replace(&mut self.counted, total);
        if total.sent < before.sent || total.lost < before.lost {
            // This is a new connection.
            before = Packets::default();
        }
        let sent = (total.sent - before.sent) as f64;
        let lost = (total.lost - before.lost) as f64;
        let weight = (INTERVAL_PACKETS_MAX / sent).min(1.0);
        self.sent = DECAY * self.sent + weight * sent;
        self.lost = DECAY * self.lost + weight * lost;
        let share = self.lost / self.sent;
        (self.sent >= PACKETS_MIN as f64 && share >= LOSSY_SHARE).then_some((100.0 * share) as u8)
    }

    /// Whether packets were lost, but too few were sent to judge the link.
    pub fn needs_packets(&self) -> bool {
        self.lost >= 1.0 && self.sent < PACKETS_MIN as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lucky_probe_clears_nothing_and_a_repair_does() {
        let (mut estimate, mut total) = (LossEstimate::default(), Packets::default());
        let mut probe = |sent, lost| {
            total.sent += sent;
            total.lost += lost;
            estimate.handle_probe(total)
        };
        assert_eq!(probe(90, 45), None, "one burst");
        assert_eq!(probe(1_000_000, 10_000), None, "congestion");
        assert!(probe(1_000_000, 200_000).is_some());
        assert!(probe(90, 0).is_some());
        assert_eq!((0..8).map(|_| probe(90, 0)).last(), Some(None));
    }
}
