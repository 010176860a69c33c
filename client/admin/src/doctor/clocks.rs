//! Compares the clocks of this machine and of the servers with the servers' median.

use super::probe::{Probe, reached};
use super::report::{Check, Finding, THIS_MACHINE, or_ok};
use crate::text::format::counted;
use quarry_common::time::rounded;
use std::time::Duration;

/// A clock that is further off is not synchronized. The metaservers vote on the time from the same distance on.
const WARNING_FROM: Duration = Duration::from_secs(2);

/// From here on `quarry status` reports a server's clock too.
const PROBLEM_FROM: Duration = Duration::from_secs(60);

const REMEDY: &str = "synchronize it with NTP, for example with 'timedatectl set-ntp true'";

/// The bounds on how far a clock is ahead of this machine's, in milliseconds. A slow handshake widens them, so it is
/// never mistaken for a wrong clock.
#[derive(Clone, Copy)]
struct Offset {
    least: i64,
    most: i64,
}

const OWN: Offset = Offset { least: 0, most: 0 };

/// The findings about all clocks that are known.
pub fn check(probes: &[Probe]) -> Vec<Finding> {
    if reached(probes).next().is_none() {
        return vec![Finding::unanswered(Check::Clocks)];
    }
    let mut clocks = Vec::new();
    let mut unknown = Vec::new();
    for (server, seen) in reached(probes) {
        match seen.clock_ahead_ms {
            Some(least) => {
                let most = least.saturating_add(seen.took.as_millis() as i64 + 1);
                clocks.push((server.to_string(), Offset { least, most }));
            }
            None => {
                let message = "its release does not report its clock";
                let remedy = "check 'timedatectl' on its machine, or upgrade it";
                unknown.push(Finding::skipped(Check::Clocks, message, remedy).about(server));
            }
        }
    }
    if clocks.is_empty() {
        return unknown;
    }
    let message = format!(
        "this machine and {} are within {} of the servers' median",
        counted(clocks.len() as u64, "server", "servers"),
        rounded(WARNING_FROM)
    );
    let median = Offset {
        least: median(clocks.iter().map(|(_, offset)| offset.least).collect()),
        most: median(clocks.iter().map(|(_, offset)| offset.most).collect()),
    };
    clocks.insert(0, (THIS_MACHINE.to_owned(), OWN));
    let wrong = clocks.into_iter();
    let wrong = wrong.filter_map(|(name, offset)| Some(judge(offset, median)?.about(name)));
    [or_ok(wrong.collect(), Check::Clocks, message), unknown].concat()
}

/// The median of some offsets. This machine breaks a tie.
fn median(mut offsets: Vec<i64>) -> i64 {
    if offsets.len().is_multiple_of(2) {
        offsets.push(0);
    }
    offsets.sort_unstable();
    offsets[offsets.len() / 2]
}

fn judge(offset: Offset, median: Offset) -> Option<Finding> {
    let (gap, direction) = if offset.least > median.most {
        (offset.least.abs_diff(median.most), "ahead of")
    } else if offset.most < median.least {
        (offset.most.abs_diff(median.least), "behind")
    } else {
        return None;
    };
    let gap = Duration::from_millis(gap);
    let message = format!(
        "its clock is {} {direction} the servers' median",
        rounded(gap)
    );
    if gap > PROBLEM_FROM {
        return Some(Finding::problem(Check::Clocks, message, REMEDY));
    }
    (gap > WARNING_FROM).then(|| Finding::warning(Check::Clocks, message, REMEDY))
}

#[cfg(test)]
mod tests {
    use super::super::report::Status;
    use super::*;

    const HOUR: i64 = 3_600_000;

    /// The status and text of each finding, for servers with these offsets.
    fn found(offsets: &[i64]) -> Vec<(Status, String)> {
        let probe =
            |(id, ahead): (u32, &i64)| Probe::sample(id, |seen| seen.clock_ahead_ms = Some(*ahead));
        let probes: Vec<Probe> = (1..).zip(offsets).map(probe).collect();
        let line = |one: Finding| {
            let subject = one.subject.unwrap_or_default();
            (one.status, format!("{subject}: {}", one.message))
        };
        check(&probes).into_iter().map(line).collect()
    }

    #[test]
    fn the_clock_that_disagrees_with_the_majority_is_named() {
        for (offsets, status, text) in [
            (
                &[0, 900, -900][..],
                Status::Ok,
                "3 servers are within 2 seconds",
            ),
            (
                &[0, 0, 10_000],
                Status::Warning,
                "3:7420): its clock is 10 seconds ahead",
            ),
            (
                &[0, -5 * HOUR],
                Status::Problem,
                "2:7420): its clock is 5 hours behind",
            ),
            (
                &[3 * HOUR; 3],
                Status::Problem,
                "this machine: its clock is 3 hours behind",
            ),
        ] {
            let found = found(offsets);
            assert_eq!(found.len(), 1, "{found:?}");
            assert!(
                found[0].0 == status && found[0].1.contains(text),
                "{found:?}"
            );
        }
    }

    #[test]
    fn a_delayed_handshake_is_not_taken_for_a_wrong_clock() {
        let delayed = |id| {
            Probe::sample(id, |seen| {
                seen.clock_ahead_ms = Some(-4_000);
                seen.took = Duration::from_millis(4_100);
            })
        };
        let found = check(&[delayed(1), delayed(2), Probe::sample(3, |_| {})]);
        assert!(matches!(&found[..], [one] if one.status == Status::Ok));
    }
}
