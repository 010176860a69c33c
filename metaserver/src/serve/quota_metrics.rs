//! The metrics of the quotas of one shard's directories.

use super::ShardService;
use crate::shards::reads;
use quarry_common::Result;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::quota::QuotaStatus;
use quarry_common::wire::meta::{Caller, Read, ReadReply, View};
use quarry_metaserver_state::read::part;
use quarry_metaserver_store::blocking;
use quarry_monitor::{Series, catalog};
use std::time::Duration;

/// Only the fullest quotas have series of their own, because a cluster may have one for each user.
const NAMED_MAX: usize = 200;

/// After this time, the other quotas that span shards keep this shard's part of their usage.
const OTHER_SHARDS_TIMEOUT: Duration = Duration::from_secs(1);

/// The quotas with their usage, the fullest first.
pub(super) async fn quotas(service: &ShardService) -> Result<Vec<QuotaStatus>> {
    let caller = Caller {
        superuser: true,
        ..Caller::ordinary(Default::default())
    };
    let mut all: Vec<QuotaStatus> = Vec::new();
    loop {
        let read = Read::AllQuotas {
            after: all.last().map_or(InodeId(0), |last| last.dir),
        };
        match blocking(|| part::answer(&*service.kv.view(), &caller, &read))? {
            Some(ReadReply::Quotas(page)) if !page.is_empty() => all.extend(page),
            _ => break,
        }
    }
    let complete = async {
        for status in all.iter_mut().filter(|status| status.spans_shards) {
            let read = Read::Usage {
                view: View::Live,
                dir: status.dir,
            };
            if let Ok(ReadReply::Usage {
                bytes,
                files,
                directories,
                ..
            }) = reads::without_data(service, &caller, &read).await
            {
                (status.bytes, status.files) = (bytes, files.saturating_add(directories));
            }
        }
    };
    tokio::time::timeout(OTHER_SHARDS_TIMEOUT, complete)
        .await
        .ok();
    all.sort_by(|one, other| other.fill().total_cmp(&one.fill()));
    Ok(all)
}

pub(super) fn collect(quotas: &[QuotaStatus], out: &mut Series<'_>) {
    for (state, fills) in [
        ("ok", 0.0..0.9),
        ("nearly_full", 0.9..0.99),
        ("full", 0.99..f64::INFINITY),
    ] {
        let count = quotas
            .iter()
            .filter(|status| fills.contains(&status.fill()))
            .count();
        out.with("state", state)
            .set(&catalog::CLUSTER_QUOTAS, count as u64);
    }
    for status in quotas.iter().take(NAMED_MAX) {
        let mut out = out.with(
            "path",
            quarry_metaserver_state::format::text::quoted(&status.path),
        );
        for (resource, used, limit) in [
            ("bytes", status.bytes, status.quota.bytes),
            ("files", status.files, status.quota.files),
        ] {
            if let Some(limit) = limit {
                let mut out = out.with("resource", resource);
                out.set(&catalog::CLUSTER_QUOTA_USED, used);
                out.set(&catalog::CLUSTER_QUOTA_LIMIT, limit);
            }
        }
    }
}
