//! The state transition table for a disk's liveness, as the leader sees it.
//!
//! Whether a disk is *in* or *out* is stored in the cluster map. The rest is soft state that each leader rebuilds,
//! except for how long a disk has been down, which carries over.

use quarry_common::map::DiskState;
use std::fmt;

/// Whether a disk is serving, as far as the leader knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskLiveness {
    /// No heartbeat since this leader started, which was too recently to conclude anything. The disk keeps its
    /// positions.
    Unheard,
    /// The disk is serving.
    Up,
    /// The disk is not serving, and other disks take its positions.
    Down,
    /// The disk is serving again, and must stay up for a while before it is used. The wait grows each time it goes down.
    Returning,
}

/// An observation of a disk by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A heartbeat reports the disk as healthy.
    Well,
    /// The disk has stayed healthy for its whole wait.
    Steady,
    /// A heartbeat reports the disk as failed, or omits it.
    Failed,
    /// The disk's server was silent for too long, counted from the leader's own start at the earliest.
    Silent,
    /// The disk's server sent a shutdown notice, or was reported as unreachable and then failed a ping.
    Gone,
}

impl fmt::Display for DiskLiveness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DiskLiveness::Unheard => "not seen yet",
            DiskLiveness::Up => "up",
            DiskLiveness::Down => "down",
            DiskLiveness::Returning => "back up and on probation",
        })
    }
}

impl DiskLiveness {
    /// Every state, for tests.
    #[cfg(test)]
    pub const ALL: [DiskLiveness; 4] = [
        DiskLiveness::Unheard,
        DiskLiveness::Up,
        DiskLiveness::Down,
        DiskLiveness::Returning,
    ];

    /// The state after an event.
    pub fn after(self, event: Event) -> DiskLiveness {
        match (self, event) {
            (_, Event::Failed | Event::Silent | Event::Gone) => DiskLiveness::Down,
            (DiskLiveness::Unheard | DiskLiveness::Up, Event::Well) => DiskLiveness::Up,
            (DiskLiveness::Down | DiskLiveness::Returning, Event::Well) => DiskLiveness::Returning,
            (DiskLiveness::Returning, Event::Steady) => DiskLiveness::Up,
            (DiskLiveness::Unheard | DiskLiveness::Up | DiskLiveness::Down, Event::Steady) => self,
        }
    }

    /// The disk's next state in the map, if it changes. `long`: it has been down for `out_after`, and neither a mass
    /// failure nor a maintenance window holds it. The state machine turns *in* into *draining* during a drain.
    pub fn state(self, state: DiskState, long: bool) -> Option<DiskState> {
        match (state, self) {
            (DiskState::In | DiskState::Draining, DiskLiveness::Down) if long => {
                Some(DiskState::Out)
            }
            (DiskState::Out, DiskLiveness::Up) => Some(DiskState::In),
            (DiskState::In | DiskState::Out | DiskState::Draining, _) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVENTS: [Event; 5] = [
        Event::Well,
        Event::Steady,
        Event::Failed,
        Event::Silent,
        Event::Gone,
    ];

    fn every(check: impl Fn(DiskLiveness, Event, DiskLiveness)) {
        for liveness in DiskLiveness::ALL {
            for event in EVENTS {
                check(liveness, event, liveness.after(event));
            }
        }
    }

    #[test]
    fn failure_silence_or_shutdown_marks_a_disk_down_from_any_state() {
        every(|liveness, event, after| {
            if matches!(event, Event::Failed | Event::Silent | Event::Gone) {
                assert_eq!(after, DiskLiveness::Down, "{liveness:?} {event:?}");
            } else if after == DiskLiveness::Down {
                assert_eq!((liveness, event), (DiskLiveness::Down, Event::Steady));
            }
        });
    }

    #[test]
    fn only_a_heartbeat_makes_a_disk_up_and_one_that_was_down_waits_first() {
        every(|liveness, event, after| {
            if after == DiskLiveness::Up && liveness != DiskLiveness::Up {
                let first = (liveness, event) == (DiskLiveness::Unheard, Event::Well);
                let steady = (liveness, event) == (DiskLiveness::Returning, Event::Steady);
                assert!(first || steady, "{liveness:?} {event:?}");
            }
            if after == DiskLiveness::Returning {
                assert!(matches!(
                    liveness,
                    DiskLiveness::Down | DiskLiveness::Returning
                ));
            }
        });
    }

    #[test]
    fn no_event_returns_a_disk_to_the_unheard_state() {
        every(|liveness, event, after| {
            if after == DiskLiveness::Unheard {
                assert_eq!((liveness, event), (DiskLiveness::Unheard, Event::Steady));
            }
        });
    }

    #[test]
    fn a_disk_goes_out_only_after_long_downtime_and_in_only_when_up() {
        for liveness in DiskLiveness::ALL {
            for state in [DiskState::In, DiskState::Draining, DiskState::Out] {
                for long in [false, true] {
                    let out = state != DiskState::Out && liveness == DiskLiveness::Down && long;
                    let back = state == DiskState::Out && liveness == DiskLiveness::Up;
                    let expected = match (out, back) {
                        (true, _) => Some(DiskState::Out),
                        (_, true) => Some(DiskState::In),
                        _ => None,
                    };
                    assert_eq!(liveness.state(state, long), expected);
                }
            }
        }
    }
}
