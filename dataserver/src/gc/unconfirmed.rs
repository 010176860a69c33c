//! Reports a disk's unconfirmed replicas. Once one is confirmed, the metaservers order its deletion unasked.

use super::collector::Deleter;
use super::schedule::{AGAIN_AFTER, WHEN_FULL_AFTER};
use super::{Context, unexpected_reply};
use crate::disk::{ChunkName, Disk};
use quarry_common::Result;
use quarry_common::limits::GC_CHUNKS_MAX;
use quarry_common::wire::meta::{MetaBody, MetaReply};
use std::collections::HashSet;
use std::time::{Duration, Instant};

/// A pass yields to due deletions after this long.
const TURN: Duration = Duration::from_millis(200);

/// Makes periodic passes over the unconfirmed replicas.
pub(super) struct Reporter {
    next_at: Instant,
    /// The start of the next page, during a pass.
    from: Option<ChunkName>,
}

impl Reporter {
    pub(super) fn new(first_at: Instant) -> Reporter {
        Reporter {
            next_at: first_at,
            from: None,
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.from.is_some()
    }

    /// Brings the next pass forward, because only a pass finds the chunks of failed uploads.
    pub(super) fn handle_full(&mut self, now: Instant) {
        self.next_at = self.next_at.min(now + WHEN_FULL_AFTER);
    }

    /// Continues the pass, if one is in progress or due. An error aborts it, and another begins soon.
    pub(super) async fn advance(&mut self, context: &Context, deleter: &Deleter<'_>) -> Result<()> {
        if context.disk.is_held() {
            (self.from, self.next_at) = (None, Instant::now());
            return Ok(());
        }
        if !self.is_running() {
            let shared = context.node.comparisons.of(&context.disk);
            let has_findings = std::mem::take(&mut shared.lock().await.has_findings);
            if !has_findings && Instant::now() < self.next_at {
                return Ok(());
            }
        }
        let reported = self.report_pages(context, deleter).await;
        let pause = match reported {
            Ok(()) => context.every,
            Err(_) => context.every.min(AGAIN_AFTER),
        };
        self.next_at = Instant::now() + pause;
        reported
    }

    async fn report_pages(&mut self, context: &Context, deleter: &Deleter<'_>) -> Result<()> {
        let begun = Instant::now();
        loop {
            let from = self.from.take();
            let list = move |disk: Disk| disk.tracking().unconfirmed(from, GC_CHUNKS_MAX + 1);
            let mut names = context.blocking(list).await?;
            let next = names.get(GC_CHUNKS_MAX).copied();
            names.truncate(GC_CHUNKS_MAX);
            if next.is_none() {
                // A bad replica may exist only as a quarantine marker, which the index cannot track.
                names.extend(context.disk.bad_copies());
            }
            for page in names.chunks(GC_CHUNKS_MAX) {
                report(context, deleter, page.to_vec()).await?;
            }
            self.from = next;
            if next.is_none() || begun.elapsed() >= TURN {
                return Ok(());
            }
        }
    }
}

async fn report(context: &Context, deleter: &Deleter<'_>, mut names: Vec<ChunkName>) -> Result<()> {
    // Held until the reply is applied, so that an old confirmation cannot undo the finding of a newer comparison.
    let mut shared = context
        .node
        .comparisons
        .of(&context.disk)
        .lock_owned()
        .await;
    let in_cluster = |name: &ChunkName| (name.cluster_pool(), name.chunk);
    let request = MetaBody::Unconfirmed {
        disk: context.disk.identity().disk,
        chunks: names.iter().map(in_cluster).collect(),
    };
    let MetaReply::Verdicts {
        confirmed,
        unwanted,
    } = context.call(request).await?
    else {
        return Err(unexpected_reply());
    };
    let gone = deleter.delete(unwanted).await?;
    let settled: HashSet<_> = confirmed.into_iter().chain(gone).collect();
    names.retain(|name| settled.contains(&in_cluster(name)));
    shared.is_unsaved |= !names.is_empty();
    context
        .blocking(move |disk| disk.tracking().confirm(&names))
        .await
}
