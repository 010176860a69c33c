//! Calls for snapshots and their differences.

use super::schema::messages;
use super::types::*;

messages! {
    AllowSnapshotRequest = "hdfs.AllowSnapshotRequestProto" {
        1: required string snapshot_root: String,
    }
    AllowSnapshotResponse = "hdfs.AllowSnapshotResponseProto" {}
    DisallowSnapshotRequest = "hdfs.DisallowSnapshotRequestProto" {
        1: required string snapshot_root: String,
    }
    DisallowSnapshotResponse = "hdfs.DisallowSnapshotResponseProto" {}
    CreateSnapshotRequest = "hdfs.CreateSnapshotRequestProto" {
        1: required string snapshot_root: String,
        2: optional string snapshot_name: String,
    }
    CreateSnapshotResponse = "hdfs.CreateSnapshotResponseProto" {
        1: required string snapshot_path: String,
    }
    RenameSnapshotRequest = "hdfs.RenameSnapshotRequestProto" {
        1: required string snapshot_root: String,
        2: required string snapshot_old_name: String,
        3: required string snapshot_new_name: String,
    }
    RenameSnapshotResponse = "hdfs.RenameSnapshotResponseProto" {}
    DeleteSnapshotRequest = "hdfs.DeleteSnapshotRequestProto" {
        1: required string snapshot_root: String,
        2: required string snapshot_name: String,
    }
    DeleteSnapshotResponse = "hdfs.DeleteSnapshotResponseProto" {}
    GetSnapshotDiffReportRequest = "hdfs.GetSnapshotDiffReportRequestProto" {
        1: required string snapshot_root: String,
        2: required string from_snapshot: String,
        3: required string to_snapshot: String,
    }
    GetSnapshotDiffReportResponse = "hdfs.GetSnapshotDiffReportResponseProto" {
        1: required message diff_report: SnapshotDiffReport,
    }
    SnapshotDiffReport = "hdfs.SnapshotDiffReportProto" {
        1: required string snapshot_root: String,
        2: required string from_snapshot: String,
        3: required string to_snapshot: String,
        4: repeated message diff_report_entries: SnapshotDiffReportEntry,
    }
    SnapshotDiffReportEntry = "hdfs.SnapshotDiffReportEntryProto" {
        1: required bytes fullpath: Vec<u8>,
        2: required string modification_label: String,
        3: optional bytes target_path: Vec<u8>,
    }
    GetSnapshotDiffReportListingRequest = "hdfs.GetSnapshotDiffReportListingRequestProto" {
        1: required string snapshot_root: String,
        2: required string from_snapshot: String,
        3: required string to_snapshot: String,
        4: optional message cursor: SnapshotDiffReportCursor,
    }
    SnapshotDiffReportCursor = "hdfs.SnapshotDiffReportCursorProto" {
        1: required bytes start_path: Vec<u8>,
        2: required int32 index: i32, // default -1
    }
    GetSnapshotDiffReportListingResponse = "hdfs.GetSnapshotDiffReportListingResponseProto" {
        1: required message diff_report: SnapshotDiffReportListing,
    }
    SnapshotDiffReportListing = "hdfs.SnapshotDiffReportListingProto" {
        1: repeated message modified_entries: SnapshotDiffReportListingEntry,
        2: repeated message created_entries: SnapshotDiffReportListingEntry,
        3: repeated message deleted_entries: SnapshotDiffReportListingEntry,
        4: required bool is_from_earlier: bool,
        5: optional message cursor: SnapshotDiffReportCursor,
    }
    SnapshotDiffReportListingEntry = "hdfs.SnapshotDiffReportListingEntryProto" {
        1: required bytes fullpath: Vec<u8>,
        2: required uint64 dir_id: u64,
        3: required bool is_reference: bool,
        4: optional bytes target_path: Vec<u8>,
        5: optional uint64 file_id: u64,
    }
    GetSnapshottableDirListingRequest = "hdfs.GetSnapshottableDirListingRequestProto" {}
    GetSnapshottableDirListingResponse = "hdfs.GetSnapshottableDirListingResponseProto" {
        1: optional message snapshottable_dir_list: SnapshottableDirectoryListing,
    }
    SnapshottableDirectoryListing = "hdfs.SnapshottableDirectoryListingProto" {
        1: repeated message snapshottable_dir_listing: SnapshottableDirectoryStatus,
    }
    SnapshottableDirectoryStatus = "hdfs.SnapshottableDirectoryStatusProto" {
        1: required message dir_status: FileStatus,
        2: required uint32 snapshot_quota: u32,
        3: required uint32 snapshot_number: u32,
        4: required bytes parent_fullpath: Vec<u8>,
    }
    GetSnapshotListingRequest = "hdfs.GetSnapshotListingRequestProto" {
        1: required string snapshot_root: String,
    }
    GetSnapshotListingResponse = "hdfs.GetSnapshotListingResponseProto" {
        1: optional message snapshot_list: SnapshotListing,
    }
    SnapshotListing = "hdfs.SnapshotListingProto" {
        1: repeated message snapshot_listing: SnapshotStatus,
    }
    SnapshotStatus = "hdfs.SnapshotStatusProto" {
        1: required message dir_status: FileStatus,
        2: required uint32 snapshot_id: u32,
        3: required bytes parent_fullpath: Vec<u8>,
        4: required bool is_deleted: bool,
    }
}
