//! Reports the scheduled backups.

use super::Section;
use crate::health::Condition;
use crate::text::format::counted;
use quarry_client::Client;
use quarry_common::time::rounded;
use serde_json::json;

pub(crate) async fn status_section(client: &Client) -> quarry_common::Result<Section> {
    let status = client.backup_status().await?;
    let state = match (status.overdue, status.oldest) {
        (0, Some(age)) => format!("at most {} old", rounded(age)),
        (0, None) => "no backup yet".to_owned(),
        (overdue, _) => format!("{overdue} overdue"),
    };
    let line = format!(
        "{}, {state}",
        counted(status.schedules, "schedule", "schedules")
    );
    let summary = json!({
        "schedules": status.schedules,
        "overdue": status.overdue,
        "age_seconds": status.oldest.map(|age| age.as_secs()),
    });
    Ok(Section {
        json: vec![("backups", summary)],
        lines: Vec::from_iter((status.schedules > 0).then_some(("backups", line))),
        conditions: status
            .gaps
            .into_iter()
            .map(Condition::BackupOverdue)
            .collect(),
    })
}
