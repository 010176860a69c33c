//! The replicas that this process hosts besides that of shard 0.
//!
//! The entries are weak, because each of those services refers to that of shard 0. A cycle would keep the databases open
//! when the metaserver restarts within its process.

use crate::serve::ShardService;
use quarry_common::ids::ShardId;
use quarry_common::sync::write_lock;
use quarry_common::wire::meta::no_leader_because;
use quarry_common::wire::meta::shards::ShardTable;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_raft::{GroupMember, Raft, not_leader};
use quarry_metaserver_state::engine::sharding::shard_table;
use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, Weak};
use tokio::sync::watch;

#[derive(Default)]
pub(super) struct Replicas(RwLock<BTreeMap<ShardId, Replica>>);

enum Replica {
    /// The replica does not run yet. The reason is empty during an ordinary start.
    Waiting(watch::Receiver<String>),
    Running(Weak<ShardService>, Weak<Raft>),
}

impl ShardService {
    fn replicas(&self) -> RwLockReadGuard<'_, BTreeMap<ShardId, Replica>> {
        let replicas = self.first().shards.replicas.0.read();
        replicas.unwrap_or_else(PoisonError::into_inner)
    }

    fn set_replica(&self, shard: ShardId, replica: Option<Replica>) {
        let mut replicas = write_lock(&self.first().shards.replicas.0);
        match replica {
            Some(replica) => replicas.insert(shard, replica),
            None => replicas.remove(&shard),
        };
    }

    /// Lists a replica that is starting. Requests for it are refused with the current value of `reason`.
    pub(crate) fn add_waiting_replica(&self, shard: ShardId, reason: watch::Receiver<String>) {
        self.set_replica(shard, Some(Replica::Waiting(reason)));
    }

    /// Routes the requests for the shard of `service` to it and to `raft`, for as long as they exist.
    pub(crate) fn add_running_replica(&self, service: &Arc<ShardService>, raft: &Arc<Raft>) {
        let replica = Replica::Running(Arc::downgrade(service), Arc::downgrade(raft));
        self.set_replica(service.shard(), Some(replica));
    }

    /// Forgets a replica that has stopped.
    pub(crate) fn remove_replica(&self, shard: ShardId) {
        self.set_replica(shard, None);
    }

    /// Whether a replica of `shard` runs or is starting in this process.
    pub(crate) fn has_replica(&self, shard: ShardId) -> bool {
        self.replicas().contains_key(&shard)
    }

    /// The service of `shard` in this process. Shard 0 finds itself only through another shard.
    pub(in crate::serve) fn replica(&self, shard: ShardId) -> Option<Arc<ShardService>> {
        if shard == ShardId::FIRST {
            return self.shards.first.clone();
        }
        match self.replicas().get(&shard)? {
            Replica::Running(service, _) => service.upgrade(),
            Replica::Waiting(_) => None,
        }
    }

    /// The services of all shards other than shard 0 in this process.
    pub(in crate::serve) fn other_replicas(&self) -> Vec<Arc<ShardService>> {
        let shards: Vec<ShardId> = self.replicas().keys().copied().collect();
        let services = shards.into_iter().filter_map(|shard| self.replica(shard));
        services.collect()
    }

    /// This process's member of the Raft group of a shard other than shard 0.
    ///
    /// # Errors
    /// `Busy` if it cannot use its files, which the other members report. Otherwise `WrongRole`.
    pub(in crate::serve) fn replica_raft(&self, shard: ShardId) -> Result<Arc<Raft>> {
        let raft = match self.replicas().get(&shard) {
            Some(Replica::Running(_, raft)) => raft.upgrade(),
            _ => None,
        };
        raft.ok_or_else(|| match self.replica_obstacle(shard) {
            Some(reason) => Error::new(Code::Busy, reason),
            None => {
                let text = format!("this metaserver is not a member of shard {shard}");
                Error::new(Code::WrongRole, text)
            }
        })
    }

    /// Why this process's replica of `shard` cannot start.
    fn replica_obstacle(&self, shard: ShardId) -> Option<String> {
        let reason = match self.replicas().get(&shard)? {
            Replica::Waiting(reason) => reason.borrow().clone(),
            Replica::Running(..) => return None,
        };
        (!reason.is_empty()).then_some(reason)
    }

    /// The error for a request to a shard that does not run in this process.
    ///
    /// It names no other member, because a client would take that one for the leader. Only the leader of shard 0 knows
    /// for certain that a shard does not exist.
    pub(in crate::serve) fn not_hosted(&self, shard: ShardId) -> Error {
        if let Some(reason) = self.replica_obstacle(shard) {
            return no_leader_because(&reason);
        }
        let is_unknown = |table: ShardTable| table.with_pending().all(|(id, _)| id != shard);
        if self.first().check_leading().is_ok() && self.local_shard_table().is_ok_and(is_unknown) {
            let text = format!("there is no shard {shard}: 'quarry shard list' lists the shards");
            return Error::new(Code::Stale, text);
        }
        not_leader(None)
    }

    /// The shard table in this process's replica of shard 0, which may be outdated.
    pub(crate) fn local_shard_table(&self) -> Result<ShardTable> {
        shard_table::table(&*self.first().kv)
    }

    /// All metaservers, as this process's member of shard 0 knows them.
    pub(crate) fn known_metaservers(&self) -> Vec<GroupMember> {
        self.first().consensus.members()
    }
}
