//! Polls the leader for notices, with one request for all disks and workers. The request carries the scrub reports.

use crate::metaservers::Metaservers;
use crate::node::Node;
use crate::scrub::orders;
use quarry_common::wire::meta::notices::Notices;
use quarry_common::wire::meta::scrub::ScrubReport;
use quarry_common::wire::meta::{MetaBody, MetaReply};
use quarry_common::{Error, Result};
use std::sync::Arc;
use std::time::Duration;

/// The regular interval between polls, and the minimum interval after a change of a scrub.
const EVERY: Duration = Duration::from_secs(1);
const EVERY_MIN: Duration = Duration::from_millis(20);

/// The timeout before trying another metaserver.
const ANSWER_WAIT: Duration = Duration::from_secs(2);

/// Polls until it is dropped. Below feature level 4 it fetches only the scrub orders. Cancel-safe.
pub(crate) async fn run(node: Arc<Node>, metaservers: Metaservers) {
    loop {
        let reports = orders::prepare_reports(&node, &metaservers).await;
        let fetched = if node.notices.is_enabled() {
            let notices = poll(&metaservers, reports).await;
            // The error is logged below.
            node.notices.publish(notices.clone().ok());
            notices.map(|notices| notices.scrub)
        } else {
            node.notices.publish(None);
            orders::fetch(&metaservers, reports).await
        };
        match fetched {
            Ok(orders) => node.scrub.set_orders(orders),
            // The heartbeats report unreachable metaservers, and a leader of the first release has no orders.
            Err(error) => tracing::debug!("cannot poll the leader: {error}"),
        }
        tokio::time::sleep(EVERY_MIN).await;
        tokio::select! {
            () = tokio::time::sleep(EVERY - EVERY_MIN) => {}
            () = node.scrub.woken() => {}
        }
    }
}

async fn poll(metaservers: &Metaservers, reports: Vec<ScrubReport>) -> Result<Notices> {
    match metaservers
        .call(MetaBody::Poll(reports), ANSWER_WAIT)
        .await?
    {
        MetaReply::Notices(notices) => Ok(notices),
        _ => Err(Error::malformed("unexpected reply type")),
    }
}
