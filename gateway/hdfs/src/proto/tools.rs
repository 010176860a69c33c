//! The calls of `hdfs dfsadmin` and `hdfs ec`.

use super::schema::messages;

messages! {
    SaveNamespaceResponse = "hdfs.SaveNamespaceResponseProto" {
        1: optional bool saved: bool, // default true
    }
    ListCorruptFileBlocksRequest = "hdfs.ListCorruptFileBlocksRequestProto" {
        1: required string path: String,
    }
    ListCorruptFileBlocksResponse = "hdfs.ListCorruptFileBlocksResponseProto" {
        1: required message corrupt: CorruptFileBlocks,
    }
    CorruptFileBlocks = "hdfs.CorruptFileBlocksProto" {
        2: required string cookie: String,
    }
    ListOpenFilesRequest = "hdfs.ListOpenFilesRequestProto" {
        1: required int64 id: i64,
        2: repeated int32 types: i32,
        3: optional string path: String,
    }
    ListOpenFilesResponse = "hdfs.ListOpenFilesResponseProto" {
        1: repeated message entries: OpenFileEntry,
        2: required bool has_more: bool,
    }
    OpenFileEntry = "hdfs.OpenFilesBatchResponseProto" {
        1: required int64 id: i64,
        2: required string path: String,
        3: required string client_name: String,
        4: required string client_machine: String,
    }
    SetErasureCodingPolicyRequest = "hdfs.SetErasureCodingPolicyRequestProto" {
        1: required string src: String,
        2: optional string ec_policy_name: String,
    }
    UnsetErasureCodingPolicyRequest = "hdfs.UnsetErasureCodingPolicyRequestProto" {
        1: required string src: String,
    }
    ErasureCodingPolicyResponse = "hdfs.GetErasureCodingPolicyResponseProto" {
        1: optional message ec_policy: ErasureCodingPolicy,
    }
    ErasureCodingPoliciesResponse = "hdfs.GetErasureCodingPoliciesResponseProto" {
        1: repeated message ec_policies: ErasureCodingPolicy,
    }
    ErasureCodingPolicy = "hdfs.ErasureCodingPolicyProto" {
        1: optional string name: String,
        2: optional message schema: EcSchema,
        3: optional uint32 cell_size: u32,
        4: required uint32 id: u32,
        5: optional int32 state: i32,
    }
    EcSchema = "hdfs.ECSchemaProto" {
        1: required string codec_name: String,
        2: required uint32 data_units: u32,
        3: required uint32 parity_units: u32,
    }
}
