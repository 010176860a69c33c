//! The shortest traces that lose data under weaker rules. Each tests the actual rule, and asserts that it refuses the
//! unsafe step.

use super::Step::*;
use super::*;
use quarry_common::map::backfill::{all_before, covers};

/// All rules, one chunk, four disks, three replicas.
const BOUNDS: Bounds = Bounds {
    disks: 4,
    replicas: 3,
    min_members: 2,
    chunks: 1,
    prewritten: 0,
    fences: true,
    crashes: 2,
    losses: 2,
    cuts: 1,
};

/// Two replicas on three disks.
const TWO: Bounds = Bounds {
    disks: 3,
    replicas: 2,
    ..BOUNDS
};

/// Five disks, with a chunk from before.
const OLD: Bounds = Bounds {
    disks: 5,
    prewritten: 1,
    ..BOUNDS
};

impl Group {
    /// Takes these steps, each of which must be possible.
    fn all(&mut self, steps: &[Step]) {
        for step in steps {
            assert!(
                self.step(*step),
                "{step:?} after\n{}",
                self.trace.join("\n")
            );
        }
    }

    fn refused(&mut self, step: Step) {
        assert!(!self.step(step), "{step:?} was done");
    }

    fn present(&self) -> Vec<usize> {
        let mut members: Vec<usize> = self.members().into_iter().flatten().collect();
        members.sort_unstable();
        members
    }
}

/// A completion report from before the member rejoined is ignored, because its listing lacks the chunks that were sealed
/// meanwhile. This runs without fences, which would already refuse the listing.
#[test]
fn trace_r_late() {
    let mut group = Group::new(Bounds {
        fences: false,
        ..TWO
    });
    group.all(&[
        Crash(0),
        Down(0),
        Restart(0),
        Heartbeat(0),
        Heartbeat(2),
        Up(0),
    ]);
    assert_eq!(group.present(), [0, 1]);
    group.all(&[Refresh(0), Write(0), Seal(0), Receive(0, 0), Receive(0, 1)]);
    group.all(&[Acknowledge(0, 1), Crash(1), Down(1)]);
    assert_eq!(group.present(), [0, 2]);
    // d2 lists with the map of its first membership.
    group.all(&[List(2, 0), Acknowledge(0, 0)]);
    group.all(&[Report(2)]);
    let before = group.disks[2].durable[0];
    assert_eq!(
        before, 0,
        "the list was made before the chunk was durable there"
    );
    // The receipt is from the previous epoch, so the receipt check makes d2 fetch the chunk.
    group.all(&[Commit(0), TakeReport(2)]);
    assert!(!group.is_complete(2), "a report from before it joined anew");
    group.settle();
}

/// Like `trace_r_late`, but only the report is late, and the listing is not.
#[test]
fn trace_two_late() {
    let mut group = Group::new(TWO);
    group.all(&[
        Crash(0),
        Down(0),
        Restart(0),
        Heartbeat(0),
        Heartbeat(2),
        Up(0),
    ]);
    group.all(&[
        Refresh(0),
        Write(0),
        Seal(0),
        Receive(0, 0),
        List(2, 1),
        Report(2),
    ]);
    group.all(&[
        Receive(0, 1),
        Acknowledge(0, 1),
        Acknowledge(0, 0),
        Commit(0),
    ]);
    assert_eq!(
        group.chunks[0].committed, FULL,
        "with a receipt of the present members"
    );
    group.all(&[Crash(0), Down(0)]);
    assert_eq!(group.present(), [1, 2]);
    group.all(&[TakeReport(2)]);
    assert!(
        !group.is_complete(2),
        "it lacks the chunk that was sealed meanwhile"
    );
    group.settle();
}

/// A disk that was complete when it left is not complete when it returns.
#[test]
fn trace_r_keep() {
    let mut group = Group::new(BOUNDS);
    group.all(&[Crash(0), Down(0), Refresh(0), Write(0)]);
    assert_eq!(group.present(), [1, 2, 3]);
    for hop in 0..3 {
        group.all(&[Receive(0, hop)]);
    }
    group.all(&[
        Acknowledge(0, 2),
        Acknowledge(0, 1),
        Acknowledge(0, 0),
        Commit(0),
    ]);
    group.all(&[Restart(0), Heartbeat(0), Up(0)]);
    assert_eq!(group.present(), [0, 1, 2]);
    assert!(!group.is_complete(0));
    let row = group.row();
    let own = covers(&row, id(0));
    assert!(
        !all_before(&own, row.epoch),
        "it lacks the epoch that it was away: {own:?}"
    );
    group.settle();
}

/// Holders are sources too: after two losses, only the disk that was away has the older chunks.
#[test]
fn trace_r_strict() {
    let mut group = Group::new(OLD);
    group.all(&[Crash(0), Down(0), Lose(1), Lose(2)]);
    group.settle();
}

/// The last complete members do not suffice as sources: d0 covers the epochs until it left, whichever were complete later.
#[test]
fn trace_r_lastsrv() {
    let mut group = Group::new(OLD);
    group.all(&[Crash(0), Down(0), Lose(1), Lose(2), Down(1), Down(2)]);
    assert_eq!(group.present(), [3, 4], "neither has anything");
    let written = group.chunks[0].row.epoch;
    assert!(all_before(&covers(&group.row(), id(0)), written.next()));
    group.settle();
}

/// Empty members cannot complete from each other, because they cover no epoch before they joined.
#[test]
fn trace_r_vacuous() {
    let mut group = Group::new(OLD);
    group.all(&[Crash(0), Down(0), Lose(1), Down(1), Lose(2)]);
    assert_eq!(group.present(), [2, 3, 4]);
    group.all(&[Heartbeat(3), Heartbeat(4), List(3, 4)]);
    group.refused(Report(3));
    // The last complete member is lost, so only d0 has the listing.
    group.refused(List(3, 0));
    group.all(&[Restart(0), Heartbeat(0), List(3, 0)]);
    group.refused(Report(3));
    group.all(&[Fetch(3, 0), Report(3), TakeReport(3)]);
    assert!(group.is_complete(3));
    group.settle();
}

/// A former member may delete only within the epoch in which the group was clean. It is not clean while its target disks are
/// merely down.
#[test]
fn trace_r_leaver() {
    let mut group = Group::new(Bounds {
        prewritten: 1,
        ..BOUNDS
    });
    group.all(&[Crash(0), Down(0), Restart(0), Crash(3), Down(3)]);
    assert_eq!(group.present(), [1, 2]);
    assert!(!group.is_clean(), "d0 is remembered as a holder");
    group.all(&[Out(0), Out(3)]);
    assert!(group.is_clean());
    group.all(&[Heartbeat(0)]);
    assert!(group.disks[0].delete_permit.is_some());
    group.all(&[Up(0)]);
    assert_eq!(group.present(), [0, 1, 2]);
    group.all(&[Heartbeat(0)]);
    group.refused(Delete(0));
    group.all(&[List(0, 1), Report(0), TakeReport(0)]);
    assert!(group.is_complete(0));
    group.refused(Delete(0));
    group.settle();
}

/// Without fences, a partitioned member acknowledges with its old map after the new member has listed the chunks. The
/// receipt check makes every current member confirm the chunk first, so a member that cannot fetch it blocks the
/// commit.
#[test]
fn trace_confirm() {
    let mut group = Group::new(Bounds {
        fences: false,
        ..BOUNDS
    });
    group.all(&[Write(0), Receive(0, 0), Receive(0, 1), Receive(0, 2)]);
    group.all(&[
        Acknowledge(0, 2),
        Acknowledge(0, 1),
        Cut(0),
        Down(0),
        Heartbeat(3),
    ]);
    assert_eq!(group.present(), [1, 2, 3]);
    group.all(&[List(3, 1), Fetch(3, 0), List(3, 2)]);
    // Undoes the fetch, as if d3 had listed a member that had nothing yet.
    group.disks[3].durable[0] = 0;
    group.disks[3].listing.as_mut().unwrap().need[0] = 0;
    group.all(&[Acknowledge(0, 0), Report(3)]);
    // d0, d1 and d2 do not answer, so the chunk can be neither confirmed nor committed.
    group.all(&[Crash(1), Crash(2)]);
    group.refused(Commit(0));
    assert_eq!(group.chunks[0].committed, 0);
    group.all(&[Restart(1), Restart(2), Commit(0)]);
    assert_eq!(group.disks[3].durable[0], 1, "d3 fetched it");
    group.all(&[TakeReport(3)]);
    assert!(group.is_complete(3));
    group.settle();
}

/// Like `trace_confirm`, with two replicas, so that the old member is the new one's only source.
#[test]
fn trace_two_confirm() {
    let mut group = Group::new(Bounds {
        fences: false,
        ..TWO
    });
    group.all(&[
        Write(0),
        Seal(0),
        Receive(0, 0),
        Cut(0),
        Down(0),
        Heartbeat(2),
    ]);
    assert_eq!(group.present(), [1, 2]);
    group.all(&[List(2, 1), Report(2)]);
    // d1 has an old map, and accepts the write.
    group.all(&[Receive(0, 1), Acknowledge(0, 1), Acknowledge(0, 0)]);
    group.all(&[Commit(0)]);
    assert_eq!(
        group.disks[2].durable[0], FULL,
        "confirmed before it was committed"
    );
    group.all(&[TakeReport(2)]);
    assert!(group.is_complete(2));
    group.settle();
}
