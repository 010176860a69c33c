//! Translates between user names and the uids by which the servers share their queues.

use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use quarry_common::ids::ServerId;
use quarry_common::version::Feature;
use quarry_common::wire::meta::machines::NOBODY;
use quarry_common::wire::meta::servers::ServerRole;
use quarry_common::wire::meta::workers::{BUSIEST_USERS_MAX, BusyUser, ShareOwner, UserLoad};
use quarry_common::{Code, Result};
use quarry_metaserver_state::cluster::accounts;
use quarry_metaserver_state::engine::callers;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// The busiest users of each congested server, and when it reported them.
pub(super) type UserLoads = BTreeMap<(ServerRole, ServerId), (Instant, Vec<UserLoad>)>;

impl ClusterService {
    pub(super) fn identify(&self, names: &[String]) -> Result<Vec<Option<ShareOwner>>> {
        let view = self.kv.view();
        let identify = |name: &String| {
            let Some(user) = callers::user(&*view, name)? else {
                return Ok(accounts::machine(&*view, name)?.map(|_| ShareOwner {
                    uid: NOBODY.0,
                    acts_for_others: true,
                }));
            };
            Ok(Some(ShareOwner {
                uid: user.uid,
                acts_for_others: user.admin || accounts::is_gateway(&*view, name)?,
            }))
        };
        names.iter().map(identify).collect()
    }

    /// The busiest users of this metaserver, each with its largest part of any shard's backlog.
    pub(super) fn own_user_loads(&self) -> Vec<UserLoad> {
        let mut loads = self.refusals().busiest_users();
        for replica in self.other_replicas() {
            loads.extend(replica.refusals().busiest_users());
        }
        loads.sort_by_key(|load| Reverse(load.percent));
        let mut seen = BTreeSet::new();
        loads.retain(|load| seen.insert(load.uid));
        loads.truncate(BUSIEST_USERS_MAX);
        loads
    }

    /// Names the users that `peer` may see: all for an admin, and otherwise only itself.
    pub(super) fn busiest_users(&self, peer: &Peer, loads: UserLoads) -> Result<Vec<BusyUser>> {
        let caller = match self.caller(peer, None, &[]) {
            // The dashboard polls the status without an account.
            Err(error) if error.code == Code::AccessDenied => return Ok(Vec::new()),
            caller => caller?,
        };
        let mut busy = Vec::new();
        for ((role, server), (_, mut loads)) in loads {
            loads.retain(|load| caller.superuser || load.uid == caller.uid);
            busy.extend(loads.into_iter().map(|load| BusyUser {
                role,
                server,
                name: None,
                load,
            }));
        }
        if !busy.is_empty() && self.offers(Feature::Groups)? {
            let registry = self.registry()?;
            let users = registry.all.accounts.users.iter();
            let names: BTreeMap<_, _> = users.map(|user| (user.uid, &user.name)).collect();
            for user in &mut busy {
                user.name = names.get(&user.load.uid).copied().cloned();
            }
        }
        Ok(busy)
    }
}
