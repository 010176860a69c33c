//! The requests that every shard answers.
//!
//! `connection` routes a request to its shard, and `dispatch` to its handler. `caller` authenticates it, and `overload`
//! admits it. Mutations go through Raft, and reads through a read barrier and a view of the state.

pub(super) mod caller;
pub(super) mod connection;
mod delegations;
mod dispatch;
pub(super) mod fsck;
pub(super) mod invalidation;
pub(super) mod locks;
pub(super) mod overload;
pub(super) mod protected;
pub(super) mod publishing;
mod reads;
mod sessions;
