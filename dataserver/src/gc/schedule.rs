//! Schedules a disk's full scans and tracks their progress. Pure: no clock, network
//! or disk.

use quarry_common::ids::{ChunkId, PgId, PoolId};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The longest delay before an aborted pass restarts.
pub const AGAIN_AFTER: Duration = Duration::from_secs(60);

/// The longest delay between the passes of a full disk.
pub const WHEN_FULL_AFTER: Duration = Duration::from_secs(10);

/// A placement group with the `pg_count` of its pool at the start of the pass. After a split the number alone would
/// stand for only half of its chunks.
pub type Group = (PoolId, (PgId, u32));

/// Schedules periodic passes over a disk's placement groups. Any error aborts the pass, which
/// restarts.
#[derive(Debug)]
pub struct Schedule {
    every: Duration,
    next_at: Instant,
    pass: Option<Pass>,
}

#[derive(Debug)]
struct Pass {
    groups: VecDeque<Group>,
    from: Option<ChunkId>,
}

/// The next step of a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing is due.
    Wait,
    /// List the groups of the disk.
    Begin,
    /// Report one page of a group's chunks to the metaservers.
    Ask {
        /// The group's pool.
        pool: PoolId,
        /// The group, and the `pg_count` that it belongs to.
        pg: (PgId, u32),
        /// Where the page begins.
        from: Option<ChunkId>,
    },
}

impl Schedule {
    /// Schedules the first pass for `first_at`, and each later one for `every` after the previous one ends.
    pub fn new(every: Duration, first_at: Instant) -> Schedule {
        Schedule {
            every,
            next_at: first_at,
            pass: None,
        }
    }

    /// The step to take at `now`.
    pub fn step(&self, now: Instant) -> Step {
        match &self.pass {
            None if now < self.next_at => Step::Wait,
            None => Step::Begin,
            Some(pass) => match pass.groups.front() {
                Some((pool, pg)) => Step::Ask {
                    pool: *pool,
                    pg: *pg,
                    from: pass.from,
                },
                None => Step::Wait,
            },
        }
    }

    /// Starts a pass over the disk's groups. `None` means that there is no cluster map yet, and the pass remains due.
    pub fn handle_groups(&mut self, groups: Option<Vec<Group>>, now: Instant) {
        let Some(groups) = groups else {
            return;
        };
        self.pass = Some(Pass {
            groups: groups.into(),
            from: None,
        });
        self.end_if_done(now);
    }

    /// Records that a page is done. `next` is the start of the group's next page, if any.
    pub fn handle_asked(&mut self, next: Option<ChunkId>, now: Instant) {
        if let Some(pass) = &mut self.pass {
            pass.from = next;
            if next.is_none() {
                pass.groups.pop_front();
            }
        }
        self.end_if_done(now);
    }

    /// Aborts the pass after an error, and schedules a new one.
    pub fn handle_failed(&mut self, now: Instant) {
        self.pass = None;
        self.next_at = now + self.every.min(AGAIN_AFTER);
    }

    /// Brings the next pass forward, because only a pass finds the chunks of failed uploads.
    pub fn handle_full(&mut self, now: Instant) {
        self.next_at = self.next_at.min(now + WHEN_FULL_AFTER);
    }

    fn end_if_done(&mut self, now: Instant) {
        if self
            .pass
            .as_ref()
            .is_some_and(|pass| pass.groups.is_empty())
        {
            self.pass = None;
            self.next_at = now + self.every;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);
    const POOL: PoolId = PoolId(1);

    fn ask(pg: u32, from: Option<u64>) -> Step {
        Step::Ask {
            pool: POOL,
            pg: (PgId(pg), 8),
            from: from.map(ChunkId),
        }
    }

    fn begun() -> (Schedule, Instant) {
        let now = Instant::now();
        let mut schedule = Schedule::new(HOUR, now);
        assert_eq!(schedule.step(now), Step::Begin);
        let groups = vec![(POOL, (PgId(3), 8)), (POOL, (PgId(5), 8))];
        schedule.handle_groups(Some(groups), now);
        (schedule, now)
    }

    #[test]
    fn a_pass_goes_page_by_page_and_group_by_group_and_rests_after_the_last() {
        let (mut schedule, now) = begun();
        assert_eq!(schedule.step(now), ask(3, None));
        schedule.handle_asked(Some(ChunkId(9)), now);
        assert_eq!(schedule.step(now), ask(3, Some(9)));
        schedule.handle_asked(None, now);
        assert_eq!(schedule.step(now), ask(5, None), "from its beginning");
        schedule.handle_asked(None, now);
        assert_eq!(schedule.step(now + HOUR / 2), Step::Wait);
        assert_eq!(schedule.step(now + HOUR), Step::Begin);
        schedule.handle_groups(Some(Vec::new()), now + HOUR);
        assert_eq!(schedule.step(now + HOUR), Step::Wait, "an empty disk");
    }

    #[test]
    fn a_pass_before_the_first_map_does_not_count() {
        let now = Instant::now();
        let mut schedule = Schedule::new(HOUR, now);
        schedule.handle_groups(None, now);
        assert_eq!(schedule.step(now), Step::Begin);
        schedule.handle_groups(Some(vec![(POOL, (PgId(3), 8))]), now);
        assert_eq!(schedule.step(now), ask(3, None));
    }

    #[test]
    fn an_error_ends_the_pass_and_a_new_one_begins_soon() {
        let (mut schedule, now) = begun();
        schedule.handle_asked(None, now);
        schedule.handle_failed(now);
        assert_eq!(schedule.step(now), Step::Wait);
        assert_eq!(schedule.step(now + AGAIN_AFTER), Step::Begin);
    }
}
