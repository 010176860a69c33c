//! Calls about the cluster as a whole, and for delegation tokens.

use super::schema::{enumerations, messages};
use super::types::*;

messages! {
    GetServerDefaultsRequest = "hdfs.GetServerDefaultsRequestProto" {}
    GetServerDefaultsResponse = "hdfs.GetServerDefaultsResponseProto" {
        1: required message server_defaults: FsServerDefaults,
    }
    FsServerDefaults = "hdfs.FsServerDefaultsProto" {
        1: required uint64 block_size: u64,
        2: required uint32 bytes_per_checksum: u32,
        3: required uint32 write_packet_size: u32,
        4: required uint32 replication: u32,
        5: required uint32 file_buffer_size: u32,
        6: optional bool encrypt_data_transfer: bool,
        7: optional uint64 trash_interval: u64,
        8: optional int32 checksum_type: i32, // ChecksumType, default CHECKSUM_CRC32
        9: optional string key_provider_uri: String,
        10: optional uint32 policy_id: u32,
        11: optional bool snapshot_trash_root_enabled: bool,
    }
    GetFsStatusRequest = "hdfs.GetFsStatusRequestProto" {}
    GetFsStatsResponse = "hdfs.GetFsStatsResponseProto" {
        1: required uint64 capacity: u64,
        2: required uint64 used: u64,
        3: required uint64 remaining: u64,
        4: required uint64 under_replicated: u64,
        5: required uint64 corrupt_blocks: u64,
        6: required uint64 missing_blocks: u64,
        7: optional uint64 missing_repl_one_blocks: u64,
        8: optional uint64 blocks_in_future: u64,
        9: optional uint64 pending_deletion_blocks: u64,
    }
    GetFsReplicatedBlockStatsRequest = "hdfs.GetFsReplicatedBlockStatsRequestProto" {}
    GetFsReplicatedBlockStatsResponse = "hdfs.GetFsReplicatedBlockStatsResponseProto" {
        1: required uint64 low_redundancy: u64,
        2: required uint64 corrupt_blocks: u64,
        3: required uint64 missing_blocks: u64,
        4: required uint64 missing_repl_one_blocks: u64,
        5: required uint64 blocks_in_future: u64,
        6: required uint64 pending_deletion_blocks: u64,
        7: optional uint64 highest_prio_low_redundancy_blocks: u64,
        8: optional uint64 badly_distributed_blocks: u64,
    }
    GetFsEcBlockGroupStatsRequest = "hdfs.GetFsECBlockGroupStatsRequestProto" {}
    GetFsEcBlockGroupStatsResponse = "hdfs.GetFsECBlockGroupStatsResponseProto" {
        1: required uint64 low_redundancy: u64,
        2: required uint64 corrupt_blocks: u64,
        3: required uint64 missing_blocks: u64,
        4: required uint64 blocks_in_future: u64,
        5: required uint64 pending_deletion_blocks: u64,
        6: optional uint64 highest_prio_low_redundancy_blocks: u64,
        7: optional uint64 badly_distributed_blocks: u64,
    }
    GetDatanodeReportRequest = "hdfs.GetDatanodeReportRequestProto" {
        1: required int32 kind: i32, // DatanodeReportType
    }
    GetDatanodeReportResponse = "hdfs.GetDatanodeReportResponseProto" {
        1: repeated message di: DatanodeInfo,
    }
    SetSafeModeRequest = "hdfs.SetSafeModeRequestProto" {
        1: required int32 action: i32, // SafeModeAction
        2: optional bool checked: bool,
    }
    SetSafeModeResponse = "hdfs.SetSafeModeResponseProto" {
        1: required bool result: bool,
    }
    MsyncRequest = "hdfs.MsyncRequestProto" {}
    MsyncResponse = "hdfs.MsyncResponseProto" {}
    HaServiceStateRequest = "hdfs.HAServiceStateRequestProto" {}
    HaServiceStateResponse = "hdfs.HAServiceStateResponseProto" {
        1: required int32 state: i32, // HaState
    }
    GetServiceStatusRequest = "common.GetServiceStatusRequestProto" {}
    GetServiceStatusResponse = "common.GetServiceStatusResponseProto" {
        1: required int32 state: i32, // HaState
        2: optional bool ready_to_become_active: bool,
        3: optional string not_ready_reason: String,
    }
    MonitorHealthRequest = "common.MonitorHealthRequestProto" {}
    MonitorHealthResponse = "common.MonitorHealthResponseProto" {}
    GetEzForPathRequest = "hdfs.GetEZForPathRequestProto" {
        1: required string src: String,
    }
    GetEzForPathResponse = "hdfs.GetEZForPathResponseProto" {}
    GetErasureCodingPolicyRequest = "hdfs.GetErasureCodingPolicyRequestProto" {
        1: required string src: String,
    }
    GetErasureCodingPolicyResponse = "hdfs.GetErasureCodingPolicyResponseProto" {}
    GetEnclosingRootRequest = "hdfs.GetEnclosingRootRequestProto" {
        1: optional string filename: String,
    }
    GetEnclosingRootResponse = "hdfs.GetEnclosingRootResponseProto" {
        1: optional string enclosing_root_path: String,
    }
    GetSlowDatanodeReportRequest = "hdfs.GetSlowDatanodeReportRequestProto" {}
    GetSlowDatanodeReportResponse = "hdfs.GetSlowDatanodeReportResponseProto" {}
    ListEncryptionZonesRequest = "hdfs.ListEncryptionZonesRequestProto" {
        1: required int64 id: i64,
    }
    ListEncryptionZonesResponse = "hdfs.ListEncryptionZonesResponseProto" {
        2: required bool has_more: bool,
    }
    GetErasureCodingPoliciesRequest = "hdfs.GetErasureCodingPoliciesRequestProto" {}
    GetErasureCodingPoliciesResponse = "hdfs.GetErasureCodingPoliciesResponseProto" {}
    GetDataEncryptionKeyRequest = "hdfs.GetDataEncryptionKeyRequestProto" {}
    GetDataEncryptionKeyResponse = "hdfs.GetDataEncryptionKeyResponseProto" {}
    GetDelegationTokenRequest = "common.GetDelegationTokenRequestProto" {
        1: required string renewer: String,
    }
    GetDelegationTokenResponse = "common.GetDelegationTokenResponseProto" {
        1: optional message token: Token,
    }
    RenewDelegationTokenRequest = "common.RenewDelegationTokenRequestProto" {
        1: required message token: Token,
    }
    RenewDelegationTokenResponse = "common.RenewDelegationTokenResponseProto" {
        1: required uint64 new_expiry_time: u64,
    }
    CancelDelegationTokenRequest = "common.CancelDelegationTokenRequestProto" {
        1: required message token: Token,
    }
    CancelDelegationTokenResponse = "common.CancelDelegationTokenResponseProto" {}
}

enumerations! {
    DatanodeReportType = "hdfs.DatanodeReportTypeProto" {
        All = 1,
        Live = 2,
        Dead = 3,
        Decommissioning = 4,
        EnteringMaintenance = 5,
        InMaintenance = 6,
    }
    SafeModeAction = "hdfs.SafeModeActionProto" {
        SafemodeLeave = 1,
        SafemodeEnter = 2,
        SafemodeGet = 3,
        SafemodeForceExit = 4,
    }
    HaState = "common.HAServiceStateProto" {
        Initializing = 0,
        Active = 1,
        Standby = 2,
        Observer = 3,
    }
}
