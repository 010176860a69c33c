//! Handles admin and status requests about the whole cluster.

mod accounts;
mod certificates;
mod clocks;
mod cursors;
pub(in crate::serve) mod dashboard;
mod encryption;
pub(super) mod gateways;
mod join;
mod metaservers;
mod mirrors;
mod policies;
mod pools;
mod protection;
mod read_encryption;
pub(super) mod scrub;
mod shards;
mod split;
mod upgrade;

use super::ClusterService;
use crate::serve::requests::caller::Peer;
use crate::serve::workers::schedules::hide_schedule_paths;
use quarry_common::ids::{PgId, PoolId};
use quarry_common::limits::PAGE_ENTRIES_MAX;
use quarry_common::wire::meta::Caller;
use quarry_common::wire::meta::admin::{AdminOp, AdminReply, PgStatus};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::map_state::place::is_clean;
use quarry_metaserver_state::engine::callers;
use std::time::Instant;

impl ClusterService {
    /// Whether a report may name any path. Servers ask for their dashboards and metrics.
    fn sees_all_paths(&self, peer: &Peer) -> bool {
        peer.user().is_err() || self.check_admin(peer).is_ok()
    }

    pub(in crate::serve) async fn cluster_admin(
        &self,
        peer: &Peer,
        act_as: Option<Caller>,
        op: AdminOp,
    ) -> Result<AdminReply> {
        match op {
            AdminOp::Account(op) => self.account(peer, op).await.map(AdminReply::Account),
            AdminOp::Certificate(op) => self
                .certificate(peer, op)
                .await
                .map(AdminReply::Certificate),
            AdminOp::Join(op) => self.join(peer, op).await.map(AdminReply::Join),
            AdminOp::Upgrade(op) => self.upgrade(peer, op).await.map(AdminReply::Upgrade),
            AdminOp::Gateway(op) => self.gateway(peer, op).await.map(AdminReply::Gateway),
            AdminOp::Dashboard(op) => self.dashboard_op(peer, op).await.map(AdminReply::Dashboard),
            AdminOp::Shards(op) => self.shards_op(peer, op).await.map(AdminReply::Shards),
            AdminOp::Convert(op) => Box::pin(self.convert_op(peer, act_as, op))
                .await
                .map(AdminReply::Convert),
            AdminOp::Keys(op) => self.keys(peer, op).await.map(AdminReply::Keys),
            AdminOp::Recovery(op) => self.recovery(peer, op).await.map(AdminReply::Recovery),
            AdminOp::Protection(op) => self.protection(peer, op).await.map(AdminReply::Protection),
            AdminOp::Mirrors => self.mirrors(peer).await,
            AdminOp::ChangeMirror(change) => Box::pin(self.change_mirror(peer, change)).await,
            AdminOp::PeerNotes { prefix, from } => self.peer_notes(peer, &prefix, &from).await,
            AdminOp::ChangePeerNotes(changes) => self.change_peer_notes(peer, changes).await,
            AdminOp::Balance(op) => self.balance(peer, op).await.map(AdminReply::Balance),
            AdminOp::Scrub(op) => self.scrub(peer, op).await.map(AdminReply::Scrub),
            AdminOp::Workers(op) => self.workers_op(peer, op).map(AdminReply::Workers),
            AdminOp::Retirement(op) => self.retirement(peer, op).await.map(AdminReply::Retirement),
            AdminOp::ReadEncryption(op) => self
                .read_encryption(peer, op)
                .await
                .map(AdminReply::ReadEncryption),
            // Writers fail after a "no", and the leader cannot see a shortage on disks that have not reported.
            AdminOp::Reclaiming => Ok(AdminReply::Reclaiming(
                self.handle_refused_writer() || self.is_settling(),
            )),
            AdminOp::BindCursor(place) => {
                let caller = self.caller(peer, act_as, &[])?;
                self.bind_cursor(&caller, place).await?;
                Ok(AdminReply::Done)
            }
            AdminOp::Backups => {
                let mut status = Box::pin(self.backup_status()).await?;
                if !self.sees_all_paths(peer) {
                    status.hide_paths();
                }
                Ok(AdminReply::Backups(status))
            }
            AdminOp::Faults(op) => Box::pin(self.faults_op(peer, op))
                .await
                .map(AdminReply::Faults),
            AdminOp::Space => self.space().await.map(AdminReply::Space),
            AdminOp::Usage => self.usage().await.map(AdminReply::Usage),
            AdminOp::Servers => {
                self.consensus.read_barrier().await?;
                Ok(AdminReply::Servers(self.servers().await?))
            }
            AdminOp::Status => {
                self.consensus.read_barrier().await?;
                Ok(AdminReply::Status(Box::new(self.status().await?)))
            }
            AdminOp::Warnings => {
                self.consensus.read_barrier().await?;
                let servers = self.servers().await?;
                let mut warnings = self.health().refused(Instant::now());
                warnings.extend(self.certificate_warnings(peer, &servers)?);
                warnings.extend(self.shard_warnings()?);
                warnings.extend(self.other_shards_warnings().await?);
                warnings.extend(self.endpoint.incompatible_servers());
                warnings.extend(self.clock_warnings(&servers)?);
                if !self.sees_all_paths(peer) {
                    hide_schedule_paths(&mut warnings);
                }
                Ok(AdminReply::Warnings(warnings))
            }
            AdminOp::Pgs { pool, from } => {
                self.consensus.read_barrier().await?;
                Ok(AdminReply::Pgs(self.pgs(pool, from)?))
            }
            AdminOp::AddUser(user) => {
                self.check_admin(peer)?;
                self.add_user(user).await
            }
            AdminOp::RenewUser(name) => {
                self.check_admin(peer)?;
                self.consensus.read_barrier().await?;
                self.renew_user(&name).await
            }
            AdminOp::Users => {
                self.consensus.read_barrier().await?;
                Ok(AdminReply::Users(callers::users(&*self.kv)?))
            }
            AdminOp::AddMetaserver(address) => {
                self.check_admin(peer)?;
                self.add_metaserver(address).await
            }
            AdminOp::RemoveMetaserver(id) => {
                self.check_admin(peer)?;
                self.remove_metaserver(id).await?;
                Ok(AdminReply::Done)
            }
            AdminOp::Split { pool, from } => self.request_split(peer, pool, from).await,
            AdminOp::Pools(op) => Box::pin(self.pools_op(peer, op))
                .await
                .map(AdminReply::Pools),
            AdminOp::CreatePool(new) => self.create_pool(peer, new).await.map(AdminReply::Pool),
            AdminOp::InDoubt
            | AdminOp::Clients(_)
            | AdminOp::Fsck(_)
            | AdminOp::Settings
            | AdminOp::TransferLeader(_)
            | AdminOp::Members
            | AdminOp::Metaservers => Err(Error::bug(
                "a request about one shard reached the dispatcher for the cluster",
            )),
        }
    }

    fn pgs(&self, id: PoolId, from: PgId) -> Result<Vec<PgStatus>> {
        let map = self.map();
        let pool = map.topology.pools.get(&id).ok_or_else(|| {
            let text = format!("there is no pool {id}: 'quarry status' lists the pools");
            Error::new(Code::NotFound, text)
        })?;
        let Some(table) = map.rows.get(&id) else {
            return Ok(Vec::new());
        };
        let status = |(at, row): (usize, &quarry_common::map::Row)| {
            let pg = PgId(at as u32);
            PgStatus {
                pg,
                epoch: row.epoch,
                members: row
                    .members
                    .iter()
                    .map(|m| m.map(|m| (m.disk, m.state)))
                    .collect(),
                clean: is_clean(&map.topology, id, pool, pg, row),
                holders: row.holders.clone(),
            }
        };
        Ok(table
            .iter()
            .enumerate()
            .skip(from.0 as usize)
            .take(PAGE_ENTRIES_MAX)
            .map(status)
            .collect())
    }
}
