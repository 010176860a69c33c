//! Calls for owners, modes, times, ACLs, extended attributes and storage policies.

use super::schema::{enumerations, messages};
use super::types::*;

messages! {
    SetPermissionRequest = "hdfs.SetPermissionRequestProto" {
        1: required string src: String,
        2: required message permission: FsPermission,
    }
    SetPermissionResponse = "hdfs.SetPermissionResponseProto" {}
    SetOwnerRequest = "hdfs.SetOwnerRequestProto" {
        1: required string src: String,
        2: optional string username: String,
        3: optional string groupname: String,
    }
    SetOwnerResponse = "hdfs.SetOwnerResponseProto" {}
    SetTimesRequest = "hdfs.SetTimesRequestProto" {
        1: required string src: String,
        2: required uint64 mtime: u64,
        3: required uint64 atime: u64,
    }
    SetTimesResponse = "hdfs.SetTimesResponseProto" {}
    SetReplicationRequest = "hdfs.SetReplicationRequestProto" {
        1: required string src: String,
        2: required uint32 replication: u32,
    }
    SetReplicationResponse = "hdfs.SetReplicationResponseProto" {
        1: required bool result: bool,
    }
    ModifyAclEntriesRequest = "hdfs.ModifyAclEntriesRequestProto" {
        1: required string src: String,
        2: repeated message acl_spec: AclEntry,
    }
    AclEntry = "hdfs.AclEntryProto" {
        1: required int32 kind: i32, // AclEntryType
        2: required int32 scope: i32, // AclEntryScope
        3: required int32 permissions: i32, // FsAction
        4: optional string name: String,
    }
    ModifyAclEntriesResponse = "hdfs.ModifyAclEntriesResponseProto" {}
    RemoveAclEntriesRequest = "hdfs.RemoveAclEntriesRequestProto" {
        1: required string src: String,
        2: repeated message acl_spec: AclEntry,
    }
    RemoveAclEntriesResponse = "hdfs.RemoveAclEntriesResponseProto" {}
    RemoveDefaultAclRequest = "hdfs.RemoveDefaultAclRequestProto" {
        1: required string src: String,
    }
    RemoveDefaultAclResponse = "hdfs.RemoveDefaultAclResponseProto" {}
    RemoveAclRequest = "hdfs.RemoveAclRequestProto" {
        1: required string src: String,
    }
    RemoveAclResponse = "hdfs.RemoveAclResponseProto" {}
    SetAclRequest = "hdfs.SetAclRequestProto" {
        1: required string src: String,
        2: repeated message acl_spec: AclEntry,
    }
    SetAclResponse = "hdfs.SetAclResponseProto" {}
    GetAclStatusRequest = "hdfs.GetAclStatusRequestProto" {
        1: required string src: String,
    }
    GetAclStatusResponse = "hdfs.GetAclStatusResponseProto" {
        1: required message result: AclStatus,
    }
    AclStatus = "hdfs.AclStatusProto" {
        1: required string owner: String,
        2: required string group: String,
        3: required bool sticky: bool,
        4: repeated message entries: AclEntry,
        5: optional message permission: FsPermission,
    }
    SetXattrRequest = "hdfs.SetXAttrRequestProto" {
        1: required string src: String,
        2: optional message xattr: Xattr,
        3: optional uint32 flag: u32,
    }
    Xattr = "hdfs.XAttrProto" {
        1: required int32 namespace: i32, // XattrNamespace
        2: required string name: String,
        3: optional bytes value: Vec<u8>,
    }
    SetXattrResponse = "hdfs.SetXAttrResponseProto" {}
    GetXattrsRequest = "hdfs.GetXAttrsRequestProto" {
        1: required string src: String,
        2: repeated message xattrs: Xattr,
    }
    GetXattrsResponse = "hdfs.GetXAttrsResponseProto" {
        1: repeated message xattrs: Xattr,
    }
    ListXattrsRequest = "hdfs.ListXAttrsRequestProto" {
        1: required string src: String,
    }
    ListXattrsResponse = "hdfs.ListXAttrsResponseProto" {
        1: repeated message xattrs: Xattr,
    }
    RemoveXattrRequest = "hdfs.RemoveXAttrRequestProto" {
        1: required string src: String,
        2: optional message xattr: Xattr,
    }
    RemoveXattrResponse = "hdfs.RemoveXAttrResponseProto" {}
    SetStoragePolicyRequest = "hdfs.SetStoragePolicyRequestProto" {
        1: required string src: String,
        2: required string policy_name: String,
    }
    SetStoragePolicyResponse = "hdfs.SetStoragePolicyResponseProto" {}
    UnsetStoragePolicyRequest = "hdfs.UnsetStoragePolicyRequestProto" {
        1: required string src: String,
    }
    UnsetStoragePolicyResponse = "hdfs.UnsetStoragePolicyResponseProto" {}
    GetStoragePolicyRequest = "hdfs.GetStoragePolicyRequestProto" {
        1: required string path: String,
    }
    GetStoragePolicyResponse = "hdfs.GetStoragePolicyResponseProto" {
        1: required message storage_policy: BlockStoragePolicy,
    }
    BlockStoragePolicy = "hdfs.BlockStoragePolicyProto" {
        1: required uint32 policy_id: u32,
        2: required string name: String,
        3: required message creation_policy: StorageTypes,
        4: optional message creation_fallback_policy: StorageTypes,
        5: optional message replication_fallback_policy: StorageTypes,
    }
    StorageTypes = "hdfs.StorageTypesProto" {
        1: repeated int32 storage_types: i32, // StorageType
    }
    GetStoragePoliciesRequest = "hdfs.GetStoragePoliciesRequestProto" {}
    GetStoragePoliciesResponse = "hdfs.GetStoragePoliciesResponseProto" {
        1: repeated message policies: BlockStoragePolicy,
    }
}

enumerations! {
    AclEntryType = "hdfs.AclEntryProto.AclEntryTypeProto" {
        User = 0,
        Group = 1,
        Mask = 2,
        Other = 3,
    }
    AclEntryScope = "hdfs.AclEntryProto.AclEntryScopeProto" {
        Access = 0,
        Default = 1,
    }
    XattrNamespace = "hdfs.XAttrProto.XAttrNamespaceProto" {
        User = 0,
        Trusted = 1,
        Security = 2,
        System = 3,
        Raw = 4,
    }
}
