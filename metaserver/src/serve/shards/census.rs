//! Runs a shard's [`Census`] on its leader at a bounded cost, and caches the result. Requests never scan.

use crate::serve::ShardService;
use quarry_common::Result;
use quarry_common::wire::meta::usage::Usage;
use quarry_common::wire::meta::workers::millis;
use quarry_common::worker::Pace;
use quarry_metaserver_state::read::census::Census;
use quarry_metaserver_store::blocking;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

/// The records that one step reads.
const STEP_RECORDS: usize = 4_096;

/// The pause after a step, and the rest after a pass, in multiples of the time worked. A pass takes a tenth of one
/// thread, and passes take 2 % in the long run.
const PAUSE_FACTOR: u32 = 9;
const REST_FACTOR: u32 = 40;

/// The longest time that a step is charged for, so that a stalled process does not delay the next result for long.
const STEP_CHARGE_MAX: Duration = Duration::from_millis(100);

/// How long a rested leader waits for a request before it measures anyway.
const UNASKED_AFTER: Duration = Duration::from_secs(300);

/// How long a request waits for a new result, if one is expected that soon. Small shards thus give current figures.
const WAIT_MAX: Duration = Duration::from_millis(200);

struct Measured {
    usage: Usage,
    began: Instant,
    took: Duration,
    rests_until: Instant,
}

/// The last result of this leader.
#[derive(Default)]
pub(super) struct CensusCache {
    last: watch::Sender<Option<Measured>>,
    wanted: Notify,
}

/// Measures the shard for as long as this metaserver leads it.
pub(in crate::serve) async fn measure_usage(service: Arc<ShardService>) {
    let worker = service.workers.register("space accounting", Pace::OnDemand);
    let cache = &service.shards.census;
    cache.last.send_replace(None);
    loop {
        let began = Instant::now();
        let mut worked = Duration::ZERO;
        let usage = worker.step(pass(&service, &mut worked)).await;
        let rest = worked * REST_FACTOR;
        if let Some(usage) = usage {
            cache.last.send_replace(Some(Measured {
                usage,
                began,
                took: began.elapsed(),
                rests_until: Instant::now() + rest,
            }));
        }
        sleep(rest).await;
        let _ = timeout(UNASKED_AFTER, cache.wanted.notified()).await;
    }
}

async fn pass(service: &ShardService, worked: &mut Duration) -> Result<Usage> {
    let mut census = Census::default();
    loop {
        let began = Instant::now();
        let outcome = blocking(|| census.step(&*service.kv.view(), STEP_RECORDS));
        let took = began.elapsed().min(STEP_CHARGE_MAX);
        *worked += took;
        if let Some(usage) = outcome? {
            return Ok(usage);
        }
        sleep(took * PAUSE_FACTOR).await;
    }
}

impl ShardService {
    /// The latest usage of this shard alone. Asks for a new pass.
    pub(in crate::serve) async fn own_usage(&self) -> Usage {
        let cache = &self.shards.census;
        let mut results = cache.last.subscribe();
        cache.wanted.notify_one();
        let is_soon = results.borrow().as_ref().is_none_or(|last| {
            last.rests_until.saturating_duration_since(Instant::now()) + last.took < WAIT_MAX
        });
        if is_soon {
            let _ = timeout(WAIT_MAX, results.changed()).await;
        }
        match &*cache.last.borrow() {
            Some(last) => Usage {
                age_ms: millis(last.began.elapsed()),
                ..last.usage.clone()
            },
            None => Usage::unknown(self.shard()),
        }
    }
}
