//! A shard leader's reports about conversion: its totals, the data that it skips, and the metrics.

use super::{erasure_pools, has_erasure_pool};
use crate::serve::ShardService;
use quarry_common::Result;
use quarry_common::sync::lock;
use quarry_common::wire::meta::convert::Skipped;
use quarry_metaserver_state::contents::conversion::{self, Totals};
use quarry_metaserver_state::contents::policies::{self, PassRecord};
use quarry_monitor::{Series, catalog};

impl ShardService {
    /// This shard's pass, and its totals over all erasure pools.
    pub(super) fn conversion_progress(&self) -> Result<(PassRecord, Totals)> {
        let mut sum = Totals::default();
        let map = self.map();
        let view = self.kv.view();
        for (pool, _) in erasure_pools(&map) {
            let totals = conversion::totals(&*view, pool)?;
            sum.chunks += totals.chunks;
            sum.bytes += totals.bytes;
            sum.fragment_bytes += totals.fragment_bytes;
        }
        Ok((policies::pass(&*view)?, sum))
    }

    /// The data that this shard's latest scan has skipped. `None` until this leader has finished one.
    pub(in crate::serve) fn own_skipped(&self) -> Option<Skipped> {
        *lock(&self.conversion_skipped)
    }

    /// Writes this shard's metrics of conversion, if there is an erasure pool.
    pub(in crate::serve) fn collect_conversion(&self, out: &mut Series<'_>) -> Result<()> {
        if !has_erasure_pool(&self.map()) {
            return Ok(());
        }
        let (pass, totals) = self.conversion_progress()?;
        let mut out = out.with("shard", self.shard());
        for (state, bytes) in [
            ("converted", totals.bytes),
            ("due", pass.due_bytes),
            ("waiting", pass.waiting_bytes),
        ] {
            out.with("state", state)
                .set(&catalog::CLUSTER_CONVERSION, bytes);
        }
        for (reason, bytes) in self.own_skipped().into_iter().flat_map(Skipped::by_reason) {
            out.with("reason", reason)
                .set(&catalog::CLUSTER_CONVERSION_SKIPPED, bytes);
        }
        Ok(())
    }
}
