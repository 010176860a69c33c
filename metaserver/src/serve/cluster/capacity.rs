//! Sums the usage of all shards, and turns the cluster's capacity into metrics.

use super::ClusterService;
use crate::serve::shards::{Call, SHORT_CALL};
use quarry_common::Result;
use quarry_common::wire::capacity::{Capacity, HostLoss, Raw};
use quarry_common::wire::health::awaits_reports;
use quarry_common::wire::meta::Status;
use quarry_common::wire::meta::usage::Usage;
use quarry_monitor::{Series, catalog};

impl ClusterService {
    /// The latest usage of all shards.
    pub(super) async fn usage(&self) -> Result<Usage> {
        let others = self.ask_other_shards::<Usage>(Call::Usage, SHORT_CALL);
        let (mut usage, others) = tokio::join!(self.own_usage(), others);
        for (shard, reply) in others? {
            usage.merge(reply.unwrap_or_else(|_| Usage::unknown(shard)));
        }
        Ok(usage)
    }

    /// Writes the metrics of used space, pools and device classes. Unknown values are omitted.
    pub(super) fn collect_capacity(
        &self,
        status: &Status,
        usage: &Usage,
        out: &mut Series<'_>,
    ) -> Result<()> {
        if awaits_reports(status) {
            return Ok(());
        }
        let capacity = Capacity::of(status, &self.map().topology, usage);
        if usage.unmeasured.is_empty() {
            for (kind, bytes) in capacity.kinds() {
                out.with("kind", kind).set(&catalog::CLUSTER_SPACE, bytes);
            }
        }
        for pool in &capacity.pools {
            let mut out = out.with("pool", &pool.name);
            out.set(&catalog::CLUSTER_POOL_SIZE, pool.size);
            out.set(&catalog::CLUSTER_POOL_AVAILABLE, pool.available);
            let lacking = match pool.host_loss {
                HostLoss::Unknown => continue,
                HostLoss::NoSpareHost | HostLoss::Fits => 0,
                HostLoss::DoesNotFit { lacking, .. } => lacking,
            };
            out.set(&catalog::CLUSTER_POOL_HOST_LOSS_LACKING, lacking);
        }
        for (class, raw) in Raw::by_class(status, &self.device_classes()?.disks) {
            let mut out = out.with("class", class);
            out.set(&catalog::CLUSTER_CLASS_SIZE, raw.total);
            out.set(&catalog::CLUSTER_CLASS_FREE, raw.free);
        }
        Ok(())
    }
}
