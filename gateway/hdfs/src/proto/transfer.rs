//! The messages of the data transfer protocol.

use super::schema::{enumerations, messages};
use super::types::*;

messages! {
    OpReadBlock = "hdfs.OpReadBlockProto" {
        1: required message header: ClientOperationHeader,
        2: required uint64 offset: u64,
        3: required uint64 len: u64,
        4: optional bool send_checksums: bool, // default true
    }
    ClientOperationHeader = "hdfs.ClientOperationHeaderProto" {
        1: required message base_header: BaseHeader,
        2: required string client_name: String,
    }
    BaseHeader = "hdfs.BaseHeaderProto" {
        1: required message block: ExtendedBlock,
        2: optional message token: Token,
    }
    OpWriteBlock = "hdfs.OpWriteBlockProto" {
        1: required message header: ClientOperationHeader,
        2: repeated message targets: DatanodeInfo,
        3: optional message source: DatanodeInfo,
        4: required int32 stage: i32, // BlockConstructionStage
        5: required uint32 pipeline_size: u32,
        6: required uint64 min_bytes_rcvd: u64,
        7: required uint64 max_bytes_rcvd: u64,
        8: required uint64 latest_generation_stamp: u64,
        9: required message requested_checksum: Checksum,
        11: optional int32 storage_type: i32, // StorageType, default DISK
        12: repeated int32 target_storage_types: i32, // StorageType
        13: optional bool allow_lazy_persist: bool,
        14: optional bool pinning: bool,
        15: repeated bool target_pinnings: bool,
        16: optional string storage_id: String,
        17: repeated string target_storage_ids: String,
    }
    Checksum = "hdfs.ChecksumProto" {
        1: required int32 kind: i32, // ChecksumType
        2: required uint32 bytes_per_checksum: u32,
    }
    OpTransferBlock = "hdfs.OpTransferBlockProto" {
        1: required message header: ClientOperationHeader,
        2: repeated message targets: DatanodeInfo,
        3: repeated int32 target_storage_types: i32, // StorageType
        4: repeated string target_storage_ids: String,
    }
    OpBlockChecksum = "hdfs.OpBlockChecksumProto" {
        1: required message header: BaseHeader,
        2: optional message block_checksum_options: BlockChecksumOptions,
    }
    BlockChecksumOptions = "hdfs.BlockChecksumOptionsProto" {
        1: optional int32 block_checksum_type: i32, // BlockChecksumType, default MD5CRC
        2: optional uint64 stripe_length: u64,
    }
    PacketHeader = "hdfs.PacketHeaderProto" {
        1: required sfixed64 offset_in_block: i64,
        2: required sfixed64 seqno: i64,
        3: required bool last_packet_in_block: bool,
        4: required sfixed32 data_len: i32,
        5: optional bool sync_block: bool,
    }
    PipelineAck = "hdfs.PipelineAckProto" {
        1: required sint64 seqno: i64,
        2: repeated int32 reply: i32, // TransferStatus
        3: optional uint64 downstream_ack_time_nanos: u64,
        4: packed uint32 flag: u32,
    }
    BlockOpResponse = "hdfs.BlockOpResponseProto" {
        1: required int32 status: i32, // TransferStatus
        2: optional string first_bad_link: String,
        3: optional message checksum_response: OpBlockChecksumResponse,
        4: optional message read_op_checksum_info: ReadOpChecksumInfo,
        5: optional string message: String,
        6: optional uint32 short_circuit_access_version: u32,
    }
    OpBlockChecksumResponse = "hdfs.OpBlockChecksumResponseProto" {
        1: required uint32 bytes_per_crc: u32,
        2: required uint64 crc_per_block: u64,
        3: required bytes block_checksum: Vec<u8>,
        4: optional int32 crc_type: i32, // ChecksumType
        5: optional message block_checksum_options: BlockChecksumOptions,
    }
    ReadOpChecksumInfo = "hdfs.ReadOpChecksumInfoProto" {
        1: required message checksum: Checksum,
        2: required uint64 chunk_offset: u64,
    }
    ClientReadStatus = "hdfs.ClientReadStatusProto" {
        1: required int32 status: i32, // TransferStatus
    }
}

enumerations! {
    BlockConstructionStage = "hdfs.OpWriteBlockProto.BlockConstructionStage" {
        PipelineSetupAppend = 0,
        PipelineSetupAppendRecovery = 1,
        DataStreaming = 2,
        PipelineSetupStreamingRecovery = 3,
        PipelineClose = 4,
        PipelineCloseRecovery = 5,
        PipelineSetupCreate = 6,
        TransferRbw = 7,
        TransferFinalized = 8,
    }
    BlockChecksumType = "hdfs.BlockChecksumTypeProto" {
        Md5Crc = 1,
        CompositeCrc = 2,
    }
    TransferStatus = "hdfs.Status" {
        Success = 0,
        Error = 1,
        ErrorChecksum = 2,
        ErrorInvalid = 3,
        ErrorExists = 4,
        ErrorAccessToken = 5,
        ChecksumOk = 6,
        ErrorUnsupported = 7,
        OobRestart = 8,
        OobReserved1 = 9,
        OobReserved2 = 10,
        OobReserved3 = 11,
        InProgress = 12,
        ErrorBlockPinned = 13,
    }
}
