//! The handshake of data connections, and calls about users' groups.

use super::schema::{enumerations, messages};

messages! {
    DataEncryptionKeyResponse = "hdfs.GetDataEncryptionKeyResponseProto" {
        1: optional message data_encryption_key: DataEncryptionKey,
    }
    DataEncryptionKey = "hdfs.DataEncryptionKeyProto" {
        1: required uint32 key_id: u32,
        2: required string block_pool_id: String,
        3: required bytes nonce: Vec<u8>,
        4: required bytes encryption_key: Vec<u8>,
        5: required uint64 expiry_date: u64,
    }
    EncryptorMessage = "hdfs.DataTransferEncryptorMessageProto" {
        1: required int32 status: i32, // EncryptorStatus
        2: optional bytes payload: Vec<u8>,
        3: optional string message: String,
        4: repeated message cipher_option: CipherOption,
        6: optional bool access_token_error: bool,
    }
    CipherOption = "hdfs.CipherOptionProto" {
        1: required int32 suite: i32, // CipherSuite
        2: optional bytes in_key: Vec<u8>,
        3: optional bytes in_iv: Vec<u8>,
        4: optional bytes out_key: Vec<u8>,
        5: optional bytes out_iv: Vec<u8>,
    }
    GetGroupsForUserRequest = "common.GetGroupsForUserRequestProto" {
        1: required string user: String,
    }
    GetGroupsForUserResponse = "common.GetGroupsForUserResponseProto" {
        1: repeated string groups: String,
    }
}

enumerations! {
    EncryptorStatus = "hdfs.DataTransferEncryptorMessageProto.DataTransferEncryptorStatus" {
        Success = 0,
        ErrorUnknownKey = 1,
        Error = 2,
    }
    CipherSuite = "hdfs.CipherSuiteProto" {
        AesCtrNopadding = 2,
    }
}
