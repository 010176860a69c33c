//! Tests the choice of pipelines against a model of the error recovery in Hadoop's `DataStreamer`.

use super::*;
use rand::prelude::*;

/// Gateways, of which at most one is stopped.
struct Cluster {
    gateways: Vec<Peer>,
    stopped: Option<Peer>,
    /// A killed gateway stays listed for a while.
    is_killed: bool,
    rng: StdRng,
}

impl Cluster {
    fn new(count: u16, seed: u64) -> Cluster {
        Cluster {
            gateways: (0..count).map(gateway).collect(),
            stopped: None,
            is_killed: false,
            rng: StdRng::seed_from_u64(seed),
        }
    }

    fn running(&self) -> Vec<Peer> {
        let mut running = self.gateways.clone();
        running.retain(|peer| self.stopped.as_ref() != Some(peer));
        running
    }

    fn answers(&self, node: &DatanodeInfo) -> bool {
        self.running().iter().any(|peer| is_at(node, peer))
    }

    /// Any running gateway may get a call.
    fn namenode(&mut self) -> Nodes {
        let own = self.running().choose(&mut self.rng).unwrap().clone();
        let (live, departed) = if self.is_killed {
            (self.gateways.clone(), None)
        } else {
            (self.running(), self.stopped.clone())
        };
        Nodes {
            departed,
            ..Nodes::new(live.into(), own, [10, 0, 0, 0].into())
        }
    }

    /// Starts the stopped gateway, and stops any one.
    fn roll(&mut self) {
        self.stopped = self.gateways.choose(&mut self.rng).cloned();
        self.is_killed = self.rng.random();
    }
}

fn gateway(number: u16) -> Peer {
    Peer {
        ip: format!("10.0.0.{number}"),
        port: 8020,
        host: format!("h{number}"),
        rack: String::new(),
    }
}

/// Panics where Java's writer gives up.
#[derive(Default)]
struct Streamer {
    nodes: Vec<DatanodeInfo>,
    failed: Vec<DatanodeInfo>,
    excluded: Vec<DatanodeInfo>,
    replication: usize,
    is_flushed_or_append: bool,
}

impl Streamer {
    fn open(cluster: &mut Cluster, is_append: bool, is_flushed: bool) -> Streamer {
        let mut streamer = Streamer {
            replication: replication_for_writer(is_append).into(),
            is_flushed_or_append: is_append || is_flushed,
            ..Streamer::default()
        };
        streamer.next_block(cluster);
        streamer
    }

    fn next_block(&mut self, cluster: &mut Cluster) {
        for _ in 0..4 {
            self.nodes = cluster.namenode().pipeline(&self.excluded, &[]);
            if cluster.answers(&self.nodes[0]) {
                return;
            }
            self.excluded.push(self.nodes[0].clone());
        }
        panic!("unable to create a block");
    }

    /// Drops a node, and then each first node that does not answer.
    fn recover(&mut self, cluster: &mut Cluster, mut bad: usize) {
        for _ in 0..PIPELINE_LEN {
            assert!(self.nodes.len() > 1, "all datanodes are bad");
            self.failed.push(self.nodes.remove(bad));
            let left = self.nodes.len();
            if left < self.replication
                && self.replication >= 3
                && (left <= self.replication / 2 || self.is_flushed_or_append)
            {
                self.add_node(cluster);
            }
            if cluster.answers(&self.nodes[0]) {
                return;
            }
            bad = 0;
        }
        panic!("the recovery makes no progress");
    }

    fn add_node(&mut self, cluster: &mut Cluster) {
        let mut excluded = self.failed.clone();
        for tried in 0..3 {
            let nodes = cluster.namenode().repaired(&self.nodes, 1, &excluded);
            assert_eq!(nodes.len(), self.nodes.len() + 1);
            assert!(nodes.iter().all(|node| !excluded.contains(node)));
            let new = nodes.iter().find(|node| !self.nodes.contains(node));
            excluded.push(new.expect("no new datanode").clone());
            if cluster.answers(&self.nodes[tried % self.nodes.len()]) {
                self.nodes = nodes;
                return;
            }
        }
        panic!("no node can copy the block: {:?}", self.nodes);
    }

    fn gateways(&self, cluster: &Cluster) -> usize {
        let is_used = |peer: &&Peer| self.nodes.iter().any(|node| is_at(node, peer));
        cluster.gateways.iter().filter(is_used).count()
    }
}

#[test]
fn a_writer_survives_any_order_of_restarts() {
    for (count, seed) in (2..=5).flat_map(|count| (0..60).map(move |seed| (count, seed))) {
        let mut cluster = Cluster::new(count, seed);
        let mut streamer = Streamer::open(&mut cluster, seed % 3 == 0, seed % 3 == 1);
        for _ in 0..60 {
            cluster.roll();
            if !cluster.answers(&streamer.nodes[0]) {
                // A slow writer notices only when the next gateway is down.
                if cluster.rng.random() {
                    cluster.roll();
                }
                streamer.recover(&mut cluster, 0);
            } else if cluster.rng.random_ratio(1, 10) {
                streamer.next_block(&mut cluster);
            }
            let expected = cluster.running().len().clamp(2, PIPELINE_LEN);
            assert!(streamer.gateways(&cluster) >= expected);
        }
    }
}

#[test]
fn a_writer_survives_gateways_that_return_at_other_addresses() {
    for (count, seed) in (1..=4).flat_map(|count| (0..20).map(move |seed| (count, seed))) {
        let mut cluster = Cluster::new(count, seed);
        let mut streamer = Streamer::open(&mut cluster, false, seed % 2 == 0);
        for number in count..40 {
            cluster.gateways.push(gateway(number));
            let mut all = cluster.gateways.iter();
            let first = all.find(|peer| is_at(&streamer.nodes[0], peer)).unwrap();
            if needs_standby(&streamer.nodes[1..], first, &cluster.gateways) {
                streamer.recover(&mut cluster, PIPELINE_LEN - 1);
            }
            let gone = cluster.rng.random_range(0..cluster.gateways.len());
            cluster.gateways.remove(gone);
            if !cluster.answers(&streamer.nodes[0]) {
                streamer.recover(&mut cluster, 0);
            }
        }
    }
}

#[test]
fn a_reader_that_asks_again_gets_a_running_gateway() {
    let mut cluster = Cluster::new(3, 0);
    for hosts in [&[][..], &["h0"], &["x"], &["h1", "x"], &["x", "y", "z"]] {
        for _ in 0..100 {
            cluster.roll();
            let (rack, bytes) = ("", 1);
            let holders = hosts.iter().map(|&host| Holder { host, rack, bytes });
            let nodes = cluster.namenode().for_reading(holders.collect());
            assert!(nodes.iter().any(|node| cluster.answers(node)), "{hosts:?}");
        }
    }
}
