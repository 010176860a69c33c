//! Chooses the gateways that are named as the DataNodes of a block.

use crate::call::Call;
use crate::peers::Peer;
use crate::proto::{DatanodeId, DatanodeInfo};
use rand::seq::SliceRandom;
use std::net::IpAddr;
use std::sync::Arc;

/// Gateways in a pipeline. Only the first one works, and the others are there to take over.
pub(crate) const PIPELINE_LEN: usize = 3;

/// Hosts that are named for a block. Schedulers expect about as many as there are replicas.
const HOSTS_MAX: usize = 3;

/// The highest replication factor for which a block lists as many nodes. It bounds the length of an answer.
const LISTED_MAX: usize = 32;

/// A host that holds bytes of a block.
pub(super) struct Holder<'a> {
    pub host: &'a str,
    pub rack: &'a str,
    pub bytes: u64,
}

/// The live gateways as one client sees them.
pub(crate) struct Nodes {
    live: Arc<[Peer]>,
    /// The gateway that answers the call, and is therefore known to be alive.
    own: Peer,
    /// A gateway that has stopped recently, and is probably restarting.
    departed: Option<Peer>,
    /// A gateway on the client's machine.
    local: Option<Peer>,
    /// The number of nodes that each block must list, if that is fixed.
    count: Option<usize>,
}

impl Nodes {
    /// Returns the gateways for the client of a call.
    pub fn of(call: &Call) -> Nodes {
        let peers = &call.gateway.peers;
        Nodes {
            departed: peers.departed(),
            ..Nodes::new(peers.live(), peers.own(), call.peer.ip())
        }
    }

    fn new(live: Arc<[Peer]>, own: Peer, client: IpAddr) -> Nodes {
        let client = client.to_canonical();
        let is_local = |peer: &Peer| peer.ip.parse::<IpAddr>().is_ok_and(|ip| ip == client);
        let local = match client.is_loopback() || is_local(&own) {
            true => Some(own.clone()),
            false => live.iter().find(|peer| is_local(peer)).cloned(),
        };
        Nodes {
            live,
            own,
            departed: None,
            local,
            count: None,
        }
    }

    /// Ignores where the client runs.
    pub fn without_locality(self) -> Nodes {
        Nodes {
            local: None,
            ..self
        }
    }

    /// Makes [`Nodes::fit`] return this many nodes.
    pub(super) fn exactly(self, count: usize) -> Nodes {
        Nodes {
            count: Some(count.clamp(1, LISTED_MAX)),
            ..self
        }
    }

    /// Shortens or extends the nodes of a block to the fixed number.
    pub(super) fn fit(&self, mut nodes: Vec<DatanodeInfo>) -> Vec<DatanodeInfo> {
        let count = self.count.unwrap_or(nodes.len());
        nodes.resize_with(count, || alias(&self.own));
        // With few nodes, a reader needs one that is certain to be alive.
        if self.count.is_some_and(|count| count < HOSTS_MAX)
            && !nodes.iter().any(|node| is_at(node, &self.own))
            && let Some(last) = nodes.last_mut()
        {
            *last = node(
                &self.own,
                &last.id.host_name,
                last.location.as_deref().unwrap_or(""),
            );
        }
        nodes
    }

    /// Returns all gateways: the client's own, and then the others in random order, which spreads the load.
    fn ranked(&self) -> Vec<&Peer> {
        let mut peers: Vec<&Peer> = self.live.iter().collect();
        peers.shuffle(&mut rand::rng());
        peers.sort_by_key(|peer| self.local.as_ref() != Some(*peer));
        peers
    }

    /// Returns the `existing` nodes and `count` more: gateways that are not excluded, those in `favored` (`HOST:PORT`)
    /// first, and then aliases. A writer fails if it gets too few, and it excludes a gateway for good after one restart.
    pub fn extended(
        &self,
        existing: &[DatanodeInfo],
        count: usize,
        excluded: &[DatanodeInfo],
        favored: &[String],
    ) -> Vec<DatanodeInfo> {
        let mut peers = self.ranked();
        peers.retain(|peer| {
            !existing
                .iter()
                .chain(excluded)
                .any(|node| is_at(node, peer))
        });
        peers.sort_by_key(|peer| !favored.iter().any(|name| is_named(name, peer)));
        let mut nodes = existing.to_vec();
        nodes.extend(peers.into_iter().take(count).map(datanode_info));
        while nodes.len() < existing.len() + count {
            nodes.push(alias(self.successor(nodes.last())));
        }
        nodes
    }

    /// Returns the gateway for an alias that follows `previous` in a pipeline.
    ///
    /// When Java's writer has lost its first node, it fails unless one of the other two answers. Neighbours are therefore
    /// different gateways, even if one is excluded or down: it gets no data until the one before it stops.
    fn successor(&self, previous: Option<&DatanodeInfo>) -> &Peer {
        if !previous.is_some_and(|node| is_at(node, &self.own)) {
            return &self.own;
        }
        let mut peers = self.ranked().into_iter().chain(&self.departed);
        peers.find(|peer| **peer != self.own).unwrap_or(&self.own)
    }

    /// Returns the pipeline for a writer.
    pub fn pipeline(&self, excluded: &[DatanodeInfo], favored: &[String]) -> Vec<DatanodeInfo> {
        self.extended(&[], PIPELINE_LEN, excluded, favored)
    }

    /// Returns the nodes for a reader, of which at least one is a gateway under its own name.
    ///
    /// Schedulers look at a node's host name, and readers at its address. A holder without a gateway is therefore named
    /// with the address of another gateway, after the holders that have one.
    pub(super) fn for_reading(&self, mut holders: Vec<Holder<'_>>) -> Vec<DatanodeInfo> {
        if holders.is_empty() {
            return self.extended(&[], self.live.len().clamp(1, HOSTS_MAX), &[], &[]);
        }
        let is_remote = |holder: &Holder<'_>| {
            let local = self.local.as_ref();
            local.is_none_or(|peer| peer.host != holder.host)
        };
        holders.shuffle(&mut rand::rng());
        holders.sort_by_key(|holder| (std::cmp::Reverse(holder.bytes), is_remote(holder)));
        holders.truncate(HOSTS_MAX);
        holders.sort_by_key(is_remote);

        let mut unused = self.ranked();
        let (mut nodes, mut without_gateway) = (Vec::new(), Vec::new());
        for holder in &holders {
            match unused.iter().position(|peer| peer.host == holder.host) {
                Some(at) => nodes.push(datanode_info(unused.remove(at))),
                None => without_gateway.push(holder),
            }
        }
        let needs_gateway = nodes.is_empty();
        // Different addresses let the reader survive the death of one gateway.
        let address = |at: usize| unused.get(at).copied().unwrap_or(&self.own);
        for (at, holder) in without_gateway.into_iter().enumerate() {
            nodes.push(node(address(at), holder.host, holder.rack));
        }
        if needs_gateway {
            // For clients that connect by host name.
            nodes.push(datanode_info(address(0)));
        }
        nodes
    }
}

fn is_at(node: &DatanodeInfo, peer: &Peer) -> bool {
    node.id.ip_addr == peer.ip && node.id.xfer_port == u32::from(peer.port)
}

fn is_named(name: &str, peer: &Peer) -> bool {
    let host = name.rsplit_once(':').map_or(name, |(host, _port)| host);
    host == peer.host || host == peer.ip
}

/// A gateway under a new id, which clients take for a further node.
fn alias(peer: &Peer) -> DatanodeInfo {
    let mut node = datanode_info(peer);
    node.id.datanode_uuid += &format!("#{:x}", rand::random::<u64>());
    node
}

/// Describes a gateway as a DataNode.
pub(crate) fn datanode_info(peer: &Peer) -> DatanodeInfo {
    node(peer, &peer.host, &peer.rack)
}

fn node(address: &Peer, host: &str, rack: &str) -> DatanodeInfo {
    let port = u32::from(address.port);
    let rack = match rack.trim_start_matches('/') {
        "" => "default-rack",
        rack => rack,
    };
    DatanodeInfo {
        id: DatanodeId {
            ip_addr: address.ip.clone(),
            host_name: host.to_owned(),
            datanode_uuid: format!("{host}@{}:{port}", address.ip),
            xfer_port: port,
            ipc_port: port,
            ..DatanodeId::default()
        },
        location: Some(format!("/{rack}")),
        ..DatanodeInfo::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Gateways on the hosts h1 to h4, at 10.0.0.1 to 10.0.0.4. The first one answers.
    fn nodes(client: &str) -> Nodes {
        let peer = |number: u8| Peer {
            ip: format!("10.0.0.{number}"),
            port: 8020,
            host: format!("h{number}"),
            rack: "r".to_owned(),
        };
        Nodes::new(
            (1..=4).map(peer).collect(),
            peer(1),
            client.parse().unwrap(),
        )
    }

    fn read(client: &str, holders: &[(&'static str, u64)]) -> Vec<DatanodeInfo> {
        let rack = "r";
        let holders = holders
            .iter()
            .map(|&(host, bytes)| Holder { host, rack, bytes });
        nodes(client).for_reading(holders.collect())
    }

    fn hosts(nodes: &[DatanodeInfo]) -> Vec<&str> {
        nodes.iter().map(|node| &*node.id.host_name).collect()
    }

    #[test]
    fn the_largest_holders_are_named_and_the_readers_host_comes_first() {
        let holders = [("h1", 1), ("h2", 9), ("h3", 8), ("h4", 7)];
        assert_eq!(hosts(&read("10.0.0.4", &holders)), ["h4", "h2", "h3"]);
        assert_eq!(hosts(&read("10.0.0.1", &holders)), ["h2", "h3", "h4"]);
        assert_eq!(hosts(&read("::ffff:10.0.0.3", &[]))[0], "h3");
    }

    #[test]
    fn a_holder_without_a_gateway_is_named_with_another_address() {
        let named = read("10.0.0.3", &[("x", 9), ("h2", 8)]);
        assert_eq!(hosts(&named), ["h2", "x"]);
        assert_eq!(named[1].id.ip_addr, "10.0.0.3");
        assert_eq!(named[1].location.as_deref(), Some("/r"));
        assert_eq!(hosts(&read("10.0.0.3", &[("x", 9)])), ["x", "h3"]);
    }

    #[test]
    fn neighbours_in_a_pipeline_differ_whichever_gateway_answers() {
        let all = nodes("10.0.0.9").live;
        // Each step takes two bits: which gateway answers, and whether the other one has withdrawn.
        for (count, steps) in
            (2..=4).flat_map(|count| (0..1 << 12).map(move |steps| (count, steps)))
        {
            let (mut pipeline, mut failed) = (Vec::new(), Vec::new());
            for step in 0..6 {
                let bits: usize = steps >> (2 * step);
                let mut live = all[..count].to_vec();
                let own = live[bits & 1].clone();
                let nodes = Nodes {
                    departed: (bits & 2 != 0).then(|| live.remove(1 - (bits & 1))),
                    ..Nodes::new(live.into(), own, [10, 0, 0, 9].into())
                };
                pipeline = nodes.extended(&pipeline, PIPELINE_LEN - pipeline.len(), &failed, &[]);
                let hosts = hosts(&pipeline);
                assert!(hosts[0] != hosts[1] && hosts[1] != hosts[2], "{hosts:?}");
                assert!(!failed.contains(&pipeline[2]));
                failed.push(pipeline.remove(0));
            }
        }
    }

    #[test]
    fn a_pipeline_avoids_excluded_gateways_but_is_always_full() {
        let nodes = nodes("10.0.0.2");
        let first = nodes.pipeline(&[], &[]);
        assert_eq!((first.len(), hosts(&first)[0]), (3, "h2"));
        let rest = nodes.pipeline(&first, &[]);
        assert!(rest.len() == 3 && rest[1] != rest[2] && !first.contains(&rest[0]));
        let aliases = nodes.pipeline(&[first, rest].concat(), &[]);
        assert_eq!((aliases.len(), hosts(&aliases)[0]), (3, "h1"));
        let favored = nodes.pipeline(&[], &["h4:9866".to_owned()]);
        assert_eq!(hosts(&favored)[..2], ["h4", "h2"]);
    }
}
