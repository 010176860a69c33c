//! Fetches the sections that subsystems add to the status.

use crate::future::LocalFuture;
use crate::health::Condition;
use crate::subsystems::{
    Section, backups, balance, busiest_users, conversion, drains, encryption, faults, mirrors,
    read_encryption, recovery, scrub, shards, slow_disks, space, workers,
};
use quarry_client::Client;
use quarry_common::{Code, Result};
use std::time::Duration;

/// How long one section may delay the status.
const SECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Fetches all sections concurrently, in the order in which they are shown.
pub(super) async fn fetch_all(client: &Client) -> Vec<Section> {
    let others = async {
        tokio::join!(
            fetch("the space", Box::pin(space::status_section(client))),
            fetch("slow disks", Box::pin(slow_disks::status_section(client))),
            fetch("the shards", Box::pin(shards::status_section(client))),
            fetch("checkpoints", Box::pin(recovery::status_section(client))),
            fetch("mirrors", Box::pin(mirrors::status_section(client))),
            fetch("encryption", Box::pin(encryption::status_section(client))),
            fetch("the drains", Box::pin(drains::status_section(client))),
            fetch("balancing", Box::pin(balance::status_section(client))),
            fetch("conversion", Box::pin(conversion::status_section(client))),
            fetch("scrubbing", Box::pin(scrub::status_section(client))),
            fetch("the workers", Box::pin(workers::status_section(client))),
            fetch(
                "read encryption",
                Box::pin(read_encryption::status_section(client))
            ),
        )
    };
    // Only tuples of up to twelve convert to arrays.
    let busiest = fetch(
        "the busiest users",
        Box::pin(busiest_users::status_section(client)),
    );
    let backups = fetch("backups", Box::pin(backups::status_section(client)));
    let faults = fetch("the probes", Box::pin(faults::status_section(client)));
    let (faults, others, backups, busiest) = tokio::join!(faults, others, backups, busiest);
    std::iter::once(faults)
        .chain(<[Section; 12]>::from(others))
        .chain([backups, busiest])
        .collect()
}

/// Fetches one section. It is empty if the cluster is too old to have it, and a note if the request fails.
async fn fetch(subject: &'static str, section: LocalFuture<'_, Result<Section>>) -> Section {
    let cause = match tokio::time::timeout(SECTION_TIMEOUT, section).await {
        Ok(Ok(section)) => return section,
        Ok(Err(error)) if error.code == Code::NotSupported => return Section::default(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no reply within {} s", SECTION_TIMEOUT.as_secs()),
    };
    Section {
        conditions: vec![Condition::StateUnknown { subject, cause }],
        ..Section::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::Error;

    #[tokio::test]
    async fn a_failed_section_is_noted_unless_the_leader_is_too_old_for_it() {
        let failing = |code| fetch("x", Box::pin(async move { Err(Error::new(code, "cause")) }));
        assert!(failing(Code::NotSupported).await.notices().is_empty());
        assert!(failing(Code::Io).await.notices()[0].contains("cause"));
    }
}
