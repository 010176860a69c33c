//! The operations that change metadata.

use super::params::*;
use super::request::{Request, json};
use crate::blocks::DEFAULT_LAYOUT;
use crate::error::Result;
use crate::proto::*;
use axum::response::{IntoResponse, Response};
use prost::Message;
use serde_json::json;

/// The JSON for the single field of a call's response.
enum Reply {
    Empty,
    Boolean,
    Path,
    Long,
}

pub(super) async fn run(request: &Request, method: &str, op: &str) -> Result<Response> {
    let (name, reply, message) = translate(&request.params, request.path.clone(), method, op)?;
    let response = &crate::namenode::dispatch(&request.call, name, message.into()).await?[..];
    Ok(match reply {
        Reply::Empty => ().into_response(),
        Reply::Boolean => json(&json!({ "boolean": bool::decode(response)? })),
        Reply::Path => json(&json!({ "Path": String::decode(response)? })),
        Reply::Long => json(&json!({ "long": u64::decode(response)? })),
    })
}

/// A method, the form of its reply, and its encoded request.
type Translation = (&'static str, Reply, Vec<u8>);

fn call(name: &'static str, reply: Reply, message: impl Message) -> Result<Translation> {
    Ok((name, reply, message.encode_to_vec()))
}

fn translate(params: &Params, src: String, method: &str, op: &str) -> Result<Translation> {
    use Reply::*;
    let optional = |name| params.get(name).map(str::to_owned);
    let signed = |name, default: i64| params.or(name, default).map(i64::cast_unsigned);
    let acl = |is_removal| params.required("aclspec", |text| parse_acl(text, is_removal));
    let xattr = || params.required("xattr.name", parse_xattr_name);
    let permission = params
        .permission("permission")?
        .unwrap_or(FsPermission { perm: 0o755 });
    match (method, op) {
        ("PUT", "MKDIRS") => call(
            "mkdirs",
            Boolean,
            MkdirsRequest {
                src,
                masked: permission,
                create_parent: true,
                unmasked: params.permission("unmaskedpermission")?,
            },
        ),
        ("PUT", "RENAME") if params.get("renameoptions").is_none() => call(
            "rename",
            Boolean,
            RenameRequest {
                src,
                dst: params.text("destination")?,
            },
        ),
        ("PUT", "RENAME") => call(
            "rename2",
            Empty,
            Rename2Request {
                src,
                dst: params.text("destination")?,
                overwrite_dest: params.lists("renameoptions", "overwrite"),
                move_to_trash: Some(params.lists("renameoptions", "to_trash")),
            },
        ),
        ("DELETE", "DELETE") => call(
            "delete",
            Boolean,
            DeleteRequest {
                src,
                recursive: params.flag("recursive")?,
            },
        ),
        ("POST", "CONCAT") => call(
            "concat",
            Empty,
            ConcatRequest {
                trg: src,
                srcs: params
                    .text("sources")?
                    .split(',')
                    .map(str::to_owned)
                    .collect(),
            },
        ),
        ("POST", "TRUNCATE") => call(
            "truncate",
            Boolean,
            TruncateRequest {
                src,
                new_length: params.required("newlength", |text| text.parse().ok())?,
                client_name: String::new(),
            },
        ),
        ("PUT", "SETPERMISSION") => call(
            "setPermission",
            Empty,
            SetPermissionRequest { src, permission },
        ),
        ("PUT", "SETOWNER") => call(
            "setOwner",
            Empty,
            SetOwnerRequest {
                src,
                username: optional("owner"),
                groupname: optional("group"),
            },
        ),
        ("PUT", "SETTIMES") => call(
            "setTimes",
            Empty,
            SetTimesRequest {
                src,
                mtime: signed("modificationtime", -1)?,
                atime: signed("accesstime", -1)?,
            },
        ),
        ("PUT", "SETREPLICATION") => call(
            "setReplication",
            Boolean,
            SetReplicationRequest {
                src,
                replication: params.or("replication", DEFAULT_LAYOUT.replication.into())?,
            },
        ),
        ("PUT", "SETQUOTA") => call(
            "setQuota",
            Empty,
            SetQuotaRequest {
                path: src,
                namespace_quota: signed("namespacequota", i64::MAX)?,
                storagespace_quota: signed("storagespacequota", i64::MAX)?,
                storage_type: None,
            },
        ),
        ("PUT", "SETACL") => call(
            "setAcl",
            Empty,
            SetAclRequest {
                src,
                acl_spec: acl(false)?,
            },
        ),
        ("PUT", "MODIFYACLENTRIES") => call(
            "modifyAclEntries",
            Empty,
            ModifyAclEntriesRequest {
                src,
                acl_spec: acl(false)?,
            },
        ),
        ("PUT", "REMOVEACLENTRIES") => call(
            "removeAclEntries",
            Empty,
            RemoveAclEntriesRequest {
                src,
                acl_spec: acl(true)?,
            },
        ),
        ("PUT", "REMOVEDEFAULTACL") => {
            call("removeDefaultAcl", Empty, RemoveDefaultAclRequest { src })
        }
        ("PUT", "REMOVEACL") => call("removeAcl", Empty, RemoveAclRequest { src }),
        ("PUT", "SETXATTR") => {
            let xattr = Some(Xattr {
                value: params.optional("xattr.value", parse_xattr_value)?,
                ..xattr()?
            });
            let flag = Some(
                u32::from(params.lists("flag", "create"))
                    | u32::from(params.lists("flag", "replace")) << 1,
            );
            call("setXAttr", Empty, SetXattrRequest { src, xattr, flag })
        }
        ("PUT", "REMOVEXATTR") => call(
            "removeXAttr",
            Empty,
            RemoveXattrRequest {
                src,
                xattr: Some(xattr()?),
            },
        ),
        ("PUT", "ALLOWSNAPSHOT") => call(
            "allowSnapshot",
            Empty,
            AllowSnapshotRequest { snapshot_root: src },
        ),
        ("PUT", "CREATESNAPSHOT") => call(
            "createSnapshot",
            Path,
            CreateSnapshotRequest {
                snapshot_root: src,
                snapshot_name: optional("snapshotname"),
            },
        ),
        ("PUT", "RENAMESNAPSHOT") => call(
            "renameSnapshot",
            Empty,
            RenameSnapshotRequest {
                snapshot_root: src,
                snapshot_old_name: params.text("oldsnapshotname")?,
                snapshot_new_name: params.text("snapshotname")?,
            },
        ),
        ("DELETE", "DELETESNAPSHOT") => call(
            "deleteSnapshot",
            Empty,
            DeleteSnapshotRequest {
                snapshot_root: src,
                snapshot_name: params.text("snapshotname")?,
            },
        ),
        ("PUT", "RENEWDELEGATIONTOKEN") => call(
            "renewDelegationToken",
            Long,
            RenewDelegationTokenRequest {
                token: params.token("token")?,
            },
        ),
        ("PUT", "CANCELDELEGATIONTOKEN") => call(
            "cancelDelegationToken",
            Empty,
            CancelDelegationTokenRequest {
                token: params.token("token")?,
            },
        ),
        _ => Err(invalid("op", &format!("{method} {op} is not supported"))),
    }
}
