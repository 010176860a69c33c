//! The calls by which Kubernetes discovers the driver and its capabilities.

use crate::error::Result;
use crate::proto::{Capabilities, Capability, CapabilityType, Empty, Flag, PluginInfo, ProbeReply};
use crate::service::Service;

fn capabilities(numbers: &[i32]) -> Capabilities {
    let one = |&number| Capability {
        service: Some(CapabilityType { number }),
        expansion: None,
    };
    Capabilities {
        all: numbers.iter().map(one).collect(),
    }
}

pub async fn info(service: &Service, _: Empty) -> Result<PluginInfo> {
    Ok(PluginInfo {
        name: service.name.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
    })
}

/// Stays ready once the cluster has been reached, because restarting the driver would not end an outage.
pub async fn probe(service: &Service, _: Empty) -> Result<ProbeReply> {
    Ok(ProbeReply {
        ready: Some(Flag {
            value: service.store().is_ok(),
        }),
    })
}

pub async fn plugin_capabilities(_: &Service, _: Empty) -> Result<Capabilities> {
    const CONTROLLER: i32 = 1;
    const ONLINE: i32 = 1;
    let mut reply = capabilities(&[CONTROLLER]);
    reply.all.push(Capability {
        service: None,
        expansion: Some(CapabilityType { number: ONLINE }),
    });
    Ok(reply)
}

pub async fn controller_capabilities(_: &Service, _: Empty) -> Result<Capabilities> {
    Ok(capabilities(&[
        1, // CREATE_DELETE_VOLUME
        3, // LIST_VOLUMES
        4, // GET_CAPACITY
        5, // CREATE_DELETE_SNAPSHOT
        6, // LIST_SNAPSHOTS
        7, // CLONE_VOLUME
        9, // EXPAND_VOLUME
    ]))
}

pub async fn node_capabilities(_: &Service, _: Empty) -> Result<Capabilities> {
    Ok(capabilities(&[
        1, // STAGE_UNSTAGE_VOLUME
        2, // GET_VOLUME_STATS
        6, // VOLUME_MOUNT_GROUP
    ]))
}
