//! Counts a shard's files, bytes and sessions for status requests.

use crate::serve::ShardService;
use quarry_common::Result;
use quarry_metaserver_state::read::usage::{self, Totals};
use quarry_metaserver_store::{KvRead, blocking};
use std::time::{Duration, Instant};

/// Sessions and orphans have no stored counter. Up to this many are counted for every request.
const COUNTED_ALWAYS_MAX: u64 = 128;

/// How long a larger count is reused.
const COUNT_REUSED_FOR: Duration = Duration::from_secs(5);

/// The expensive part of the last totals.
#[derive(Debug, Default)]
pub(super) struct TotalsCache {
    /// The last full count, and when it was made.
    counted: Option<(Instant, Totals)>,
}

impl TotalsCache {
    fn totals(&mut self, state: &dyn KvRead, now: Instant) -> Result<Totals> {
        if let Some((at, counted)) = self.counted
            && counted.sessions + counted.orphans > COUNTED_ALWAYS_MAX
            && now.saturating_duration_since(at) < COUNT_REUSED_FOR
        {
            return Ok(Totals {
                sessions: counted.sessions,
                orphans: counted.orphans,
                ..usage::stored_totals(state)?
            });
        }
        let totals = usage::totals(state)?;
        self.counted = Some((now, totals));
        Ok(totals)
    }
}

impl ShardService {
    /// The totals of this shard alone.
    pub(in crate::serve) async fn own_totals(&self, scans: bool) -> Result<Totals> {
        let mut cache = self.shards.totals.lock().await;
        blocking(|| self.count(&mut cache, scans))
    }

    fn count(&self, cache: &mut TotalsCache, scans: bool) -> Result<Totals> {
        if scans {
            return cache.totals(&*self.kv.view(), Instant::now());
        }
        let mut totals = usage::stored_totals(&*self.kv.view())?;
        totals.sessions = self.leases().session_count() as u64;
        Ok(totals)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::World;
    use quarry_common::ids::InodeId;

    #[test]
    fn few_sessions_are_counted_for_every_request() {
        let (mut world, mut cache, now) =
            (World::in_memory(), TotalsCache::default(), Instant::now());
        let before = cache.totals(&*world.kv, now).unwrap().sessions;
        world.open_session();
        assert_eq!(cache.totals(&*world.kv, now).unwrap().sessions, before + 1);
    }

    #[test]
    fn many_sessions_are_counted_once_in_a_while_but_usage_is_always_current() {
        let (mut world, mut cache, now) =
            (World::in_memory(), TotalsCache::default(), Instant::now());
        for _ in 0..=COUNTED_ALWAYS_MAX {
            world.open_session();
        }
        let before = cache.totals(&*world.kv, now).unwrap();
        world.open_session();
        world.put(InodeId::ROOT, "file", b"abc");
        let soon = cache
            .totals(&*world.kv, now + COUNT_REUSED_FOR / 2)
            .unwrap();
        assert_eq!(
            (soon.sessions, soon.bytes),
            (before.sessions, before.bytes + 3)
        );
        let later = cache.totals(&*world.kv, now + COUNT_REUSED_FOR).unwrap();
        assert_eq!(later.sessions, before.sessions + 1);
    }
}
