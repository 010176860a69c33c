//! The leader's part in a revocation: the checks before it, and its immediate effects.

use crate::controller::count;
use crate::serve::cluster::ClusterService;
use crate::serve::lookup;
use quarry_common::identity::Role;
use quarry_common::ids::{DiskId, ServerId};
use quarry_common::wire::meta::Liveness;
use quarry_common::wire::meta::account::AccountChange;
use quarry_common::wire::meta::machines::MachineChange;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::format::keys::SystemKey;
use quarry_metaserver_store::blocking;
use std::collections::HashSet;
use std::time::Instant;

impl ClusterService {
    /// Checks the conditions for revoking a server that the state machine cannot see.
    pub(super) fn check_revocation(&self, change: &AccountChange) -> Result<()> {
        match *change {
            AccountChange::RevokeDataserver { id, force: false } => self.check_dispensable(id),
            AccountChange::RevokeMetaserver { id, force } => self.check_former_member(id, force),
            _ => Ok(()),
        }
    }

    /// Checks that every chunk has a replica that is up on another dataserver.
    fn check_dispensable(&self, server: ServerId) -> Result<()> {
        let map = self.map();
        if !map.topology.servers.contains_key(&server) {
            return Err(unknown(Role::Dataserver, server));
        }
        let mut up: HashSet<DiskId> = HashSet::new();
        let disks = map.topology.disks.iter();
        for (id, disk) in disks.filter(|(_, disk)| disk.server != server) {
            let health = self.health();
            if health.serves(*id, disk) == Liveness::Unknown {
                let text = format!("the leader has not heard from disk {id} yet");
                return Err(Error::new(Code::Overloaded, text));
            }
            up.extend(health.is_read(*id, disk).then_some(*id));
        }
        let pools = map.topology.pools.iter().filter(|(_, pool)| pool.in_use);
        let counts = pools.map(|(id, pool)| count(&map, *id, pool, |disk| up.contains(&disk)));
        let unreadable: u32 = blocking(|| counts.map(|counts| counts.copies[0]).sum());
        if unreadable == 0 {
            return Ok(());
        }
        let text = format!(
            "without dataserver {server}, {unreadable} placement groups would have data with no replica that is \
             up: start the other dataservers and wait for the rebuild ('quarry status'), or repeat with --force"
        );
        Err(Error::new(Code::Busy, text))
    }

    /// Checks that a metaserver has left the Raft group, which would otherwise count a voter that can never vote.
    fn check_former_member(&self, id: ServerId, force: bool) -> Result<()> {
        let members = self.consensus.members();
        if members.iter().any(|member| member.id == id) {
            let text = format!(
                "metaserver {id} is still in the Raft group: remove it first with 'quarry metaserver remove {id}'"
            );
            return Err(Error::new(Code::Busy, text));
        }
        let map = self.map();
        let next = lookup::number(&*self.kv, SystemKey::NextMetaserver)?;
        let existed =
            (1..next).contains(&u64::from(id.0)) || map.topology.metaservers.contains_key(&id);
        if existed || force { Ok(()) } else { Err(unknown(Role::Metaserver, id)) }
    }

    /// Puts a change that was applied into effect on the leaders of all shards. Does no harm when repeated.
    pub(super) async fn enforce_revocation(&self, change: &AccountChange) -> Result<()> {
        self.update_admission()?;
        match change {
            AccountChange::RevokeUser { name, .. }
            | AccountChange::ImportRevocation { name, .. }
            | AccountChange::Machine {
                name,
                change: MachineChange::Revoke | MachineChange::Remove,
            }
            | AccountChange::RemoveUser(name) => {
                self.announce(Some(name.as_str())).await;
                return self.end_revoked_sessions(name).await;
            }
            AccountChange::RevokeDataserver { id, .. } => {
                let map = self.map();
                let now = Instant::now();
                if map.topology.servers.contains_key(id) {
                    self.health().handle_goodbye(&map, *id, now);
                    self.map_changed.notify_one();
                }
            }
            _ => {}
        }
        self.announce_copies().await;
        Ok(())
    }
}

fn unknown(role: Role, id: ServerId) -> Error {
    let text = format!(
        "the cluster has never had a {role} {id}: check the id with 'quarry cert status', or repeat with --force \
         to revoke a certificate that was not used yet"
    );
    Error::new(Code::NotFound, text)
}
