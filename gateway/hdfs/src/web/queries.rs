//! The operations that read metadata.

use super::params::*;
use super::request::{JSON, Request, json};
use crate::error::Result;
use crate::namenode::paths::not_found;
use crate::proto::*;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::header::CONTENT_TYPE;
use serde_json::{Value, json};

fn octal(permission: &FsPermission) -> String {
    format!("{:o}", permission.perm & 0o1777)
}

fn status(status: &FileStatus) -> Value {
    let mut value = json!({
        "pathSuffix": String::from_utf8_lossy(&status.path),
        "type": if status.file_type == FileType::IsDir as i32 { "DIRECTORY" } else { "FILE" },
        "length": status.length,
        "owner": status.owner,
        "group": status.group,
        "permission": octal(&status.permission),
        "accessTime": status.access_time,
        "modificationTime": status.modification_time,
        "blockSize": status.blocksize,
        "replication": status.block_replication,
        "fileId": status.file_id.unwrap_or(0).cast_signed(),
        "childrenNum": status.children_num.unwrap_or(0),
        "storagePolicy": 0,
    });
    if let Some(target) = &status.symlink {
        value["type"] = "SYMLINK".into();
        value["symlink"] = String::from_utf8_lossy(target).into();
    }
    if status.flags.unwrap_or(0) & FileFlag::HasAcl as u32 != 0 {
        value["aclBit"] = true.into();
    }
    value
}

fn location(block: &LocatedBlock) -> Value {
    let each =
        |text: &dyn Fn(&DatanodeInfo) -> String| block.locs.iter().map(text).collect::<Vec<_>>();
    let address = |node: &DatanodeInfo| format!("{}:{}", node.id.ip_addr, node.id.xfer_port);
    json!({
        "offset": block.offset,
        "length": block.b.num_bytes,
        "corrupt": block.corrupt,
        "hosts": each(&|node| node.id.host_name.clone()),
        "names": each(&address),
        "topologyPaths": each(&|node| format!("{}/{}", node.location.as_deref().unwrap_or(""), address(node))),
        "storageTypes": each(&|_| "DISK".to_owned()),
        "cachedHosts": [],
    })
}

async fn page(request: &Request, start_after: Vec<u8>) -> Result<DirectoryListing> {
    let ask = GetListingRequest {
        src: request.path.clone(),
        start_after,
        need_location: false,
    };
    let found: GetListingResponse = request.rpc("getListing", ask).await?;
    found.dir_list.ok_or_else(|| not_found(&request.path))
}

/// Streams a whole directory, a page at a time.
pub(super) async fn list(request: Request) -> Result<Response> {
    let first = (
        page(&request, Vec::new()).await?,
        r#"{"FileStatuses":{"FileStatus":["#,
        request,
    );
    let pages = futures::stream::try_unfold(Some(first), |state| async move {
        let Some((listing, start, request)) = state else {
            return Ok::<_, String>(None);
        };
        let entries: Vec<_> = listing
            .partial_listing
            .iter()
            .map(|entry| status(entry).to_string())
            .collect();
        let text = format!("{start}{}", entries.join(","));
        let mut next = DirectoryListing::default();
        if let Some(last) = listing
            .partial_listing
            .last()
            .filter(|_| listing.remaining_entries > 0)
        {
            next = page(&request, last.path.clone())
                .await
                .map_err(|error| error.message)?;
        }
        Ok(Some(if next.partial_listing.is_empty() {
            (text + "]}}", None)
        } else {
            (text, Some((next, ",", request)))
        }))
    });
    Ok(([(CONTENT_TYPE, JSON)], Body::from_stream(pages)).into_response())
}

pub(super) async fn run(request: &Request, op: &str) -> Result<Response> {
    let params = &request.params;
    let src = request.path.clone();
    Ok(json(&match op {
        "GETFILELINKSTATUS" => {
            let found: GetFileLinkInfoResponse = request
                .rpc("getFileLinkInfo", GetFileLinkInfoRequest { src })
                .await?;
            json!({ "FileStatus": status(&found.fs.ok_or_else(|| not_found(&request.path))?) })
        }
        "GETFILESTATUS" => {
            let found: GetFileInfoResponse = request
                .rpc("getFileInfo", GetFileInfoRequest { src })
                .await?;
            json!({ "FileStatus": status(&found.fs.ok_or_else(|| not_found(&request.path))?) })
        }
        "LISTSTATUS_BATCH" => {
            let page = page(request, params.get("startafter").unwrap_or("").into()).await?;
            let entries: Value = page.partial_listing.iter().map(status).collect();
            json!({ "DirectoryListing": {
                "partialListing": { "FileStatuses": { "FileStatus": entries } },
                "remainingEntries": page.remaining_entries,
            } })
        }
        "GETCONTENTSUMMARY" | "GETQUOTAUSAGE" => {
            let GetContentSummaryResponse { summary } = request
                .rpc("getContentSummary", GetContentSummaryRequest { path: src })
                .await?;
            let name = if op == "GETQUOTAUSAGE" { "QuotaUsage" } else { "ContentSummary" };
            json!({ name: {
                "length": summary.length,
                "fileCount": summary.file_count,
                "directoryCount": summary.directory_count,
                "fileAndDirectoryCount": summary.file_count + summary.directory_count,
                "quota": summary.quota.cast_signed(),
                "spaceConsumed": summary.space_consumed,
                "spaceQuota": summary.space_quota.cast_signed(),
                "typeQuota": {},
            } })
        }
        "GETFILEBLOCKLOCATIONS" => {
            let ask = GetBlockLocationsRequest {
                src,
                offset: params.or("offset", 0)?,
                length: params.or("length", i64::MAX as u64)?,
            };
            let found: GetBlockLocationsResponse = request.rpc("getBlockLocations", ask).await?;
            let blocks: Value = found
                .locations
                .unwrap_or_default()
                .blocks
                .iter()
                .map(location)
                .collect();
            json!({ "BlockLocations": { "BlockLocation": blocks } })
        }
        "GETHOMEDIRECTORY" => json!({ "Path": format!("/user/{}", request.call.user) }),
        "GETTRASHROOT" => json!({ "Path": format!("/user/{}/.Trash", request.call.user) }),
        "GETSTATUS" => {
            let stats: GetFsStatsResponse = request.rpc("getFsStats", ()).await?;
            json!({ "FsStatus": { "capacity": stats.capacity, "used": stats.used, "remaining": stats.remaining } })
        }
        "GETSERVERDEFAULTS" => {
            let GetServerDefaultsResponse {
                server_defaults: defaults,
            } = request.rpc("getServerDefaults", ()).await?;
            json!({ "FsServerDefaults": {
                "blockSize": defaults.block_size,
                "bytesPerChecksum": defaults.bytes_per_checksum,
                "writePacketSize": defaults.write_packet_size,
                "replication": defaults.replication,
                "fileBufferSize": defaults.file_buffer_size,
                "encryptDataTransfer": defaults.encrypt_data_transfer,
                "trashInterval": defaults.trash_interval,
                "checksumType": defaults.checksum_type,
                "keyProviderUri": defaults.key_provider_uri,
                "defaultStoragePolicyId": defaults.policy_id,
            } })
        }
        "GETDELEGATIONTOKEN" => {
            let renewer = params
                .get("renewer")
                .unwrap_or(&request.call.user)
                .to_owned();
            let GetDelegationTokenResponse { token } = request
                .rpc("getDelegationToken", GetDelegationTokenRequest { renewer })
                .await?;
            let kind = if request.has_tls { "SWEBHDFS delegation" } else { "WEBHDFS delegation" };
            let kind = params.get("kind").unwrap_or(kind).to_owned();
            let service = params.get("service").unwrap_or("").to_owned();
            let text = token.map(|token| {
                format_token(&Token {
                    kind,
                    service,
                    ..token
                })
            });
            json!({ "Token": text.map(|text| json!({ "urlString": text })) })
        }
        "CHECKACCESS" => {
            let ask = CheckAccessRequest {
                path: src,
                mode: params.required("fsaction", parse_action)?,
            };
            return request
                .rpc::<()>("checkAccess", ask)
                .await
                .map(IntoResponse::into_response);
        }
        "GETACLSTATUS" => {
            let GetAclStatusResponse { result } = request
                .rpc("getAclStatus", GetAclStatusRequest { src })
                .await?;
            json!({ "AclStatus": {
                "owner": result.owner,
                "group": result.group,
                "stickyBit": result.sticky,
                "permission": result.permission.as_ref().map(octal),
                "entries": result.entries.iter().map(format_acl_entry).collect::<Value>(),
            } })
        }
        "GETXATTRS" => {
            let names = params.all("xattr.name").into_iter();
            let xattrs = names
                .map(|name| parse_xattr_name(name).ok_or_else(|| invalid("xattr.name", name)))
                .collect::<Result<_>>()?;
            let GetXattrsResponse { xattrs } = request
                .rpc("getXAttrs", GetXattrsRequest { src, xattrs })
                .await?;
            let describe = |xattr: &Xattr| {
                let value = format_xattr_value(
                    xattr.value.as_deref().unwrap_or(&[]),
                    params.get("encoding").unwrap_or(""),
                );
                json!({ "name": format_xattr_name(xattr), "value": value })
            };
            json!({ "XAttrs": xattrs.iter().map(describe).collect::<Value>() })
        }
        "LISTXATTRS" => {
            let ListXattrsResponse { xattrs } =
                request.rpc("listXAttrs", ListXattrsRequest { src }).await?;
            // The list is JSON within a string.
            json!({ "XAttrNames": xattrs.iter().map(format_xattr_name).collect::<Value>().to_string() })
        }
        _ => return Err(invalid("op", &format!("GET {op} is not supported"))),
    }))
}
