//! Reports this dataserver's background work to the leader, whose reply says what the other dataservers are doing.

use crate::metaservers::Metaservers;
use crate::node::Node;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::workers::{REPORT_EVERY, ServerReport, WorkersOp, WorkersReply};
use quarry_common::wire::meta::{AdminOp, MetaBody, MetaReply};
use std::sync::Arc;

/// Reports until it is dropped. A leader of the first release refuses the reports, which does no harm.
pub(super) async fn run(node: Arc<Node>, metaservers: Metaservers) {
    loop {
        let report = ServerReport {
            workers: node.workers.reports(),
            has_clients: node.pace.has_clients(),
            refusals: node.turns.refusals().report(),
        };
        let body = MetaBody::Admin(AdminOp::Workers(WorkersOp::Report(report)));
        match metaservers.call(body, REPORT_EVERY).await {
            Ok(MetaReply::Admin(AdminReply::Workers(WorkersReply::Noted(activity)))) => {
                node.moves.set_activity(activity);
            }
            Ok(_) => tracing::debug!("unexpected reply to a report of the workers"),
            Err(error) => tracing::debug!("cannot report the workers: {error}"),
        }
        tokio::time::sleep(REPORT_EVERY).await;
    }
}
