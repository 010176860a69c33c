//! The background task that converts a shard's due chunks, and its pace.
//!
//! A pass first counts the due bytes, and then converts them in batches. The cursor is stored after every batch, so a new
//! leader continues there. A pass that finds nothing new writes nothing.
//!
//! After packing short chunks the cursor stays in place, so that the same pass converts the result.

use super::has_erasure_pool;
use crate::serve::ShardService;
use quarry_common::Result;
use quarry_common::ids::{ShardId, Version};
use quarry_common::limits::ERASURE_CHUNK_LEN_MIN;
use quarry_common::sync::lock;
use quarry_common::wire::meta::convert::Skipped;
use quarry_common::wire::meta::workers::TEXT_LEN_MAX;
use quarry_common::worker::Pace;
use quarry_metaserver_state::contents::policies::{
    self, Candidate, Change, PassRecord, PoliciesRecord, Position, Query, ScanOptions, Selector,
    Survey,
};
use quarry_metaserver_state::engine::sharding::shard_table;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_store::blocking;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The interval at which an idle or resting task checks the policies and the clients.
const EVERY: Duration = Duration::from_secs(1);

/// The pause after a page of the scan, as a multiple of the time that it took.
const SCAN_PAUSE: u32 = 9;

/// The rest after a pass that found nothing, as a multiple of the time that it took, and its limits.
const IDLE_REST: u32 = 20;
const IDLE_REST_MIN: Duration = Duration::from_secs(1);
const IDLE_REST_MAX: Duration = Duration::from_secs(3_600);

/// The rest after a pass with failures doubles up to this.
const FAILURE_REST_MAX: Duration = Duration::from_secs(300);

/// The longest rest after a batch. A batch that would earn more has waited for a timeout.
const BATCH_REST_MAX: Duration = Duration::from_secs(600);

/// A search for the next batch stores its cursor after this long.
const STORE_AFTER: Duration = Duration::from_secs(10);

/// A batch has one chunk for this many dataservers, up to a limit.
const SERVERS_PER_CHUNK: usize = 4;
const BATCH_CHUNKS_MAX: usize = 16;

/// This many chunks below 4 MiB take the place of one in a batch, since their time goes into round trips and syncs.
const SHORT_PER_CHUNK: usize = 8;

/// Converts this shard's chunks until it is dropped. It does nothing in a cluster without erasure pools.
pub(in crate::serve) async fn convert(service: Arc<ShardService>) {
    // The count of an earlier term may be outdated.
    *lock(&service.conversion_skipped) = None;
    while !has_erasure_pool(&service.map()) {
        tokio::time::sleep(EVERY).await;
    }
    let worker = service.workers.register("conversion", Pace::Every(EVERY));
    let mut converter = Converter {
        service,
        next_pass_at: Instant::now(),
        failure_rest: Duration::ZERO,
        packed_until: None,
    };
    loop {
        if worker.step(converter.round()).await != Some(Next::Now) {
            worker.tick().await;
        }
    }
}

/// When the next round runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Now,
    Later,
}

struct Converter {
    service: Arc<ShardService>,
    /// A change of the policies starts a pass earlier.
    next_pass_at: Instant,
    failure_rest: Duration,
    /// The latest pack of the pass. Each window gets one attempt, so that neither failures nor writers stall the cursor.
    packed_until: Option<Position>,
}

impl Converter {
    async fn round(&mut self) -> Result<Next> {
        let (policies, _) = self.orders().await?;
        if policies.pace_percent == 0 || self.service.is_held()? {
            return Ok(Next::Later);
        }
        let pass = policies::pass(&*self.service.kv)?;
        let is_current = pass.policies_at == policies.changed_at;
        match pass.next {
            Some(from) if is_current => self.advance(&policies, pass, from).await,
            None if is_current && Instant::now() < self.next_pass_at => Ok(Next::Later),
            _ => self.begin_pass(&policies, &pass).await,
        }
    }

    /// The policies, and whether any dataserver has clients.
    async fn orders(&self) -> Result<(PoliciesRecord, bool)> {
        let service = &self.service;
        service.query_shard(ShardId::FIRST, Query::Policies).await
    }

    /// Counts the due bytes, and places the cursor at the first due chunk.
    async fn begin_pass(&mut self, policies: &PoliciesRecord, last: &PassRecord) -> Result<Next> {
        let (selector, begun) = (Selector::new(policies, last), Instant::now());
        let mut pass = PassRecord {
            policies_at: policies.changed_at,
            converted_back_until: last.converted_back_until,
            ..PassRecord::default()
        };
        self.packed_until = None;
        self.count(&selector, &mut pass).await?;
        let mut then = Next::Now;
        if pass.next.is_some() {
            pass.last_error.clone_from(&last.last_error);
        } else if selector.converts_back() {
            pass.converted_back_until = policies.changed_at;
            self.next_pass_at = Instant::now();
        } else {
            let rest = (begun.elapsed() * IDLE_REST).clamp(IDLE_REST_MIN, IDLE_REST_MAX);
            (self.next_pass_at, then) = (Instant::now() + rest, Next::Later);
        }
        if pass != *last {
            self.store(pass).await?;
        }
        Ok(then)
    }

    /// Scans the whole shard. Adds the due and the waiting data to `pass`, and publishes the totals of skipped data.
    async fn count(&self, selector: &Selector<'_>, pass: &mut PassRecord) -> Result<()> {
        let is_concerned = blocking(|| selector.concerns(&*self.service.kv))?;
        let (mut next, mut skipped) = (is_concerned.then(Position::default), Skipped::default());
        while let Some(from) = next {
            let found = self.scan(selector, from, None).await?;
            pass.next = pass.next.or(found.first_due());
            pass.due_bytes += found.due_bytes();
            pass.waiting_bytes += found.page.waiting_bytes;
            skipped = skipped.plus(found.skipped);
            next = found.page.next;
        }
        if !selector.converts_back() {
            *lock(&self.service.conversion_skipped) = Some(skipped);
        }
        Ok(())
    }

    /// Packs or converts the next batch. A chunk that fails is left to the next pass, so that it holds up no other.
    async fn advance(
        &mut self,
        policies: &PoliciesRecord,
        mut pass: PassRecord,
        from: Position,
    ) -> Result<Next> {
        let selector = Selector::new(policies, &pass);
        if !selector.converts_back() && self.service.own_skipped().is_none() {
            // Another leader began this pass, which may last for days.
            self.count(&selector, &mut PassRecord::default()).await?;
        }
        let mut found = self.next_batch(&selector, from).await?;
        let (first_due, begun) = (found.first_due(), Instant::now());
        let (mut failures, next) = match found.packs.pop() {
            Some(pack) => {
                self.packed_until = Some(pack.at);
                let inode = pack.at.inode;
                let merged =
                    Box::pin(self.service.merge_job(inode, pack.file_stored, pack.job)).await;
                let merged = merged.map_err(|error| {
                    error.context(format!("packing short chunks of inode {inode}"))
                });
                (Vec::from_iter(merged.err()), first_due)
            }
            None => {
                pass.due_bytes = pass.due_bytes.saturating_sub(found.due_bytes());
                let failures = self.service.convert_batch(&found.page.candidates).await;
                (failures, found.page.next)
            }
        };
        let took = begun.elapsed();

        pass.failed_chunks += failures.len() as u64;
        if let Some(error) = failures.last() {
            pass.last_error = Some(error.to_string().chars().take(TEXT_LEN_MAX).collect());
        }
        pass.next = next;
        if next.is_none() {
            pass.due_bytes = 0;
            self.failure_rest = match pass.failed_chunks {
                0 => Duration::ZERO,
                _ => (self.failure_rest * 2).clamp(EVERY, FAILURE_REST_MAX),
            };
            self.next_pass_at = Instant::now() + self.failure_rest;
        }
        self.store(pass).await?;
        self.yield_to_clients(took).await?;
        match (failures.pop(), next) {
            (Some(error), _) => Err(error),
            (None, Some(_)) => Ok(Next::Now),
            (None, None) => Ok(Next::Later),
        }
    }

    /// Scans until something is due, the scan ends, or it is time to store the cursor.
    async fn next_batch(&self, selector: &Selector<'_>, mut from: Position) -> Result<Survey> {
        let servers = self.service.map().topology.servers.len();
        let limit = (servers / SERVERS_PER_CHUNK).clamp(1, BATCH_CHUNKS_MAX);
        let begun = Instant::now();
        loop {
            let found = self.scan(selector, from, Some(limit)).await?;
            match found.page.next {
                Some(next) if found.first_due().is_none() && begun.elapsed() < STORE_AFTER => {
                    from = next;
                }
                _ => return Ok(found),
            }
        }
    }

    /// Scans one page. With a `limit` of chunks, it stops at a full batch.
    async fn scan(
        &self,
        selector: &Selector<'_>,
        from: Position,
        limit: Option<usize>,
    ) -> Result<Survey> {
        let (service, begun) = (&self.service, Instant::now());
        let found = blocking(|| {
            let map = service.map();
            let options = ScanOptions {
                topology: &map.topology,
                version_before: &|age| service.clock.version_before(age),
                is_full: &|found| limit.is_some_and(|limit| is_full_batch(found, limit)),
                packed_until: self.packed_until,
            };
            selector.survey(&*service.kv.view(), from, &options)
        })?;
        tokio::time::sleep(begun.elapsed() * SCAN_PAUSE).await;
        Ok(found)
    }

    async fn store(&self, pass: PassRecord) -> Result<()> {
        let action = Action::Policies(Change::Pass(pass));
        let stored = self.service.propose(Version::default(), action).await;
        stored.map(drop)
    }

    /// Rests after a batch that took `took`. The rest ends early when the clients stop or the pace is raised.
    async fn yield_to_clients(&self, took: Duration) -> Result<()> {
        let (shards, begun) = (shard_table::count(&*self.service.kv)?, Instant::now());
        loop {
            let (policies, has_clients) = self.orders().await?;
            let left = rest(took, policies.pace_percent, shards).saturating_sub(begun.elapsed());
            if !has_clients || left.is_zero() {
                return Ok(());
            }
            tokio::time::sleep(left.min(EVERY)).await;
        }
    }
}

/// A batch is one pack, or the equivalent of `limit` chunks.
fn is_full_batch(found: &Survey, limit: usize) -> bool {
    let weight = |chunk: &Candidate| match chunk.location.len < ERASURE_CHUNK_LEN_MIN {
        true => 1,
        false => SHORT_PER_CHUNK,
    };
    let total: usize = found.page.candidates.iter().map(weight).sum();
    !found.packs.is_empty() || total >= limit * SHORT_PER_CHUNK
}

/// The rest after which `shards` tasks together have worked for `percent` of the time.
fn rest(took: Duration, percent: u8, shards: u32) -> Duration {
    match u32::from(percent) {
        percent @ 1..100 => (took * (100 * shards - percent) / percent).min(BATCH_REST_MAX),
        // A pause takes effect in the next round.
        _ => Duration::ZERO,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_shards_together_work_for_the_share_of_the_pace() {
        let seconds = Duration::from_secs;
        assert_eq!(rest(seconds(1), 10, 1), seconds(9));
        assert_eq!(rest(seconds(1), 10, 3), seconds(29));
        assert_eq!(rest(seconds(2), 50, 1), seconds(2));
        assert_eq!(rest(seconds(1), 100, 3), Duration::ZERO);
        assert_eq!(rest(seconds(120), 1, 1), BATCH_REST_MAX);
    }
}
