//! Messages and enumerations that several groups of calls share.

use super::schema::{enumerations, messages};

messages! {
    FileStatus = "hdfs.HdfsFileStatusProto" {
        1: required int32 file_type: i32, // FileType
        2: required bytes path: Vec<u8>,
        3: required uint64 length: u64,
        4: required message permission: FsPermission,
        5: required string owner: String,
        6: required string group: String,
        7: required uint64 modification_time: u64,
        8: required uint64 access_time: u64,
        9: optional bytes symlink: Vec<u8>,
        10: optional uint32 block_replication: u32,
        11: optional uint64 blocksize: u64,
        12: optional message locations: LocatedBlocks,
        13: optional uint64 file_id: u64,
        14: optional int32 children_num: i32, // default -1
        16: optional uint32 storage_policy: u32,
        18: optional uint32 flags: u32,
        19: optional string namespace: String,
    }
    FsPermission = "hdfs.FsPermissionProto" {
        1: required uint32 perm: u32,
    }
    LocatedBlocks = "hdfs.LocatedBlocksProto" {
        1: required uint64 file_length: u64,
        2: repeated message blocks: LocatedBlock,
        3: required bool under_construction: bool,
        4: optional message last_block: LocatedBlock,
        5: required bool is_last_block_complete: bool,
    }
    LocatedBlock = "hdfs.LocatedBlockProto" {
        1: required message b: ExtendedBlock,
        2: required uint64 offset: u64,
        3: repeated message locs: DatanodeInfo,
        4: required bool corrupt: bool,
        5: required message block_token: Token,
        6: packed bool is_cached: bool,
        7: repeated int32 storage_types: i32, // StorageType
        8: repeated string storage_ids: String,
        9: optional bytes block_indices: Vec<u8>,
        10: repeated message block_tokens: Token,
    }
    ExtendedBlock = "hdfs.ExtendedBlockProto" {
        1: required string pool_id: String,
        2: required uint64 block_id: u64,
        3: required uint64 generation_stamp: u64,
        4: optional uint64 num_bytes: u64,
    }
    DatanodeInfo = "hdfs.DatanodeInfoProto" {
        1: required message id: DatanodeId,
        2: optional uint64 capacity: u64,
        3: optional uint64 dfs_used: u64,
        4: optional uint64 remaining: u64,
        5: optional uint64 block_pool_used: u64,
        6: optional uint64 last_update: u64,
        7: optional uint32 xceiver_count: u32,
        8: optional string location: String,
        9: optional uint64 non_dfs_used: u64,
        10: optional int32 admin_state: i32, // AdminState, default NORMAL
        11: optional uint64 cache_capacity: u64,
        12: optional uint64 cache_used: u64,
        13: optional uint64 last_update_monotonic: u64,
        14: optional string upgrade_domain: String,
        15: optional uint64 last_block_report_time: u64,
        16: optional uint64 last_block_report_monotonic: u64,
        17: optional uint32 num_blocks: u32,
        18: optional string software_version: String,
    }
    DatanodeId = "hdfs.DatanodeIDProto" {
        1: required string ip_addr: String,
        2: required string host_name: String,
        3: required string datanode_uuid: String,
        4: required uint32 xfer_port: u32,
        5: required uint32 info_port: u32,
        6: required uint32 ipc_port: u32,
        7: optional uint32 info_secure_port: u32,
    }
    Token = "common.TokenProto" {
        1: required bytes identifier: Vec<u8>,
        2: required bytes password: Vec<u8>,
        3: required string kind: String,
        4: required string service: String,
    }
}

enumerations! {
    FileType = "hdfs.HdfsFileStatusProto.FileType" {
        IsDir = 1,
        IsFile = 2,
        IsSymlink = 3,
    }
    AdminState = "hdfs.DatanodeInfoProto.AdminState" {
        Normal = 0,
        DecommissionInprogress = 1,
        Decommissioned = 2,
        EnteringMaintenance = 3,
        InMaintenance = 4,
    }
    StorageType = "hdfs.StorageTypeProto" {
        Disk = 1,
        Ssd = 2,
        Archive = 3,
        RamDisk = 4,
        Provided = 5,
        Nvdimm = 6,
    }
    FsAction = "hdfs.AclEntryProto.FsActionProto" {
        None = 0,
        Execute = 1,
        Write = 2,
        WriteExecute = 3,
        Read = 4,
        ReadExecute = 5,
        ReadWrite = 6,
        PermAll = 7,
    }
    ChecksumType = "hdfs.ChecksumTypeProto" {
        ChecksumNull = 0,
        ChecksumCrc32 = 1,
        ChecksumCrc32c = 2,
    }
    FileFlag = "hdfs.HdfsFileStatusProto.Flags" {
        HasAcl = 1,
        HasCrypt = 2,
        HasEc = 4,
        SnapshotEnabled = 8,
    }
    XattrSetFlag = "hdfs.XAttrSetFlagProto" {
        XattrCreate = 1,
        XattrReplace = 2,
    }
    CreateFlag = "hdfs.CreateFlagProto" {
        Create = 1,
        Overwrite = 2,
        Append = 4,
        LazyPersist = 16,
        NewBlock = 32,
        ShouldReplicate = 128,
    }
}
