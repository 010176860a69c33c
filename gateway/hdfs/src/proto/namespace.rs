//! Calls that look up, list, create, move and remove names.

use super::schema::messages;
use super::types::*;

messages! {
    GetFileInfoRequest = "hdfs.GetFileInfoRequestProto" {
        1: required string src: String,
    }
    GetFileInfoResponse = "hdfs.GetFileInfoResponseProto" {
        1: optional message fs: FileStatus,
    }
    GetLocatedFileInfoRequest = "hdfs.GetLocatedFileInfoRequestProto" {
        1: optional string src: String,
        2: optional bool need_block_token: bool,
    }
    GetLocatedFileInfoResponse = "hdfs.GetLocatedFileInfoResponseProto" {
        1: optional message fs: FileStatus,
    }
    GetFileLinkInfoRequest = "hdfs.GetFileLinkInfoRequestProto" {
        1: required string src: String,
    }
    GetFileLinkInfoResponse = "hdfs.GetFileLinkInfoResponseProto" {
        1: optional message fs: FileStatus,
    }
    GetListingRequest = "hdfs.GetListingRequestProto" {
        1: required string src: String,
        2: required bytes start_after: Vec<u8>,
        3: required bool need_location: bool,
    }
    GetListingResponse = "hdfs.GetListingResponseProto" {
        1: optional message dir_list: DirectoryListing,
    }
    DirectoryListing = "hdfs.DirectoryListingProto" {
        1: repeated message partial_listing: FileStatus,
        2: required uint32 remaining_entries: u32,
    }
    GetBlockLocationsRequest = "hdfs.GetBlockLocationsRequestProto" {
        1: required string src: String,
        2: required uint64 offset: u64,
        3: required uint64 length: u64,
    }
    GetBlockLocationsResponse = "hdfs.GetBlockLocationsResponseProto" {
        1: optional message locations: LocatedBlocks,
    }
    MkdirsRequest = "hdfs.MkdirsRequestProto" {
        1: required string src: String,
        2: required message masked: FsPermission,
        3: required bool create_parent: bool,
        4: optional message unmasked: FsPermission,
    }
    MkdirsResponse = "hdfs.MkdirsResponseProto" {
        1: required bool result: bool,
    }
    RenameRequest = "hdfs.RenameRequestProto" {
        1: required string src: String,
        2: required string dst: String,
    }
    RenameResponse = "hdfs.RenameResponseProto" {
        1: required bool result: bool,
    }
    Rename2Request = "hdfs.Rename2RequestProto" {
        1: required string src: String,
        2: required string dst: String,
        3: required bool overwrite_dest: bool,
        4: optional bool move_to_trash: bool,
    }
    Rename2Response = "hdfs.Rename2ResponseProto" {}
    DeleteRequest = "hdfs.DeleteRequestProto" {
        1: required string src: String,
        2: required bool recursive: bool,
    }
    DeleteResponse = "hdfs.DeleteResponseProto" {
        1: required bool result: bool,
    }
    ConcatRequest = "hdfs.ConcatRequestProto" {
        1: required string trg: String,
        2: repeated string srcs: String,
    }
    ConcatResponse = "hdfs.ConcatResponseProto" {}
    TruncateRequest = "hdfs.TruncateRequestProto" {
        1: required string src: String,
        2: required uint64 new_length: u64,
        3: required string client_name: String,
    }
    TruncateResponse = "hdfs.TruncateResponseProto" {
        1: required bool result: bool,
    }
    GetContentSummaryRequest = "hdfs.GetContentSummaryRequestProto" {
        1: required string path: String,
    }
    GetContentSummaryResponse = "hdfs.GetContentSummaryResponseProto" {
        1: required message summary: ContentSummary,
    }
    ContentSummary = "hdfs.ContentSummaryProto" {
        1: required uint64 length: u64,
        2: required uint64 file_count: u64,
        3: required uint64 directory_count: u64,
        4: required uint64 quota: u64,
        5: required uint64 space_consumed: u64,
        6: required uint64 space_quota: u64,
        8: optional uint64 snapshot_length: u64,
        9: optional uint64 snapshot_file_count: u64,
        10: optional uint64 snapshot_directory_count: u64,
        11: optional uint64 snapshot_space_consumed: u64,
        12: optional string erasure_coding_policy: String,
    }
    GetQuotaUsageRequest = "hdfs.GetQuotaUsageRequestProto" {
        1: required string path: String,
    }
    GetQuotaUsageResponse = "hdfs.GetQuotaUsageResponseProto" {
        1: required message usage: QuotaUsage,
    }
    QuotaUsage = "hdfs.QuotaUsageProto" {
        1: required uint64 file_and_directory_count: u64,
        2: required uint64 quota: u64,
        3: required uint64 space_consumed: u64,
        4: required uint64 space_quota: u64,
    }
    SetQuotaRequest = "hdfs.SetQuotaRequestProto" {
        1: required string path: String,
        2: required uint64 namespace_quota: u64,
        3: required uint64 storagespace_quota: u64,
        4: optional int32 storage_type: i32, // StorageType
    }
    SetQuotaResponse = "hdfs.SetQuotaResponseProto" {}
    GetPreferredBlockSizeRequest = "hdfs.GetPreferredBlockSizeRequestProto" {
        1: required string filename: String,
    }
    GetPreferredBlockSizeResponse = "hdfs.GetPreferredBlockSizeResponseProto" {
        1: required uint64 bsize: u64,
    }
    CreateSymlinkRequest = "hdfs.CreateSymlinkRequestProto" {
        1: required string target: String,
        2: required string link: String,
        3: required message dir_perm: FsPermission,
        4: required bool create_parent: bool,
    }
    CreateSymlinkResponse = "hdfs.CreateSymlinkResponseProto" {}
    GetLinkTargetRequest = "hdfs.GetLinkTargetRequestProto" {
        1: required string path: String,
    }
    GetLinkTargetResponse = "hdfs.GetLinkTargetResponseProto" {
        1: optional string target_path: String,
    }
    CheckAccessRequest = "hdfs.CheckAccessRequestProto" {
        1: required string path: String,
        2: required int32 mode: i32, // FsAction
    }
    CheckAccessResponse = "hdfs.CheckAccessResponseProto" {}
}
