//! The first command of a cluster, which creates its initial state.

use super::{homes, keys, put_topology, users};
use crate::cluster::accounts;
use crate::engine::level;
use crate::engine::txn::Txn;
use crate::format::keys::SystemKey;
use crate::format::op_error::{OpError, OpResult};
use crate::format::reply::Reply;
use quarry_common::ids::{ClusterId, Epoch, PoolId, ServerId};
use quarry_common::limits::{CHUNK_LEN_MAX, PG_COUNT_MAX, REPLICAS_MAX};
use quarry_common::map::{Pool, Topology};
use quarry_common::token::Key;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::User;
use quarry_common::wire::meta::account::Switch;
use quarry_common::{Code, Error, Result};
use serde::{Deserialize, Serialize};

/// Creates `/`, `/home`, the hidden directory, the first pool, keys, metaservers and users at epoch 1. Does nothing if
/// the cluster is already bootstrapped.
///
/// # Errors
/// `Invalid` for an invalid pool or user.
pub fn bootstrap(txn: &mut Txn<'_>, begin: Bootstrap) -> OpResult<Reply> {
    if super::current_epoch(txn)? != Epoch::ZERO {
        return Ok(Reply::Nothing);
    }
    let (id, pool) = begin.pool;
    check_pool(id, &pool).map_err(OpError::Refused)?;
    let topology = Topology {
        cluster: begin.cluster,
        metaservers: begin.metaservers.into_iter().collect(),
        pools: [(id, pool)].into(),
        ..Topology::default()
    };
    let first = Epoch::ZERO.next();
    txn.set_number(SystemKey::Epoch, first.0);
    txn.set_number(SystemKey::FeatureLevel, FeatureLevel::V1.0.into());
    put_topology(txn, topology, first);
    keys::put_capability_key(txn, begin.capability_key);
    homes::make_first(txn, begin.undelete)?;
    for user in begin.users {
        users::add_user(txn, user)?;
    }
    Ok(Reply::Nothing)
}

/// Like [`bootstrap`], for a cluster that starts at a higher feature level.
pub fn bootstrap_at(txn: &mut Txn<'_>, begin: Bootstrap, at: FeatureLevel) -> OpResult<Reply> {
    if super::current_epoch(txn)? != Epoch::ZERO {
        return Ok(Reply::Nothing);
    }
    if at >= FeatureLevel::V5 {
        accounts::set_switch(txn, Switch::PrivateHomes, true);
    }
    bootstrap(txn, begin)?;
    if at >= FeatureLevel::V3 {
        accounts::set_switch(txn, Switch::PrivateBuckets, true);
    }
    if at >= FeatureLevel::V4 {
        accounts::set_switch(txn, Switch::ProtectedHardlinks, true);
    }
    level::raise(txn, at)
}

pub(super) fn check_pool(id: PoolId, pool: &Pool) -> Result<()> {
    let (members, min) = (pool.redundancy.members(), pool.redundancy.min_members());
    let wrong = if !pool.pg_count.is_power_of_two() || pool.pg_count > PG_COUNT_MAX {
        format!(
            "has {} placement groups: expected a power of two up to {PG_COUNT_MAX}",
            pool.pg_count
        )
    } else if !(1..=REPLICAS_MAX).contains(&pool.redundancy.copies()) {
        format!("has {members} replicas: expected 1 to {REPLICAS_MAX}")
    } else if min == 0 || min > members {
        format!("accepts writes with {min} of {members} members: expected 1 to {members}")
    } else if pool.chunk_len_max == 0 || pool.chunk_len_max > CHUNK_LEN_MAX {
        format!(
            "has chunks of {} bytes: expected 1 to {CHUNK_LEN_MAX}",
            pool.chunk_len_max
        )
    } else if pool.in_use {
        "is marked as in use before its creation".to_owned()
    } else {
        return Ok(());
    };
    Err(Error::new(
        Code::Invalid,
        format!("pool {id} '{}' {wrong}", pool.name),
    ))
}

/// The initial state of a cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Bootstrap {
    /// The cluster.
    pub cluster: ClusterId,
    /// Metaservers and their addresses.
    pub metaservers: Vec<(ServerId, String)>,
    /// The first pool.
    pub pool: (PoolId, Pool),
    /// The first capability key.
    pub capability_key: Key,
    /// The first users.
    pub users: Vec<User>,
    /// The default undelete period, in seconds.
    pub undelete: u32,
}
