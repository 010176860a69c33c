//! Compares two snapshots of a directory, or one with the present, in the two formats of HDFS.

#[cfg(test)]
mod distcp_tests;
mod report;

use self::report::{Child, Report};
use super::names::to_hadoop;
use super::snapshots;
use crate::call::Call;
use crate::error::Result;
use crate::proto::*;
use quarry_common::wire::meta::{Attr, FileKind};

/// Returns the changes from the earlier state to the later one, and whether `from` is the earlier. An empty name stands
/// for the present.
async fn compare(call: &Call, path: &str, from: &str, to: &str) -> Result<(Report, bool)> {
    let dir = snapshots::directory(call, path).await?.inode;
    let all = call.client.snapshots_of(dir).await?;
    let state = |name: &str| match name {
        "" => Ok(None),
        name => snapshots::named(&all, path, name).map(Some),
    };
    let (older, newer, is_forward) = match (state(from)?, state(to)?) {
        (Some(from), Some(to)) if to.at < from.at => (to, Some(from), false),
        (Some(from), to) if to != Some(from) => (from, to, true),
        (None, Some(to)) => (to, None, false),
        _ => return Ok((Report::new(), true)),
    };
    let mut differences = Box::pin(call.client.diff_by_inode(older, newer)).await?;
    if newer.is_none() {
        // distcp would copy the tree behind a new link. In a snapshot, no link leads out of the directory.
        let is_link = |attr: &Attr| attr.kind == FileKind::Symlink;
        differences.retain(|one| one.from.is_some() || !one.new.as_ref().is_some_and(is_link));
    }
    Ok((report::build(&differences), is_forward))
}

fn shown(path: &[u8]) -> Vec<u8> {
    to_hadoop(path).into_bytes()
}

fn entries(report: &Report, is_forward: bool) -> Vec<SnapshotDiffReportEntry> {
    let entry = |label: &str, path: &[u8], target: Option<&[u8]>| SnapshotDiffReportEntry {
        fullpath: shown(path),
        modification_label: label.to_owned(),
        target_path: target.map(shown),
    };
    let (created, deleted) = if is_forward { ("+", "-") } else { ("-", "+") };
    let mut entries = Vec::new();
    for (path, children) in report {
        entries.push(entry("M", path, None));
        entries.extend(children.iter().map(|child| match child {
            Child::Created(path) => entry(created, path, None),
            Child::Deleted(path) => entry(deleted, path, None),
            Child::Renamed { from, to } if is_forward => entry("R", from, Some(to.as_slice())),
            Child::Renamed { from, to } => entry("R", to, Some(from.as_slice())),
        }));
    }
    entries
}

/// Returns the form from which the client builds the report. Its ids only connect the entries with each other.
fn listing(report: &Report, is_forward: bool) -> SnapshotDiffReportListing {
    let mut listing = SnapshotDiffReportListing {
        is_from_earlier: is_forward,
        // This marks the last page. A second page would have to compare everything again.
        cursor: Some(SnapshotDiffReportCursor {
            start_path: Vec::new(),
            index: -1,
        }),
        ..SnapshotDiffReportListing::default()
    };
    let mut file_ids = 1..;
    for (dir_id, (path, children)) in (1..).zip(report) {
        let mut entry = |path: &[u8], is_reference, target_path| SnapshotDiffReportListingEntry {
            fullpath: shown(path),
            dir_id,
            is_reference,
            target_path,
            file_id: file_ids.next(),
        };
        listing
            .modified_entries
            .push(entry(path, !children.is_empty(), None));
        for child in children {
            match child {
                Child::Created(path) => listing.created_entries.push(entry(path, false, None)),
                Child::Deleted(path) => listing.deleted_entries.push(entry(path, false, None)),
                Child::Renamed { from, to } => {
                    listing
                        .deleted_entries
                        .push(entry(from, true, Some(shown(to))));
                }
            }
        }
    }
    listing
}

pub(super) async fn get_snapshot_diff_report(
    call: &Call,
    request: GetSnapshotDiffReportRequest,
) -> Result<GetSnapshotDiffReportResponse> {
    let (from, to) = (&request.from_snapshot, &request.to_snapshot);
    let (report, is_forward) = compare(call, &request.snapshot_root, from, to).await?;
    let diff_report = SnapshotDiffReport {
        snapshot_root: request.snapshot_root,
        from_snapshot: request.from_snapshot,
        to_snapshot: request.to_snapshot,
        diff_report_entries: entries(&report, is_forward),
    };
    Ok(GetSnapshotDiffReportResponse { diff_report })
}

pub(super) async fn get_snapshot_diff_report_listing(
    call: &Call,
    request: GetSnapshotDiffReportListingRequest,
) -> Result<GetSnapshotDiffReportListingResponse> {
    let (from, to) = (&request.from_snapshot, &request.to_snapshot);
    let (report, is_forward) = compare(call, &request.snapshot_root, from, to).await?;
    let diff_report = listing(&report, is_forward);
    Ok(GetSnapshotDiffReportListingResponse { diff_report })
}
