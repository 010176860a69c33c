//! The requests that every shard answers.
//!
//! `connection` routes a request to its shard, and `dispatch` to its handler. `caller` authenticates it, and `overload`
//! admits it. Mutations go through Raft, and reads through a read barrier and a view of the state.

mod activity;
mod admin;
mod auditing;
pub(super) mod caller;
mod clients;
pub(super) mod connection;
mod contention;
mod delegations;
mod dispatch;
mod fsck;
mod holders;
pub(super) mod invalidation;
mod lock_handoff;
pub(super) mod locks;
mod machines;
mod mutations;
mod overload;
pub(super) mod protected;
pub(super) mod publishing;
mod reads;
pub(super) mod registry;
mod sessions;
mod staging;

use super::ShardService;
use crate::session::{ClientLiveness, EvictedLocks, LockQueues};
use quarry_common::fair_queue::Refusals;
use quarry_common::identity::Authority;
use quarry_common::ids::{Epoch, KeyNumber, PoolId, SessionId};
use quarry_common::net::Connection;
use quarry_common::token::Key;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// The state of a shard that only its request handlers use.
pub(super) struct HandlerState {
    /// Signs open-file tokens. Only the metaservers have this key.
    opening_key: Key,
    waiting: Mutex<LockQueues>,
    client_liveness: Mutex<ClientLiveness<Connection>>,
    /// The connection of the client that holds each session.
    holders: Mutex<HashMap<SessionId, Connection>>,
    evicted_locks: Mutex<EvictedLocks>,
    contentions: Mutex<contention::Contentions>,
    recounts: fsck::Recounts,
    /// The latest map in which all groups of a pool had enough members for a write.
    writable: Mutex<Option<(Epoch, PoolId)>>,
    queues: overload::RequestQueues,
    staging: Mutex<staging::StagingBudget>,
    registry: Mutex<Option<Arc<registry::CachedRegistry>>>,
    refusal_limits: Mutex<auditing::RefusalLimits>,
    activity: activity::Periods,
}

impl HandlerState {
    pub(super) fn new(authority: &Authority) -> HandlerState {
        HandlerState {
            opening_key: Key {
                number: KeyNumber(0),
                secret: authority.secret("quarry openings of files 1"),
            },
            waiting: Mutex::default(),
            client_liveness: Mutex::default(),
            holders: Mutex::default(),
            evicted_locks: Mutex::default(),
            contentions: Mutex::default(),
            recounts: Default::default(),
            writable: Mutex::default(),
            queues: Default::default(),
            staging: Mutex::default(),
            registry: Mutex::default(),
            refusal_limits: Mutex::default(),
            activity: Default::default(),
        }
    }
}

impl ShardService {
    /// Notes how long a successful commit took.
    pub(super) fn note_commit(&self, began: Instant) {
        self.handlers.queues.note_commit(began, Instant::now());
    }

    /// Counts the requests that were refused because of overload.
    pub(super) fn refusals(&self) -> &Refusals {
        &self.handlers.queues.refusals
    }
}
