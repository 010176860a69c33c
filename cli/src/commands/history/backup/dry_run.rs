//! `quarry backup prune --dry-run`: shows which backups a retention rule keeps, and why.

use crate::context::Context;
use crate::output::format::{counted, human, rfc3339};
use crate::output::table::Table;
use crate::parse::path::{escaped, json_object};
use anyhow::Result;
use jiff::tz::TimeZone;
use quarry_backup::repository::gc::{BackupPreview, Decision};
use quarry_common::time::{Nanos, format_second, zone_name};
use serde_json::{Value, json};

/// A backup, and the reasons for keeping it.
struct Row<'a> {
    path: &'a [u8],
    backup: &'a BackupPreview,
    reasons: Vec<&'static str>,
}

/// Prints what a prune whose periods are in `zone` would do.
///
/// # Errors
/// Standard output fails.
pub fn print(
    context: &Context,
    (decision, unneeded): &(Decision, u64),
    zone: &TimeZone,
) -> Result<()> {
    let mut rows = Vec::new();
    for dir in &decision.directories {
        rows.extend(dir.backups.iter().map(|backup| {
            Row {
                path: &dir.path,
                backup,
                reasons: decision
                    .reasons
                    .get(&backup.id)
                    .cloned()
                    .unwrap_or_default(),
            }
        }));
    }
    let forgotten = rows.iter().filter(|row| !row.backup.kept);
    let forgotten: Vec<&str> = forgotten.map(|row| row.backup.id.as_str()).collect();
    if context.json {
        return context.print_json(&json!({
            "dry_run": true,
            "timezone": zone_name(zone),
            "backups": rows.iter().map(value).collect::<Vec<_>>(),
            "forgotten": forgotten,
            "unneeded": *unneeded,
        }));
    }
    let taken = format!("snapshot taken ({})", zone_name(zone));
    let mut table = Table::new(&["id", &taken, "directory", "action", "reason"], &[]);
    for row in &rows {
        // Rounded up, so that --at finds the backup.
        let time = row
            .backup
            .time
            .map(|time| format_second(Nanos(time.0.saturating_add(999_999_999)), zone));
        table.row(vec![
            row.backup.id.to_string(),
            time.unwrap_or_else(|| "-".into()),
            escaped(row.path),
            if row.backup.kept { "keep" } else { "forget" }.into(),
            row.reasons.join(", "),
        ]);
    }
    if !rows.is_empty() {
        context.print(&table.text())?;
    }
    context.print(&format!(
        "dry run: {} would be forgotten and {} kept, leaving {} of unneeded data\n",
        counted(forgotten.len() as u64, "backup", "backups"),
        rows.len() - forgotten.len(),
        human(*unneeded)
    ))
}

fn value(row: &Row<'_>) -> Value {
    let fields = json!({
        "id": row.backup.id.as_str(),
        "taken": row.backup.time.map(rfc3339),
        "kept": row.backup.kept,
        "reasons": row.reasons,
    });
    json_object(&[("path", row.path)], fields)
}
