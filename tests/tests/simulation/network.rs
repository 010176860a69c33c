//! Carries requests to leaders and replies back. It delays, reorders and loses them, and has partitions.

use crate::leader::Leader;
use crate::world::{World, lock};
use quarry_common::ids::ShardId;
use quarry_common::wire::meta::not_leader;
use quarry_common::{Code, Error, Result};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// An end of a link. A shard stands for its whole Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Node {
    Shard(ShardId),
    Client(usize),
}

/// Until when each direction of a link is cut.
pub type Network = BTreeMap<(Node, Node), Duration>;

impl World {
    /// Drops all messages from one node to another for a while.
    pub fn cut(&self, from: Node, to: Node, duration: Duration) {
        self.trace(format_args!("cut {from:?} to {to:?} for {duration:?}"));
        lock(&self.network).insert((from, to), self.now() + duration);
    }

    /// Cuts a node off from all shards.
    pub fn isolate(&self, node: Node, duration: Duration) {
        self.count("partitions");
        for other in self
            .shards()
            .map(Node::Shard)
            .filter(|other| *other != node)
        {
            self.cut(node, other, duration);
            self.cut(other, node, duration);
        }
    }

    /// Takes the time of one message, and returns whether it arrives.
    async fn travel(&self, from: Node, to: Node) -> bool {
        let millis = if self.fault(2) { 10..1_500 } else { 0..3 };
        self.pause(millis).await;
        let until = lock(&self.network).get(&(from, to)).copied();
        until.is_none_or(|until| until <= self.now()) && !self.fault(1)
    }

    /// Has the leader of `to` handle a request. The request goes its way even if the future is dropped.
    ///
    /// # Errors
    /// `NotLeader` during an election. `Disconnected` if the request or the reply was lost, or the leader crashed.
    pub async fn deliver<T, F>(
        self: &Arc<Self>,
        from: Node,
        to: ShardId,
        handle: impl FnOnce(Arc<Leader>) -> F + Send + 'static,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let world = Arc::clone(self);
        let exchange = tokio::spawn(async move {
            if !world.travel(from, Node::Shard(to)).await {
                return None;
            }
            let reply = match world.group(to).leader() {
                Some(leader) => leader.spawn(handle(Arc::clone(&leader))).await.ok()?,
                None => Err(not_leader(None)),
            };
            world.travel(Node::Shard(to), from).await.then_some(reply)
        });
        if let Ok(Some(reply)) = exchange.await {
            return reply;
        }
        // The sender notices this only after a while.
        self.pause(20..600).await;
        Err(Error::new(Code::Disconnected, "the connection was lost"))
    }
}
