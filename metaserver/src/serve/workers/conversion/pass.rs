//! The background task that converts a shard's due chunks.
//!
//! A pass first counts the due bytes, and then converts them in a [`Run`]. The cursor is stored once a second, so a new
//! leader continues there. A pass that finds nothing new writes nothing.

use super::claims::Orders;
use super::run::Run;
use super::{SCAN_PAUSE, has_erasure_pool};
use crate::serve::ShardService;
use quarry_common::Result;
use quarry_common::ids::{ShardId, Version};
use quarry_common::sync::lock;
use quarry_common::wire::meta::convert::Skipped;
use quarry_common::worker::Pace;
use quarry_metaserver_state::contents::policies::{
    self, Change, PassRecord, PoliciesRecord, Position, Query, Selector,
};
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_store::blocking;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The interval at which the task checks the policies and stores its progress.
const EVERY: Duration = Duration::from_secs(1);

/// The pause after a pass that found nothing, as a multiple of the pass's duration, and the limits of that pause.
const IDLE_REST: u32 = 20;
const IDLE_REST_MIN: Duration = Duration::from_secs(1);
const IDLE_REST_MAX: Duration = Duration::from_secs(3_600);

/// The limit up to which the pause after a pass with failures doubles.
const FAILURE_REST_MAX: Duration = Duration::from_secs(300);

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
        run: None,
    };
    loop {
        let begun = Instant::now();
        if worker.step(converter.round()).await != Some(Next::Now) {
            // A round in which a job has failed has lasted this long already, so the other jobs do not wait.
            tokio::time::sleep(EVERY.saturating_sub(begun.elapsed())).await;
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
    run: Option<Run>,
}

impl Converter {
    async fn round(&mut self) -> Result<Next> {
        let (policies, has_clients) = self.orders().await?;
        let is_paused = policies.pace_percent == 0 || self.service.is_held()?;
        let pass = policies::pass(&*self.service.kv)?;
        let is_current = pass.policies_at == policies.changed_at;
        let pace = if is_current && !is_paused { policies.pace_percent } else { 0 };
        let orders = Orders { pace, has_clients };
        if let Some(run) = &mut self.run {
            run.set_orders(orders);
            let failure = run.work_until(Instant::now() + EVERY).await?;
            let (progress, is_over) = (run.progress(), run.is_over());
            if is_over {
                self.end_run(&progress);
            }
            if progress != pass {
                self.store(progress).await?;
            }
            return failure.map_or(Ok(if is_over { Next::Later } else { Next::Now }), Err);
        }
        match pass.next {
            _ if is_paused => Ok(Next::Later),
            Some(_) if is_current => self.begin_run(policies, pass, orders).await,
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
        let selector = Selector::new(policies, last);
        let begun = Instant::now();
        let mut pass = PassRecord {
            policies_at: policies.changed_at,
            converted_back_until: last.converted_back_until,
            ..PassRecord::default()
        };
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
        let mut next = is_concerned.then(Position::default);
        let mut skipped = Skipped::default();
        while let Some(from) = next {
            let begun = Instant::now();
            let found = self.service.scan_due(selector, from, None, &|_| false)?;
            tokio::time::sleep(begun.elapsed() * SCAN_PAUSE).await;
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

    async fn begin_run(
        &mut self,
        policies: PoliciesRecord,
        pass: PassRecord,
        orders: Orders,
    ) -> Result<Next> {
        let selector = Selector::new(&policies, &pass);
        if !selector.converts_back() && self.service.own_skipped().is_none() {
            // Another leader began this pass, which may last for days.
            self.count(&selector, &mut PassRecord::default()).await?;
        }
        self.run = Some(Run::new(Arc::clone(&self.service), policies, pass, orders));
        Ok(Next::Now)
    }

    fn end_run(&mut self, progress: &PassRecord) {
        self.run = None;
        if progress.next.is_none() {
            self.failure_rest = match progress.failed_chunks {
                0 => Duration::ZERO,
                _ => (self.failure_rest * 2).clamp(EVERY, FAILURE_REST_MAX),
            };
            self.next_pass_at = Instant::now() + self.failure_rest;
        }
    }

    async fn store(&self, pass: PassRecord) -> Result<()> {
        let action = Action::Policies(Change::Pass(pass));
        let stored = self.service.propose(Version::default(), action).await;
        stored.map(drop)
    }
}
