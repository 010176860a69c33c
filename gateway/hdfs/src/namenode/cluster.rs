//! Reports on the cluster as a whole: defaults, capacity, health and the state of this gateway.

use super::policies::HOT_POLICY_ID;
use super::status::millis;
use crate::blocks::{self, DEFAULT_LAYOUT};
use crate::call::Call;
use crate::error::Result;
use crate::proto::*;
use quarry_common::ids::InodeId;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Liveness, Status};

/// The number of replicas of new chunks, which go to the first pool.
pub(super) fn replicas(call: &Call) -> u64 {
    let map = call.gateway.client.map();
    let pool = map.topology.pools.values().next();
    pool.map_or(1, |pool| pool.redundancy.members() as u64)
}

pub(super) async fn get_server_defaults(
    call: &Call,
    _: GetServerDefaultsRequest,
) -> Result<GetServerDefaultsResponse> {
    let config = &call.gateway.config;
    let server_defaults = FsServerDefaults {
        block_size: DEFAULT_LAYOUT.block_size,
        replication: DEFAULT_LAYOUT.replication.into(),
        // These are the defaults of HDFS, so that file checksums agree.
        checksum_type: Some(ChecksumType::ChecksumCrc32c as i32),
        bytes_per_checksum: 512,
        write_packet_size: 64 << 10,
        file_buffer_size: 4 << 10,
        encrypt_data_transfer: Some(config.requires_privacy()),
        // In minutes. With 0, the client's own setting applies.
        trash_interval: Some(
            config
                .trash_interval
                .map_or(0, |interval| interval.as_secs().div_ceil(60)),
        ),
        key_provider_uri: Some(String::new()),
        policy_id: Some(HOT_POLICY_ID),
        snapshot_trash_root_enabled: Some(false),
    };
    Ok(GetServerDefaultsResponse { server_defaults })
}

/// Quarry tracks redundancy by placement group, so groups are counted where HDFS counts blocks.
pub(super) fn redundancy(status: &Status) -> GetFsReplicatedBlockStatsResponse {
    let mut stats = GetFsReplicatedBlockStatsResponse {
        pending_deletion_blocks: status.doomed_chunks,
        ..GetFsReplicatedBlockStatsResponse::default()
    };
    for (_, pool, groups) in &status.pools {
        let incomplete = groups.copies.iter().take(pool.redundancy.copies());
        stats.low_redundancy += incomplete.skip(1).copied().map(u64::from).sum::<u64>();
        stats.missing_blocks += u64::from(groups.copies[0]);
    }
    let disks = status.servers.iter().flat_map(|server| &server.disks);
    stats.corrupt_blocks = disks.map(|disk| disk.report.lost).sum();
    stats
}

/// As in HDFS, the sizes include all replicas.
pub(super) async fn get_fs_stats(call: &Call, _: GetFsStatusRequest) -> Result<GetFsStatsResponse> {
    let client = &call.gateway.client;
    let (space, status) = (client.space().await?, client.status().await?);
    let raw = |bytes: u64| bytes.saturating_mul(replicas(call));
    let redundancy = redundancy(&status);
    Ok(GetFsStatsResponse {
        capacity: raw(space.total),
        used: raw(space.total.saturating_sub(space.free)),
        remaining: raw(space.free),
        under_replicated: redundancy.low_redundancy,
        corrupt_blocks: redundancy.corrupt_blocks,
        missing_blocks: redundancy.missing_blocks,
        pending_deletion_blocks: Some(redundancy.pending_deletion_blocks),
        ..GetFsStatsResponse::default()
    })
}

pub(super) async fn get_fs_replicated_block_stats(
    call: &Call,
    _: GetFsReplicatedBlockStatsRequest,
) -> Result<GetFsReplicatedBlockStatsResponse> {
    Ok(redundancy(&call.gateway.client.status().await?))
}

/// Nothing is erasure-coded.
pub(super) async fn get_fs_ec_block_group_stats(
    _: &Call,
    _: GetFsEcBlockGroupStatsRequest,
) -> Result<GetFsEcBlockGroupStatsResponse> {
    Ok(GetFsEcBlockGroupStatsResponse::default())
}

/// The DataNodes are the live gateways, each with the disks of its host. A dead gateway is forgotten.
pub(super) async fn get_datanode_report(
    call: &Call,
    request: GetDatanodeReportRequest,
) -> Result<GetDatanodeReportResponse> {
    let kind = DatanodeReportType::from_number(request.kind);
    if !matches!(
        kind,
        Some(DatanodeReportType::All | DatanodeReportType::Live)
    ) {
        return Ok(GetDatanodeReportResponse::default());
    }
    let status = call.gateway.client.status().await?;
    let mut di = Vec::new();
    for peer in call.gateway.peers.live().iter() {
        let servers = status
            .servers
            .iter()
            .filter(|server| server.host == peer.host);
        let disks = servers.flat_map(|server| &server.disks);
        let mut total = 0_u64;
        let mut free = 0_u64;
        for disk in disks.filter(|disk| disk.serves != Liveness::Down) {
            total = total.saturating_add(disk.report.total);
            free = free.saturating_add(disk.report.free);
        }
        di.push(DatanodeInfo {
            capacity: Some(total),
            dfs_used: Some(total.saturating_sub(free)),
            block_pool_used: Some(total.saturating_sub(free)),
            non_dfs_used: Some(0),
            remaining: Some(free),
            last_update: Some(millis(Nanos::now())),
            ..blocks::datanode_info(peer)
        });
    }
    Ok(GetDatanodeReportResponse { di })
}

/// `hdfs dfsadmin -report` fails without this call. Gateways do not rate each other, so none is listed.
pub(super) async fn get_slow_datanode_report(
    _: &Call,
    _: GetSlowDatanodeReportRequest,
) -> Result<GetSlowDatanodeReportResponse> {
    Ok(GetSlowDatanodeReportResponse {})
}

/// Every read already sees all acknowledged changes.
pub(super) async fn msync(_: &Call, _: MsyncRequest) -> Result<MsyncResponse> {
    Ok(MsyncResponse {})
}

/// All gateways are active.
pub(super) async fn get_ha_service_state(
    _: &Call,
    _: HaServiceStateRequest,
) -> Result<HaServiceStateResponse> {
    let state = HaState::Active as i32;
    Ok(HaServiceStateResponse { state })
}

pub(super) async fn get_service_status(
    _: &Call,
    _: GetServiceStatusRequest,
) -> Result<GetServiceStatusResponse> {
    Ok(GetServiceStatusResponse {
        state: HaState::Active as i32,
        ready_to_become_active: Some(true),
        not_ready_reason: None,
    })
}

/// A gateway is healthy if it reaches the leader.
pub(super) async fn monitor_health(
    call: &Call,
    _: MonitorHealthRequest,
) -> Result<MonitorHealthResponse> {
    call.gateway.client.stat_inodes(&[InodeId::ROOT]).await?;
    Ok(MonitorHealthResponse {})
}
