//! Shows how a restore reconciled the shards, for `quarry metaserver restore-status`.

use crate::output::format::{local, rfc3339};
use crate::parse::path::escaped;
use quarry_common::wire::meta::fsck::{Reconciliation, Repair, RepairKind};
use serde_json::{Value, json};

/// A kind's name in JSON, and its description.
fn words(kind: RepairKind) -> (&'static str, &'static str) {
    match kind {
        RepairKind::Lost => ("lost", "lost"),
        RepairKind::SnapshotDeleted => (
            "snapshot_deleted",
            "deleted, because a shard lacks its part",
        ),
        RepairKind::Orphaned => ("orphaned", "orphaned, now at"),
        RepairKind::Moved => ("moved", "now at"),
        RepairKind::Relinked => ("relinked", "its missing entry was added"),
        RepairKind::Deleted => (
            "deleted",
            "removed, because its own shard has it as deleted",
        ),
        RepairKind::DeletedOrphan => ("deleted_orphan", "already deleted, can be undeleted as"),
    }
}

/// The listed paths of lost files and directories.
pub fn lost(report: &Reconciliation) -> impl Iterator<Item = &[u8]> {
    let lost = report
        .listed
        .iter()
        .filter(|repair| repair.kind == RepairKind::Lost);
    lost.map(|repair| &repair.path[..])
}

/// The lines on the shards and the repairs.
pub fn text(report: &Reconciliation) -> String {
    let mut text = String::new();
    for (shard, end) in report.ends.iter().enumerate() {
        text.push_str(&format!("shard {shard:<6}last changed {}\n", local(*end)));
    }
    text.push_str("            any later changes within a shard are lost, and cannot be listed\n");
    text.push_str(&format!("repairs     {}\n", report.repairs));
    for repair in &report.listed {
        let now_at = repair
            .now_at
            .as_ref()
            .map(|path| format!(" {}", escaped(path)));
        let path = escaped(&repair.path);
        let (_, what) = words(repair.kind);
        text.push_str(&format!("  {path}: {what}{}\n", now_at.unwrap_or_default()));
    }
    let unlisted = report.repairs.saturating_sub(report.listed.len() as u64);
    if unlisted > 0 {
        text.push_str(&format!("  and {unlisted} more\n"));
    }
    text
}

/// Returns the report on the shards and the repairs as JSON.
pub fn json(report: &Reconciliation) -> Value {
    let repair = |repair: &Repair| {
        json!({
            "kind": words(repair.kind).0,
            "path": String::from_utf8_lossy(&repair.path),
            "now_at": repair.now_at.as_deref().map(String::from_utf8_lossy),
        })
    };
    json!({
        "shards_changed_at": report.ends.iter().map(|end| rfc3339(*end)).collect::<Vec<_>>(),
        "repair_count": report.repairs,
        "repairs": report.listed.iter().map(repair).collect::<Vec<_>>(),
    })
}
