//! The replies for the charts, the clients and the schedules.

use super::names::name;
use super::reply::unexpected;
use crate::unix_millis;
use quarry_client::Client;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::dashboard::{
    ConnectedClient, DashboardOp, DashboardReply, Latency, ListedSchedule, Sample,
};
use quarry_common::wire::meta::workers::{REPORT_EVERY, millis};
use quarry_common::wire::meta::{GatewayInfo, When};
use quarry_common::{Code, Result};
use serde_json::{Value, json};
use std::time::Duration;

/// The gateways in one reply.
const GATEWAYS_MAX: usize = 200;

pub fn series(samples: &[Sample]) -> Value {
    let samples: Vec<Value> = samples.iter().map(sample).collect();
    json!({ "interval_ms": millis(REPORT_EVERY), "samples": samples })
}

fn sample(sample: &Sample) -> Value {
    let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    let p50 = |latency: Option<Latency>| latency.map(|latency| micros(latency.p50));
    let p99 = |latency: Option<Latency>| latency.map(|latency| micros(latency.p99));
    let rate = |rate: f64| (rate * 10.0).round() / 10.0;
    json!({
        "at": unix_millis(sample.at),
        "read_bytes": sample.read_bytes.round(),
        "written_bytes": sample.written_bytes.round(),
        "repair_bytes": sample.repair_bytes.round(),
        "meta_reads": rate(sample.meta_reads),
        "meta_writes": rate(sample.meta_writes),
        "data_ops": rate(sample.data_ops),
        "meta_p50_us": p50(sample.meta_latency),
        "meta_p99_us": p99(sample.meta_latency),
        "data_p50_us": p50(sample.data_latency),
        "data_p99_us": p99(sample.data_latency),
    })
}

pub async fn clients(client: &Client) -> Result<Value> {
    let reply = client.dashboard(DashboardOp::Clients).await?;
    let DashboardReply::Clients {
        clients,
        total,
        all_users,
    } = reply
    else {
        return Err(unexpected());
    };
    let gateways = match client.gateways().await {
        // There are none at feature level 1.
        Err(error) if error.code == Code::NotSupported => Vec::new(),
        gateways => gateways?,
    };
    let clients: Vec<Value> = clients.iter().map(connected).collect();
    let gateways: Vec<Value> = gateways.iter().take(GATEWAYS_MAX).map(gateway).collect();
    Ok(json!({ "total": total, "all_users": all_users, "clients": clients, "gateways": gateways }))
}

fn connected(client: &ConnectedClient) -> Value {
    let kind = if client.caches { "mount" } else { "client" };
    json!({
        "id": client.id,
        "user": client.user,
        "address": client.address,
        "version": client.version,
        "kind": kind,
        "connected_ms": millis(client.connected_for),
        "requests": client.requests,
    })
}

fn gateway(gateway: &GatewayInfo) -> Value {
    json!({ "protocol": gateway.protocol, "address": gateway.address, "host": gateway.host })
}

pub async fn schedules(client: &Client) -> Result<Value> {
    let reply = client.dashboard(DashboardOp::Schedules).await?;
    let DashboardReply::Schedules {
        mut schedules,
        more,
    } = reply
    else {
        return Err(unexpected());
    };
    // The leader leaves out the paths that cross shards, unless the user is an admin.
    for listed in schedules.iter_mut().filter(|listed| listed.path.is_empty()) {
        let found = client.paths(InodeId::ROOT, &[listed.schedule.dir]).await?;
        if let Some(Ok(path)) = found.first() {
            listed.path = [b"/", &path[..]].concat();
        }
    }
    schedules.retain(|listed| !listed.path.is_empty());
    let schedules: Vec<Value> = schedules.iter().map(schedule).collect();
    Ok(json!({ "schedules": schedules, "more": more }))
}

fn schedule(listed: &ListedSchedule) -> Value {
    let schedule = &listed.schedule;
    let plan = &listed.schedule.plan;
    let (every, cron) = match &plan.when {
        When::Every(seconds) => (Some(*seconds), None),
        When::Cron(text) => (None, Some(text)),
    };
    // Before the first run, this is the time at which the schedule was added.
    let ran_at = (schedule.ran_for != schedule.number.time()).then_some(schedule.ran_for);
    json!({
        "path": name(&listed.path),
        "every_seconds": every,
        "cron": cron,
        "timezone": plan.timezone(),
        "keep": plan.keep,
        "paused": schedule.paused,
        "ran_at": ran_at.map(unix_millis),
        "backup": plan.backup_target(),
        "keep_backups": plan.keep_backups,
        "backed_up_at": listed.backed_up.map(unix_millis),
        "failed": schedule.failed,
    })
}
