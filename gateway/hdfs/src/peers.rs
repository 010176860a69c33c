//! The live HDFS gateways of the cluster, which clients see as its DataNodes.

use quarry_client::Client;
use quarry_common::map::ClusterMap;
use quarry_common::sync::{lock, read_lock, write_lock};
use quarry_common::wire::meta::GatewayInfo;
use quarry_common::wire::meta::GatewayOp;
use quarry_common::wire::meta::gateway::ClientSettings;
use quarry_common::{Code, Result};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, RwLock};
use std::time::{Duration, Instant};

/// The [`GatewayInfo::protocol`] of HDFS gateways.
pub const PROTOCOL: &str = "hdfs";

/// How long a new leader's list may lack gateways that run.
const REBUILD_TIME: Duration = Duration::from_secs(10);

/// How long a gateway that has stopped is expected to return. This covers a reboot.
const RESTART_TIME: Duration = Duration::from_secs(1_800);

/// A live gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Peer {
    /// The advertised IP address or name.
    pub ip: String,
    pub port: u16,
    /// The name of its machine in the cluster map.
    pub host: String,
    /// Empty if no dataserver runs on that machine.
    pub rack: String,
}

impl Peer {
    fn of(info: &GatewayInfo, map: &ClusterMap) -> Option<Peer> {
        let (ip, port) = info.address.rsplit_once(':')?;
        let mut servers = map.topology.servers.values();
        let server = servers.find(|server| server.host == info.host);
        Some(Peer {
            ip: ip.to_owned(),
            port: port.parse().ok()?,
            host: info.host.clone(),
            rack: server.map(|server| server.rack.clone()).unwrap_or_default(),
        })
    }
}

/// Merges the leader's lists over time.
#[derive(Debug, Default)]
struct Roster {
    known: BTreeSet<GatewayInfo>,
    incomplete_until: Option<Instant>,
    /// The last gateway that left the list, and when.
    departed: Option<(GatewayInfo, Instant)>,
}

impl Roster {
    /// Takes a list that was read before this gateway announced itself again. A leader that does not know this gateway
    /// is new, and does not know all the others either.
    fn update(&mut self, own: &GatewayInfo, listed: Vec<GatewayInfo>, now: Instant) {
        if !listed.contains(own) {
            self.incomplete_until = Some(now + REBUILD_TIME);
        }
        if self.incomplete_until.is_none_or(|until| now >= until) {
            let mut gone = std::mem::take(&mut self.known);
            for info in &listed {
                gone.remove(info);
            }
            if let Some(info) = gone.pop_first() {
                self.departed = Some((info, now));
            }
        }
        self.departed
            .take_if(|(_, left)| now >= *left + RESTART_TIME);
        let listed = listed.into_iter().chain([own.clone()]);
        self.known
            .extend(listed.filter(|info| info.protocol == PROTOCOL));
    }
}

/// Announces this gateway, and tracks the others.
pub(crate) struct Peers {
    client: Client,
    own: GatewayInfo,
    roster: Mutex<Roster>,
    live: RwLock<Arc<[Peer]>>,
}

impl Peers {
    /// Announces the gateway at `address`, a valid `HOST:PORT`.
    pub async fn join(client: Client, address: String) -> Result<Peers> {
        let own = GatewayInfo {
            protocol: PROTOCOL.to_owned(),
            address,
            host: client.host().to_owned(),
        };
        let listed = client.announce_gateway(own.clone()).await?;
        let peers = Peers {
            client,
            own,
            roster: Mutex::default(),
            live: RwLock::default(),
        };
        peers.update(listed);
        Ok(peers)
    }

    /// Returns the live gateways in a stable order, this one among them.
    pub fn live(&self) -> Arc<[Peer]> {
        Arc::clone(&read_lock(&self.live))
    }

    /// Returns the gateway that stopped last, unless that was long ago.
    pub fn departed(&self) -> Option<Peer> {
        let (info, _) = lock(&self.roster).departed.clone()?;
        Peer::of(&info, &self.client.map())
    }

    pub fn own(&self) -> Peer {
        Peer::of(&self.own, &self.client.map()).expect("the advertised address has a port")
    }

    pub fn own_address(&self) -> &str {
        &self.own.address
    }

    pub async fn reload(&self) -> Result<()> {
        self.update(self.client.gateways().await?);
        Ok(())
    }

    pub async fn announce(&self, settings: &ClientSettings) -> Result<()> {
        self.reload().await?;
        self.client.announce_gateway(self.own.clone()).await?;
        match self
            .client
            .gateway_request(GatewayOp::Publish(self.own.clone(), settings.clone()))
            .await
        {
            Err(error) if error.code == Code::NotSupported => Ok(()),
            published => published.map(drop),
        }
    }

    pub async fn withdraw(&self) -> Result<()> {
        self.client.withdraw_gateway(self.own.clone()).await
    }

    fn update(&self, listed: Vec<GatewayInfo>) {
        let mut roster = lock(&self.roster);
        roster.update(&self.own, listed, Instant::now());
        let map = self.client.map();
        let live = roster.known.iter().filter_map(|info| Peer::of(info, &map));
        *write_lock(&self.live) = live.collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gateway(protocol: &str, port: u16) -> GatewayInfo {
        GatewayInfo {
            protocol: protocol.to_owned(),
            address: format!("127.0.0.1:{port}"),
            host: "host".to_owned(),
        }
    }

    #[test]
    fn a_withdrawn_gateway_leaves_at_once() {
        let (own, other) = (gateway(PROTOCOL, 1), gateway(PROTOCOL, 2));
        let (mut roster, now) = (Roster::default(), Instant::now());
        roster.update(&own, vec![own.clone(), other, gateway("s3", 3)], now);
        assert_eq!(roster.known.len(), 2);
        roster.update(&own, vec![own.clone()], now);
        assert_eq!(roster.known, [own].into());
    }

    #[test]
    fn a_withdrawn_gateway_is_expected_back_for_a_while() {
        let (own, other) = (gateway(PROTOCOL, 1), gateway(PROTOCOL, 2));
        let (mut roster, now) = (Roster::default(), Instant::now());
        roster.update(&own, vec![own.clone(), other.clone()], now);
        roster.update(&own, vec![own.clone()], now);
        roster.update(&own, vec![own.clone()], now + RESTART_TIME / 2);
        assert_eq!(roster.departed, Some((other, now)));
        roster.update(&own, vec![own.clone()], now + RESTART_TIME);
        assert_eq!(roster.departed, None);
    }

    #[test]
    fn the_list_survives_a_leader_change_and_then_loses_the_dead() {
        let (own, other) = (gateway(PROTOCOL, 1), gateway(PROTOCOL, 2));
        let (mut roster, now) = (Roster::default(), Instant::now());
        roster.update(&own, vec![own.clone(), other], now);
        roster.update(&own, Vec::new(), now);
        roster.update(&own, vec![own.clone()], now + REBUILD_TIME / 2);
        assert_eq!(roster.known.len(), 2);
        roster.update(&own, vec![own.clone()], now + REBUILD_TIME);
        assert_eq!(roster.known, [own].into());
    }
}
