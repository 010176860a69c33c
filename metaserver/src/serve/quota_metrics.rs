//! The metrics of the quotas of one shard's directories.

use super::ShardService;
use crate::shards::link::join_all;
use crate::shards::reads;
use quarry_common::Result;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::quota::QuotaStatus;
use quarry_common::wire::meta::{Caller, Read, ReadReply, View};
use quarry_metaserver_state::read::part;
use quarry_metaserver_store::blocking;
use quarry_monitor::{Series, catalog};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Only the fullest quotas have series of their own, because a cluster may have one for each user.
const NAMED_MAX: usize = 200;

/// After this time, the usage of a quota that spans shards counts as unknown.
const OTHER_SHARDS_TIMEOUT: Duration = Duration::from_secs(1);

/// The quotas whose usage is fetched from other shards at once.
const FETCHES_MAX: usize = 32;

/// The quotas with their usage, the fullest first, and the number of those whose usage is unknown.
pub(super) async fn quotas(service: &ShardService) -> Result<(Vec<QuotaStatus>, usize)> {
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
    let deadline = Instant::now() + OTHER_SHARDS_TIMEOUT;
    let mut known = Vec::new();
    for some in all.chunks(FETCHES_MAX) {
        let fetches = some
            .iter()
            .map(|status| completed(service, &caller, status.clone(), deadline));
        known.extend(join_all(fetches.collect()).await.into_iter().flatten());
    }
    known.sort_by(|one, other| other.fill().total_cmp(&one.fill()));
    let unknown = all.len() - known.len();
    Ok((known, unknown))
}

/// A quota with its usage in all shards. `None` if one of them has not answered by `deadline`.
async fn completed(
    service: &ShardService,
    caller: &Caller,
    mut status: QuotaStatus,
    deadline: Instant,
) -> Option<QuotaStatus> {
    if status.spans_shards {
        let view = View::Live;
        let dir = status.dir;
        let read = Read::Usage { view, dir };
        let Ok(Ok(ReadReply::Usage {
            bytes,
            files,
            directories,
            ..
        })) = timeout_at(deadline, reads::without_data(service, caller, &read)).await
        else {
            return None;
        };
        (status.bytes, status.files) = (bytes, files.saturating_add(directories));
    }
    Some(status)
}

pub(super) fn collect(quotas: &[QuotaStatus], unknown: usize, out: &mut Series<'_>) {
    out.with("state", "unknown")
        .set(&catalog::CLUSTER_QUOTAS, unknown as u64);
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
