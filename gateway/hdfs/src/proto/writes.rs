//! Calls that write files and manage their leases.

use super::schema::{enumerations, messages};
use super::types::*;

messages! {
    CreateRequest = "hdfs.CreateRequestProto" {
        1: required string src: String,
        2: required message masked: FsPermission,
        3: required string client_name: String,
        4: required uint32 create_flag: u32,
        5: required bool create_parent: bool,
        6: required uint32 replication: u32,
        7: required uint64 block_size: u64,
        8: repeated int32 crypto_protocol_version: i32, // CryptoProtocolVersion
        9: optional message unmasked: FsPermission,
        10: optional string ec_policy_name: String,
        11: optional string storage_policy: String,
    }
    CreateResponse = "hdfs.CreateResponseProto" {
        1: optional message fs: FileStatus,
    }
    AppendRequest = "hdfs.AppendRequestProto" {
        1: required string src: String,
        2: required string client_name: String,
        3: optional uint32 flag: u32,
    }
    AppendResponse = "hdfs.AppendResponseProto" {
        1: optional message block: LocatedBlock,
        2: optional message stat: FileStatus,
    }
    AddBlockRequest = "hdfs.AddBlockRequestProto" {
        1: required string src: String,
        2: required string client_name: String,
        3: optional message previous: ExtendedBlock,
        4: repeated message exclude_nodes: DatanodeInfo,
        5: optional uint64 file_id: u64,
        6: repeated string favored_nodes: String,
        7: repeated int32 flags: i32, // AddBlockFlag
    }
    AddBlockResponse = "hdfs.AddBlockResponseProto" {
        1: required message block: LocatedBlock,
    }
    AbandonBlockRequest = "hdfs.AbandonBlockRequestProto" {
        1: required message b: ExtendedBlock,
        2: required string src: String,
        3: required string holder: String,
        4: optional uint64 file_id: u64,
    }
    AbandonBlockResponse = "hdfs.AbandonBlockResponseProto" {}
    GetAdditionalDatanodeRequest = "hdfs.GetAdditionalDatanodeRequestProto" {
        1: required string src: String,
        2: required message blk: ExtendedBlock,
        3: repeated message existings: DatanodeInfo,
        4: repeated message excludes: DatanodeInfo,
        5: required uint32 num_additional_nodes: u32,
        6: required string client_name: String,
        7: repeated string existing_storage_uuids: String,
        8: optional uint64 file_id: u64,
    }
    GetAdditionalDatanodeResponse = "hdfs.GetAdditionalDatanodeResponseProto" {
        1: required message block: LocatedBlock,
    }
    CompleteRequest = "hdfs.CompleteRequestProto" {
        1: required string src: String,
        2: required string client_name: String,
        3: optional message last: ExtendedBlock,
        4: optional uint64 file_id: u64,
    }
    CompleteResponse = "hdfs.CompleteResponseProto" {
        1: required bool result: bool,
    }
    FsyncRequest = "hdfs.FsyncRequestProto" {
        1: required string src: String,
        2: required string client: String,
        3: optional sint64 last_block_length: i64, // default -1
        4: optional uint64 file_id: u64,
    }
    FsyncResponse = "hdfs.FsyncResponseProto" {}
    RenewLeaseRequest = "hdfs.RenewLeaseRequestProto" {
        1: required string client_name: String,
        2: repeated string namespaces: String,
    }
    RenewLeaseResponse = "hdfs.RenewLeaseResponseProto" {}
    RecoverLeaseRequest = "hdfs.RecoverLeaseRequestProto" {
        1: required string src: String,
        2: required string client_name: String,
    }
    RecoverLeaseResponse = "hdfs.RecoverLeaseResponseProto" {
        1: required bool result: bool,
    }
    IsFileClosedRequest = "hdfs.IsFileClosedRequestProto" {
        1: required string src: String,
    }
    IsFileClosedResponse = "hdfs.IsFileClosedResponseProto" {
        1: required bool result: bool,
    }
    UpdateBlockForPipelineRequest = "hdfs.UpdateBlockForPipelineRequestProto" {
        1: required message block: ExtendedBlock,
        2: required string client_name: String,
    }
    UpdateBlockForPipelineResponse = "hdfs.UpdateBlockForPipelineResponseProto" {
        1: required message block: LocatedBlock,
    }
    UpdatePipelineRequest = "hdfs.UpdatePipelineRequestProto" {
        1: required string client_name: String,
        2: required message old_block: ExtendedBlock,
        3: required message new_block: ExtendedBlock,
        4: repeated message new_nodes: DatanodeId,
        5: repeated string storage_ids: String,
    }
    UpdatePipelineResponse = "hdfs.UpdatePipelineResponseProto" {}
    ReportBadBlocksRequest = "hdfs.ReportBadBlocksRequestProto" {}
    ReportBadBlocksResponse = "hdfs.ReportBadBlocksResponseProto" {}
    GetReplicaVisibleLengthRequest = "hdfs.GetReplicaVisibleLengthRequestProto" {
        1: required message block: ExtendedBlock,
    }
    GetReplicaVisibleLengthResponse = "hdfs.GetReplicaVisibleLengthResponseProto" {
        1: required uint64 length: u64,
    }
}

enumerations! {
    CryptoProtocolVersion = "hdfs.CryptoProtocolVersionProto" {
        UnknownProtocolVersion = 1,
        EncryptionZones = 2,
    }
    AddBlockFlag = "hdfs.AddBlockFlagProto" {
        NoLocalWrite = 1,
        IgnoreClientLocality = 2,
    }
}
