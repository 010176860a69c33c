//! Checks that the metadata could be restored after the loss of all metaservers.

use super::report::{Check, Finding, or_ok};
use crate::subsystems::protection::{self, LOCAL_DIR};
use crate::text::format::exactly;
use quarry_client::Client;
use quarry_common::wire::meta::recovery::ScheduleStatus;

const SCHEDULE: &str = "run 'quarry metaserver checkpoint DIR --every 1h --password-file FILE', where DIR is a network \
                        mount on all metaservers";

/// Asks the leader about the schedule.
pub(super) async fn check(client: &Client) -> Vec<Finding> {
    match (
        client.recovery_status().await,
        protection::status(client).await,
    ) {
        (Ok(status), Ok(protection)) => judge(
            status.schedule.as_ref(),
            protection.map(|protection| protection.is_encrypted),
        ),
        (Err(error), _) | (_, Err(error)) => {
            let remedy = "see the findings under 'cluster' and 'versions'";
            vec![Finding::skipped(Check::Checkpoints, error.text, remedy)]
        }
    }
}

/// `is_encrypted` is `None` if the cluster's feature level has no encryption.
fn judge(status: Option<&ScheduleStatus>, is_encrypted: Option<bool>) -> Vec<Finding> {
    let warning = |message: &str| Finding::warning(Check::Checkpoints, message, SCHEDULE);
    let Some(ScheduleStatus {
        schedule, failure, ..
    }) = status
    else {
        return vec![warning(
            "no checkpoints are scheduled, so files would be lost with the metaservers' disks",
        )];
    };
    let mut findings = Vec::new();
    if let Some((_, cause)) = failure {
        let remedy = "correct that, and the leader tries again within a minute";
        findings.push(Finding::problem(
            Check::Checkpoints,
            format!("the last checkpoint failed: {cause}"),
            remedy,
        ));
    }
    if schedule.dir == LOCAL_DIR {
        findings.push(warning(
            "checkpoints are on the metaservers' own disks, and would be lost with them",
        ));
    } else if is_encrypted == Some(false) {
        findings.push(warning(
            "checkpoints are not encrypted, and contain the private key of the cluster's CA",
        ));
    }
    let message = format!(
        "the leader writes one to {} every {}",
        schedule.dir,
        exactly(schedule.every_seconds)
    );
    or_ok(findings, Check::Checkpoints, message)
}
