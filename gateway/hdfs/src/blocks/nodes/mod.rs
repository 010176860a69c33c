//! Chooses the gateways that are named as the DataNodes of a block.

#[cfg(test)]
mod streamer_tests;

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
        let local = if client.is_loopback() || is_local(&own) {
            Some(own.clone())
        } else {
            live.iter().find(|peer| is_local(peer)).cloned()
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
        nodes.resize_with(count, || alias(datanode_info(&self.own)));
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

    /// Returns the live gateways for a writer, the best first. `favored` has names of the form `HOST:PORT`.
    ///
    /// Excluded gateways come last but are not left out, because a writer excludes one for good after a restart.
    fn candidates(&self, excluded: &[DatanodeInfo], favored: &[String]) -> Vec<&Peer> {
        let mut peers = self.ranked();
        peers.sort_by_cached_key(|peer| {
            let last_failure = excluded.iter().rposition(|node| is_at(node, peer));
            (
                last_failure.map(|at| (**peer != self.own, at)),
                !favored.iter().any(|name| is_named(name, peer)),
            )
        });
        peers
    }

    /// Whether a writer has excluded a gateway twice more than the one that answers.
    ///
    /// Hadoop's writer uses only the first node, so it excludes the gateways in turn. HBase's log connects to all nodes,
    /// and cannot write at all while one of them is down.
    fn keeps_failing(&self, peer: &Peer, excluded: &[DatanodeInfo]) -> bool {
        let failures = |peer| excluded.iter().filter(|node| is_at(node, peer)).count();
        failures(peer) >= failures(&self.own) + 2
    }

    /// Returns a pipeline of `len` nodes with as many different gateways as `candidates` has.
    ///
    /// A writer fails if it gets too few nodes, so gateways then repeat in turn. Any two neighbours still differ.
    fn fill(
        candidates: impl Iterator<Item = DatanodeInfo>,
        departed: Option<&Peer>,
        len: usize,
        excluded: &[DatanodeInfo],
    ) -> Vec<DatanodeInfo> {
        let mut distinct: Vec<DatanodeInfo> = Vec::new();
        for node in candidates {
            if distinct.len() == len {
                break;
            }
            if !distinct
                .iter()
                .any(|other| address(other) == address(&node))
            {
                distinct.push(node);
            }
        }
        if distinct.len() == 1 {
            // It gets no data until this gateway stops, and is probably back by then.
            distinct.extend(departed.map(datanode_info));
        }
        let mut nodes: Vec<DatanodeInfo> = Vec::with_capacity(len);
        for node in distinct.into_iter().cycle().take(len) {
            let mut taken = nodes.iter().chain(excluded);
            let is_taken = taken.any(|other| other.id.datanode_uuid == node.id.datanode_uuid);
            nodes.push(if is_taken { alias(node) } else { node });
        }
        nodes
    }

    /// Returns the pipeline for a new block.
    pub fn pipeline(&self, excluded: &[DatanodeInfo], favored: &[String]) -> Vec<DatanodeInfo> {
        let live = self.candidates(excluded, favored).into_iter();
        let is_offered = |peer: &&Peer| !self.keeps_failing(peer, excluded);
        let offered = live.filter(is_offered).map(datanode_info);
        let departed = self.departed.as_ref().filter(is_offered);
        Nodes::fill(offered, departed, PIPELINE_LEN, excluded)
    }

    /// Returns a pipeline that is `count` nodes longer than `existing`. The writer adopts the whole list, so stopped
    /// and repeated gateways give way to live ones.
    pub fn repaired(
        &self,
        existing: &[DatanodeInfo],
        count: usize,
        failed: &[DatanodeInfo],
    ) -> Vec<DatanodeInfo> {
        let is_live = |node: &&DatanodeInfo| self.live.iter().any(|peer| is_at(node, peer));
        let kept = existing.iter().filter(is_live).cloned();
        let live = self.candidates(failed, &[]).into_iter().map(datanode_info);
        let restarting = existing.iter().chain(failed.last()).cloned();
        Nodes::fill(
            kept.chain(live).chain(restarting),
            self.departed.as_ref(),
            existing.len() + count,
            failed,
        )
    }

    /// Returns the nodes for a reader, of which at least one is a gateway under its own name.
    ///
    /// Schedulers look at a node's host name, and readers at its address. A holder without a gateway is therefore named
    /// with the address of another gateway, after the holders that have one.
    pub(super) fn for_reading(&self, mut holders: Vec<Holder<'_>>) -> Vec<DatanodeInfo> {
        if holders.is_empty() {
            let peers = self.ranked().into_iter().take(HOSTS_MAX);
            return peers.map(datanode_info).collect();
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
        let mut nodes = Vec::new();
        let mut without_gateway = Vec::new();
        for holder in &holders {
            match unused.iter().position(|peer| peer.host == holder.host) {
                Some(at) => nodes.push(datanode_info(unused.remove(at))),
                None => without_gateway.push(holder),
            }
        }
        let needs_gateway = nodes.is_empty();
        // Different addresses let the reader survive the death of one gateway.
        let spare = |at: usize| unused.get(at).copied().unwrap_or(&self.own);
        for (at, holder) in without_gateway.into_iter().enumerate() {
            nodes.push(node(spare(at), holder.host, holder.rack));
        }
        if needs_gateway {
            // For clients that connect by host name.
            nodes.push(datanode_info(spare(0)));
        }
        // A killed gateway can stay listed for longer than a reader retries, so it must not be the only choice.
        if let [only] = holders.as_slice()
            && !is_at(&nodes[0], &self.own)
        {
            nodes.push(node(&self.own, only.host, only.rack));
        }
        nodes
    }
}

/// Returns the replication factor that makes Java's writer replace every failed node at once.
///
/// Unless it has flushed or continues a block, it waits until no more than half of the factor is left. A writer that
/// continues a block would start by extending its pipeline to a higher factor.
pub(crate) fn replication_for_writer(continues_block: bool) -> u16 {
    if continues_block {
        PIPELINE_LEN as u16
    } else {
        2 * (PIPELINE_LEN as u16 - 1)
    }
}

/// Whether none of the `standbys` of a pipeline could take over from `own`, although another gateway could.
pub(crate) fn needs_standby(standbys: &[DatanodeInfo], own: &Peer, live: &[Peer]) -> bool {
    let mut others = live.iter().filter(|peer| *peer != own).peekable();
    others.peek().is_some() && !others.any(|peer| standbys.iter().any(|node| is_at(node, peer)))
}

fn address(node: &DatanodeInfo) -> (&str, u32) {
    (&node.id.ip_addr, node.id.xfer_port)
}

fn is_at(node: &DatanodeInfo, peer: &Peer) -> bool {
    address(node) == (peer.ip.as_str(), peer.port.into())
}

fn is_named(name: &str, peer: &Peer) -> bool {
    let host = name.rsplit_once(':').map_or(name, |(host, _port)| host);
    host == peer.host || host == peer.ip
}

/// A gateway under a new id, which clients take for a further node.
fn alias(mut node: DatanodeInfo) -> DatanodeInfo {
    node.id.datanode_uuid = format!("{}#{:x}", node.id.host_name, rand::random::<u64>());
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
        assert_eq!(hosts(&read("10.0.0.3", &[("x", 9)])), ["x", "h3", "x"]);
    }

    #[test]
    fn a_writer_that_connects_to_all_nodes_soon_gets_only_living_ones() {
        let all = nodes("10.0.0.9").live;
        for count in 2..=all.len() {
            for (living, listed) in (1..count).flat_map(|n| [(n, n), (n, count)]) {
                let nodes = Nodes {
                    live: all[..listed].into(),
                    departed: (listed < count).then(|| all[living].clone()),
                    ..nodes("10.0.0.9")
                };
                let is_dead = |node: &DatanodeInfo| all[living..].iter().any(|it| is_at(node, it));
                let mut excluded = Vec::new();
                while let Some(dead) = nodes.pipeline(&excluded, &[]).into_iter().find(is_dead) {
                    excluded.push(dead);
                    assert!(
                        excluded.len() <= 2 * (count - living),
                        "{living} of {count}"
                    );
                }
                assert_eq!(nodes.pipeline(&excluded, &[]).len(), PIPELINE_LEN);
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
