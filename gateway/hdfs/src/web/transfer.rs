//! Reads, writes and checksums whole files, within the memory budget of the data connections.

use super::params::hex;
use super::request::Request;
use crate::datanode::checksum::digest;
use crate::datanode::source::Source;
use crate::error::{Class, RemoteError, Result};
use crate::namenode::paths::{self, Found};
use crate::proto::*;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, TryStreamExt};
use http::StatusCode;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use md5::{Digest, Md5};
use quarry_client::{LeasedWriter, Reader};
use quarry_common::ids::InodeId;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// An upload is committed after this many bytes, or after this time, so that a slow client holds no memory.
const BATCH_LEN: usize = 4 << 20;
const BATCH_AGE_MAX: Duration = Duration::from_secs(1);

const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_secs(20);

/// The default of HDFS, so that file checksums agree.
const BLOCK_SIZE: u64 = 128 << 20;

const BYTES_PER_CRC: u32 = 512;

/// Fails unless the path is a file that the user may read.
pub(super) async fn check_readable(request: &Request) -> Result<()> {
    request
        .rpc(
            "getBlockLocations",
            GetBlockLocationsRequest {
                src: request.path.clone(),
                offset: 0,
                length: 0,
            },
        )
        .await
}

async fn open(request: &Request) -> Result<(Found, Arc<Reader>)> {
    check_readable(request).await?;
    let file = paths::find_file(&request.call, &request.path).await?;
    let reader = Reader::new(file.client.clone(), file.attr.inode, request.path.clone())?;
    Ok((file, Arc::new(reader)))
}

pub(super) async fn download(request: &Request) -> Result<Response> {
    let gateway = Arc::clone(&request.call.gateway);
    let (file, reader) = open(request).await?;
    let offset = request.params.or("offset", 0)?;
    let size = file.attr.size;
    let rest = size.checked_sub(offset).ok_or_else(|| {
        Class::EndOfFile.error(format!(
            "the offset {offset} is beyond the end of the file at {size}"
        ))
    })?;
    let len = request.params.or("length", rest)?.min(rest);
    let mut source = Source::new(&gateway, reader, offset..offset + len);
    // Only a failure before the response reaches the client with its cause. A later one leaves the body short.
    let first = source.next().await?;
    let rest = futures::stream::try_unfold(source, |mut source| async move {
        let buffer = source
            .next()
            .await
            .map_err(|failure| RemoteError::from(failure).message);
        buffer
            .inspect_err(|error| tracing::warn!("a download failed: {error}"))
            .map(|buffer| Some((buffer?, source)))
    });
    let pieces = futures::stream::iter(first.map(Ok))
        .chain(rest)
        .map_ok(move |buffer| {
            gateway.metrics.read_bytes.add(buffer.data.len() as u64);
            // The buffer keeps its share of the budget until it is sent.
            bytes::Bytes::from_owner(buffer)
        });
    let headers = [
        (CONTENT_TYPE, "application/octet-stream".to_owned()),
        (CONTENT_LENGTH, len.to_string()),
    ];
    Ok((headers, Body::from_stream(pieces)).into_response())
}

/// Computes the default checksum of HDFS, as its client does from the checksums of the blocks.
pub(super) async fn checksum(request: &Request) -> Result<Value> {
    let (file, reader) = open(request).await?;
    let size = file.attr.size;
    let block_size = file.layout.block_size;
    let mut md5 = Md5::new();
    let mut len = 0_u64;
    for start in (0..size).step_by(block_size as usize) {
        let source = Source::new(
            &request.call.gateway,
            Arc::clone(&reader),
            start..size.min(start + block_size),
        );
        md5.update(digest(source, BlockChecksumType::Md5Crc).await?);
        len += 1;
    }
    // Java hashes its whole buffer, which starts with space for two blocks and doubles.
    (len..len.next_power_of_two().max(2)).for_each(|_| md5.update([0; 16]));
    let (piece_len, kind) = if size == 0 { (0, "CRC32") } else { (BYTES_PER_CRC, "CRC32C") };
    let pieces = if len > 1 { block_size.div_ceil(BYTES_PER_CRC.into()) } else { 0 };
    let bytes = [
        &piece_len.to_be_bytes()[..],
        &pieces.to_be_bytes(),
        &md5.finalize(),
    ]
    .concat();
    let algorithm = format!("MD5-of-{pieces}MD5-of-{piece_len}{kind}");
    Ok(
        json!({ "FileChecksum": { "algorithm": algorithm, "bytes": hex(&bytes), "length": bytes.len() } }),
    )
}

/// Creates a file or opens it for appending, with a lease for `client_name`.
async fn lease(request: &Request, is_new: bool, client_name: String) -> Result<Option<FileStatus>> {
    let params = &request.params;
    let src = request.path.clone();
    if !is_new {
        return Ok(request
            .rpc::<AppendResponse>(
                "append",
                AppendRequest {
                    src,
                    client_name,
                    flag: None,
                },
            )
            .await?
            .stat);
    }
    let overwrites = params.flag("overwrite")? || params.lists("createflag", "overwrite");
    let create = CreateRequest {
        src,
        client_name,
        masked: params
            .permission("permission")?
            .unwrap_or(FsPermission { perm: 0o644 }),
        unmasked: params.permission("unmaskedpermission")?,
        create_flag: if overwrites { CreateFlag::Overwrite } else { CreateFlag::Create } as u32,
        create_parent: params.or("createparent", true)?,
        replication: params.or("replication", 3)?,
        block_size: params.or("blocksize", BLOCK_SIZE)?,
        ..CreateRequest::default()
    };
    let created = request.rpc::<CreateResponse>("create", create).await;
    request.pending.finish(&request.path);
    Ok(created?.fs)
}

/// Succeeds when the whole body is durable. As in HDFS, a failure leaves the data written so far.
pub(super) async fn upload(request: Request, is_new: bool, body: Body) -> Result<Response> {
    let client = &request.call.client;
    let holder = format!("webhdfs-{:x}", rand::random::<u64>());
    let inode = InodeId(
        lease(&request, is_new, holder.clone())
            .await?
            .and_then(|status| status.file_id)
            .unwrap_or(0),
    );
    let lease = crate::writes::own_lease(&request.call, &request.path, inode, &holder).await?;
    let mut writer = client.leased_writer(inode, lease.generation, lease.length);
    let renewing = async {
        loop {
            sleep(LEASE_RENEWAL_INTERVAL).await;
            // If the lease is lost, the next commit fails.
            let _renewed = request
                .call
                .gateway
                .client
                .renew_leases(lease.uid, &holder)
                .await;
        }
    };
    let received = tokio::select! {
        received = Box::pin(receive(&request, &mut writer, body)) => received,
        never = Box::pin(renewing) => never,
    };
    let released = client.release_lease(inode, lease.generation).await;
    received
        .and(released.map_err(Into::into))
        .map_err(|error| error.context(&request.path))?;
    Ok(if is_new { StatusCode::CREATED } else { StatusCode::OK }.into_response())
}

async fn receive(request: &Request, writer: &mut LeasedWriter, body: Body) -> Result<()> {
    let gateway = &request.call.gateway;
    let budget = gateway.datanode.budget.of_user(request.call.caller.uid);
    let idle_timeout = gateway.config.limits.idle_timeout;
    let broken = |cause: String| Class::Io.error(format!("the upload is incomplete: {cause}"));
    let mut body = body
        .into_data_stream()
        .map_err(|error| broken(error.to_string()))
        .fuse();
    let mut previous = None;
    while let Some(first) = timeout(idle_timeout, body.try_next())
        .await
        .map_err(|error| broken(error.to_string()))??
    {
        let memory = budget.for_commit(BATCH_LEN).await;
        // Copied, so that a body in tiny pieces takes no more memory than its bytes.
        let mut batch = first.to_vec();
        let due_at = Instant::now() + BATCH_AGE_MAX;
        while batch.len() < BATCH_LEN
            && let Ok(Some(piece)) = timeout_at(due_at, body.next()).await
        {
            batch.extend_from_slice(&piece?);
        }
        let len = batch.len();
        let permits = (memory, budget.for_upload(len).await);
        writer.write(batch.into()).await?;
        gateway.metrics.written_bytes.add(len as u64);
        let mut commit = writer.commit_step(len >= BATCH_LEN);
        let earlier = previous.replace(commit.clone());
        quarry_common::task::spawn(async move {
            let _permits = permits;
            commit.wait().await
        });
        if let Some(mut earlier) = earlier {
            earlier.wait().await?;
        }
    }
    writer.commit().wait().await?;
    Ok(())
}
