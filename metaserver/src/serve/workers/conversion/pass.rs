//! The background task that converts a shard's due chunks, and its pace.
//!
//! A pass first counts the due bytes, and then converts them in batches. The cursor is stored after every batch, so a new
//! leader continues there. A pass that finds nothing new writes nothing.

use super::has_erasure_pool;
use crate::serve::ShardService;
use quarry_common::Result;
use quarry_common::ids::{ShardId, Version};
use quarry_common::wire::meta::workers::TEXT_LEN_MAX;
use quarry_common::worker::Pace;
use quarry_metaserver_state::contents::policies::{
    self, Change, Page, PassRecord, PoliciesRecord, Position, Query, Selector,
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

/// Converts this shard's chunks until it is dropped. It does nothing in a cluster without erasure pools.
pub(in crate::serve) async fn convert(service: Arc<ShardService>) {
    while !has_erasure_pool(&service.map()) {
        tokio::time::sleep(EVERY).await;
    }
    let worker = service.workers.register("conversion", Pace::Every(EVERY));
    let mut converter = Converter {
        service,
        next_pass_at: Instant::now(),
        failure_rest: Duration::ZERO,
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
        let is_concerned = blocking(|| selector.concerns(&*self.service.kv))?;
        let mut next = is_concerned.then(Position::default);
        while let Some(from) = next {
            let page = self.scan(&selector, from, usize::MAX).await?;
            for candidate in &page.candidates {
                pass.next.get_or_insert(candidate.at);
                pass.due_bytes += u64::from(candidate.location.len);
            }
            pass.waiting_bytes += page.waiting_bytes;
            next = page.next;
        }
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

    /// Converts the next batch. A chunk that fails is left to the next pass, so that it holds up no other.
    async fn advance(
        &mut self,
        policies: &PoliciesRecord,
        mut pass: PassRecord,
        from: Position,
    ) -> Result<Next> {
        let page = self
            .next_batch(&Selector::new(policies, &pass), from)
            .await?;
        let begun = Instant::now();
        let mut failures = self.service.convert_batch(&page.candidates).await;
        let took = begun.elapsed();

        let lens = page.candidates.iter().map(|chunk| chunk.location.len);
        pass.due_bytes = pass.due_bytes.saturating_sub(lens.map(u64::from).sum());
        pass.failed_chunks += failures.len() as u64;
        if let Some(error) = failures.last() {
            pass.last_error = Some(error.to_string().chars().take(TEXT_LEN_MAX).collect());
        }
        pass.next = page.next;
        if page.next.is_none() {
            pass.due_bytes = 0;
            self.failure_rest = match pass.failed_chunks {
                0 => Duration::ZERO,
                _ => (self.failure_rest * 2).clamp(EVERY, FAILURE_REST_MAX),
            };
            self.next_pass_at = Instant::now() + self.failure_rest;
        }
        self.store(pass).await?;
        self.yield_to_clients(took).await?;
        match (failures.pop(), page.next) {
            (Some(error), _) => Err(error),
            (None, Some(_)) => Ok(Next::Now),
            (None, None) => Ok(Next::Later),
        }
    }

    /// Scans until a page has candidates, the scan ends, or it is time to store the cursor.
    async fn next_batch(&self, selector: &Selector<'_>, mut from: Position) -> Result<Page> {
        let servers = self.service.map().topology.servers.len();
        let limit = (servers / SERVERS_PER_CHUNK).clamp(1, BATCH_CHUNKS_MAX);
        let begun = Instant::now();
        loop {
            let page = self.scan(selector, from, limit).await?;
            match page.next {
                Some(next) if page.candidates.is_empty() && begun.elapsed() < STORE_AFTER => {
                    from = next;
                }
                _ => return Ok(page),
            }
        }
    }

    async fn scan(&self, selector: &Selector<'_>, from: Position, limit: usize) -> Result<Page> {
        let (service, begun) = (&self.service, Instant::now());
        let page = blocking(|| {
            let version_before = |age| service.clock.version_before(age);
            selector.page(&*service.kv.view(), from, limit, &version_before)
        })?;
        tokio::time::sleep(begun.elapsed() * SCAN_PAUSE).await;
        Ok(page)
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
