//! `quarry backup prune --dry-run`: shows which backups a retention rule keeps, and why.

use crate::context::Context;
use crate::output::format::{counted, human, rfc3339};
use crate::output::table::Table;
use crate::parse::path::{escaped, json_object};
use anyhow::Result;
use jiff::tz::TimeZone;
use quarry_backup::repository::gc::{BackupPreview, DirectoryPreview, PrunePreview};
use quarry_common::retention::Retention;
use quarry_common::time::{format_second, zone_name};
use serde_json::{Value, json};

/// A backup, and the reasons for keeping it.
struct Row<'a> {
    path: &'a [u8],
    backup: &'a BackupPreview,
    reasons: Vec<&'static str>,
}

/// Explains the decisions of the prune for one directory.
fn explain<'a>(dir: &'a DirectoryPreview, rule: Option<&Retention>) -> Result<Vec<Row<'a>>> {
    let backups = dir.backups.iter();
    let times: Vec<_> = backups
        .filter_map(|backup| Some((&backup.id, backup.time?)))
        .collect();
    let by_rule = rule.map(|rule| rule.reasons(&times)).transpose()?;
    let rows = dir.backups.iter().map(|backup| {
        let reasons = match (&by_rule, backup.time) {
            _ if !backup.kept => Vec::new(),
            (None, _) => vec!["no rule"],
            (_, None) => vec!["time in the future"],
            (Some(by_rule), _) => by_rule.get(&backup.id).cloned().unwrap_or(vec!["newest"]),
        };
        Row {
            path: &dir.path,
            backup,
            reasons,
        }
    });
    Ok(rows.collect())
}

/// Prints what a prune with `rule`, whose periods are in `zone`, would do.
///
/// # Errors
/// Standard output fails.
pub fn print(
    context: &Context,
    preview: &PrunePreview,
    rule: Option<&Retention>,
    zone: &TimeZone,
) -> Result<()> {
    let mut rows = Vec::new();
    for dir in &preview.directories {
        rows.extend(explain(dir, rule)?);
    }
    let forgotten = rows.iter().filter(|row| !row.backup.kept);
    let forgotten: Vec<&str> = forgotten.map(|row| row.backup.id.as_str()).collect();
    if context.json {
        return context.print_json(&json!({
            "dry_run": true,
            "timezone": zone_name(zone),
            "backups": rows.iter().map(value).collect::<Vec<_>>(),
            "forgotten": forgotten,
            "unneeded": preview.unneeded,
        }));
    }
    let taken = format!("snapshot taken ({})", zone_name(zone));
    let mut table = Table::new(&["id", &taken, "directory", "action", "reason"], &[]);
    for row in &rows {
        let time = row.backup.time.map(|time| format_second(time, zone));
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
        human(preview.unneeded)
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
