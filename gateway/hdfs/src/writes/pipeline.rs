//! Names the blocks of a file that is being written, and the gateways of their pipelines.

use super::leases::{check_length, own_lease, own_lease_for_block, written_file};
use crate::blocks::{self, Access, BlockId, Nodes, PIPELINE_LEN, located_block};
use crate::call::Call;
use crate::error::{Class, Result};
use crate::proto::{
    AbandonBlockRequest, AbandonBlockResponse, AddBlockFlag, AddBlockRequest, AddBlockResponse,
    DatanodeInfo, ExtendedBlock, GetAdditionalDatanodeRequest, GetAdditionalDatanodeResponse,
    GetReplicaVisibleLengthRequest, GetReplicaVisibleLengthResponse, LocatedBlock,
    ReportBadBlocksRequest, ReportBadBlocksResponse, UpdateBlockForPipelineRequest,
    UpdateBlockForPipelineResponse, UpdatePipelineRequest, UpdatePipelineResponse,
};
use quarry_common::wire::meta::WriteLease;

/// Nodes in a list of a request. Each is compared with every live gateway.
const LISTED_NODES_MAX: usize = 1_024;

fn bounded<T>(list: &[T]) -> &[T] {
    &list[..list.len().min(LISTED_NODES_MAX)]
}

/// Names the block that starts at the end of the file. A writer asks only after all its data was acknowledged.
pub(crate) async fn add_block(call: &Call, request: AddBlockRequest) -> Result<AddBlockResponse> {
    let src = &request.src;
    let inode = written_file(call, src, request.file_id).await?;
    let lease = own_lease_for_block(call, src, inode, &request.client_name).await?;
    if let Some(previous) = &request.previous {
        check_length(src, lease.length, BlockId::end_of(previous)?)?;
    }
    let mut nodes = Nodes::of(call);
    let anywhere = [
        AddBlockFlag::NoLocalWrite,
        AddBlockFlag::IgnoreClientLocality,
    ];
    if anywhere
        .iter()
        .any(|flag| request.flags.contains(&(*flag as i32)))
    {
        nodes = nodes.without_locality();
    }
    let pipeline = nodes.pipeline(
        bounded(&request.exclude_nodes),
        bounded(&request.favored_nodes),
    );
    let (start, generation) = (lease.length, lease.generation);
    let block = (BlockId { inode, start }, 0);
    Ok(AddBlockResponse {
        block: located_block(call, block, Access::Write { generation }, pipeline),
    })
}

/// Returns a block, and its file's lease if the caller holds that.
async fn leased_block(
    call: &Call,
    block: &ExtendedBlock,
    holder: &str,
) -> Result<(BlockId, WriteLease)> {
    let id = BlockId::of(block)?;
    let name = format!("inode {}", id.inode);
    Ok((id, own_lease(call, &name, id.inode, holder).await?))
}

/// Returns a block of the caller's with a new token.
async fn renewed(
    call: &Call,
    block: &ExtendedBlock,
    holder: &str,
    pipeline: Vec<DatanodeInfo>,
) -> Result<LocatedBlock> {
    let (id, lease) = leased_block(call, block, holder).await?;
    let len = block.num_bytes.unwrap_or(0);
    let generation = lease.generation;
    Ok(located_block(
        call,
        (id, len),
        Access::Write { generation },
        pipeline,
    ))
}

/// Gives up a block whose pipeline could not be set up. Nothing was recorded for it.
pub(crate) async fn abandon_block(
    call: &Call,
    request: AbandonBlockRequest,
) -> Result<AbandonBlockResponse> {
    let (block, lease) = leased_block(call, &request.b, &request.holder).await?;
    if lease.length > block.start {
        let src = &request.src;
        let text = format!("{src}: a block with acknowledged data cannot be abandoned");
        return Err(Class::Io.error(text));
    }
    Ok(AbandonBlockResponse {})
}

/// Replaces the nodes that a pipeline has lost.
pub(crate) async fn get_additional_datanode(
    call: &Call,
    request: GetAdditionalDatanodeRequest,
) -> Result<GetAdditionalDatanodeResponse> {
    // A writer also comes here when its commits fail because the file is gone.
    if call
        .client
        .stat_inode(BlockId::of(&request.blk)?.inode)
        .await?
        .links
        == 0
    {
        return Err(Class::FileNotFound.error(format!("File does not exist: {}", request.src)));
    }
    let count = PIPELINE_LEN.min(request.num_additional_nodes as usize);
    // Gateways are stopping and starting, so the cached list is probably out of date.
    call.gateway.peers.reload().await?;
    let (existing, failed) = (bounded(&request.existings), bounded(&request.excludes));
    let pipeline = Nodes::of(call).repaired(existing, count, failed);
    let block = renewed(call, &request.blk, &request.client_name, pipeline).await?;
    Ok(GetAdditionalDatanodeResponse { block })
}

/// Issues the token with which a writer continues a block at another gateway.
///
/// The generation stamp stays the same. The previous gateway needs no fencing, since it can only commit the same bytes
/// at the same offsets.
pub(crate) async fn update_block_for_pipeline(
    call: &Call,
    request: UpdateBlockForPipelineRequest,
) -> Result<UpdateBlockForPipelineResponse> {
    let pipeline = Nodes::of(call).pipeline(&[], &[]);
    let block = renewed(call, &request.block, &request.client_name, pipeline).await?;
    Ok(UpdateBlockForPipelineResponse { block })
}

/// Confirms the lease. Pipelines are not recorded.
pub(crate) async fn update_pipeline(
    call: &Call,
    request: UpdatePipelineRequest,
) -> Result<UpdatePipelineResponse> {
    leased_block(call, &request.old_block, &request.client_name).await?;
    Ok(UpdatePipelineResponse {})
}

/// Logs the report. A gateway verifies what it reads and has bad replicas repaired, so the damage happened later.
pub(crate) async fn report_bad_blocks(
    call: &Call,
    _request: ReportBadBlocksRequest,
) -> Result<ReportBadBlocksResponse> {
    tracing::warn!(
        client = %call.peer,
        "a client received data with wrong checksums: check its memory and its network path"
    );
    Ok(ReportBadBlocksResponse {})
}

/// Returns the committed length of a block.
pub(crate) async fn get_replica_visible_length(
    call: &Call,
    request: GetReplicaVisibleLengthRequest,
) -> Result<GetReplicaVisibleLengthResponse> {
    let block = BlockId::of(&request.block)?;
    let attr = call.client.stat_inode(block.inode).await?;
    let layout = blocks::layout(&call.client, &attr).await?;
    Ok(GetReplicaVisibleLengthResponse {
        length: attr.size.saturating_sub(block.start).min(layout.block_size),
    })
}
