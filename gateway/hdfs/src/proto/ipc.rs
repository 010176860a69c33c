//! The headers and the SASL negotiation of Hadoop IPC.

use super::schema::{enumerations, messages};

messages! {
    RpcRequestHeader = "common.RpcRequestHeaderProto" {
        1: optional int32 rpc_kind: i32, // RpcKind
        2: optional int32 rpc_op: i32, // Operation
        3: required sint32 call_id: i32,
        4: required bytes client_id: Vec<u8>,
        5: optional sint32 retry_count: i32, // default -1
        8: optional int64 state_id: i64,
        9: optional bytes router_federated_state: Vec<u8>,
        10: optional bytes authorization_header: Vec<u8>,
    }
    RpcResponseHeader = "common.RpcResponseHeaderProto" {
        1: required uint32 call_id: u32,
        2: required int32 status: i32, // RpcStatus
        3: optional uint32 server_ipc_version_num: u32,
        4: optional string exception_class_name: String,
        5: optional string error_msg: String,
        6: optional int32 error_detail: i32, // RpcErrorCode
        7: optional bytes client_id: Vec<u8>,
        8: optional sint32 retry_count: i32, // default -1
        9: optional int64 state_id: i64,
        10: optional bytes router_federated_state: Vec<u8>,
    }
    RpcSasl = "common.RpcSaslProto" {
        1: optional uint32 version: u32,
        2: required int32 state: i32, // SaslState
        3: optional bytes token: Vec<u8>,
        4: repeated message auths: SaslAuth,
    }
    SaslAuth = "common.RpcSaslProto.SaslAuth" {
        1: required string method: String,
        2: required string mechanism: String,
        3: optional string protocol: String,
        4: optional string server_id: String,
        5: optional bytes challenge: Vec<u8>,
    }
    IpcConnectionContext = "common.IpcConnectionContextProto" {
        2: optional message user_info: UserInformation,
        3: optional string protocol: String,
    }
    UserInformation = "common.UserInformationProto" {
        1: optional string effective_user: String,
        2: optional string real_user: String,
    }
    RequestHeader = "common.RequestHeaderProto" {
        1: required string method_name: String,
        2: required string declaring_class_protocol_name: String,
        3: required uint64 client_protocol_version: u64,
    }
}

enumerations! {
    RpcKind = "common.RpcKindProto" {
        RpcBuiltin = 0,
        RpcWritable = 1,
        RpcProtocolBuffer = 2,
    }
    Operation = "common.RpcRequestHeaderProto.OperationProto" {
        RpcFinalPacket = 0,
        RpcContinuationPacket = 1,
        RpcCloseConnection = 2,
    }
    RpcStatus = "common.RpcResponseHeaderProto.RpcStatusProto" {
        Success = 0,
        Error = 1,
        Fatal = 2,
    }
    RpcErrorCode = "common.RpcResponseHeaderProto.RpcErrorCodeProto" {
        ErrorApplication = 1,
        ErrorNoSuchMethod = 2,
        ErrorNoSuchProtocol = 3,
        ErrorRpcServer = 4,
        ErrorSerializingResponse = 5,
        ErrorRpcVersionMismatch = 6,
        FatalUnknown = 10,
        FatalUnsupportedSerialization = 11,
        FatalInvalidRpcHeader = 12,
        FatalDeserializingRequest = 13,
        FatalVersionMismatch = 14,
        FatalUnauthorized = 15,
    }
    SaslState = "common.RpcSaslProto.SaslState" {
        Success = 0,
        Negotiate = 1,
        Initiate = 2,
        Challenge = 3,
        Response = 4,
        Wrap = 5,
    }
}
