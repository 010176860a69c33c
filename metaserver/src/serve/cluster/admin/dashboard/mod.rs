//! Answers the requests of the web dashboard, which is a client of the cluster. Nothing here visits files or chunks.

mod clients;
mod samples;

use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use crate::serve::requests::registry::shorten;
use crate::serve::shards::reports::SCHEDULES_LEN_MAX;
use crate::serve::shards::{Call, SHORT_CALL};
use quarry_common::identity::Role;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::Caller;
use quarry_common::wire::meta::certificate::Known;
use quarry_common::wire::meta::dashboard::{
    DashboardOp, DashboardReply, LinkIssuer, SCHEDULES_MAX,
};
use quarry_common::{Result, codec};
use quarry_metaserver_state::cluster::accounts;
use quarry_metaserver_state::cluster::certificates;
use quarry_metaserver_store::blocking;
use std::sync::{Arc, Mutex, OnceLock};

/// Holds the dashboard of this process once it has started. It outlives a restart of the [`ClusterService`].
pub(crate) type DashboardSlot = Arc<OnceLock<Arc<dyn LinkIssuer>>>;

/// A metaserver's in-memory state for dashboards.
#[derive(Default)]
pub(in crate::serve::cluster) struct DashboardState {
    pub(in crate::serve::cluster) local: DashboardSlot,
    clients: clients::Clients,
    history: Mutex<samples::History>,
}

impl ClusterService {
    pub(super) async fn dashboard_op(
        &self,
        peer: &Peer,
        op: DashboardOp,
    ) -> Result<DashboardReply> {
        // An operator needs the dashboard most when there is no leader, so a link comes from the local state.
        if op != DashboardOp::Link {
            self.consensus.read_barrier().await?;
        }
        match op {
            DashboardOp::Link => {
                let is_admin = self.caller(peer, None, &[])?.superuser;
                let credential = peer.connection.peer_credential();
                let dashboard = self.state.dashboard.local.get();
                let link = dashboard.map(|dashboard| dashboard.link(credential, is_admin));
                Ok(DashboardReply::Link(link.transpose()?))
            }
            DashboardOp::Status => {
                let status = self.status_without_scans().await?;
                Ok(DashboardReply::Status(Box::new(status)))
            }
            DashboardOp::Poll { after, accounts } => self.poll_changes(after, accounts),
            DashboardOp::Clients => {
                let is_admin = self.caller(peer, None, &[])?.superuser;
                let only = (!is_admin).then_some(peer.user()?);
                Ok(self.state.dashboard.clients.list(only))
            }
            DashboardOp::Schedules => {
                let caller = self.caller(peer, None, &[])?;
                self.schedules_of_all_shards(caller).await
            }
        }
    }

    fn poll_changes(&self, after: Nanos, known: Option<u64>) -> Result<DashboardReply> {
        let view = self.kv.view();
        let changes = accounts::changes(&*view)?;
        let accounts = if known == Some(changes) {
            None
        } else {
            let mut all = blocking(|| accounts::all(&*view))?;
            let has_none = |name: &str| {
                matches!(
                    certificates::known(&*view, Role::User, name),
                    Ok(Known::Nothing)
                )
            };
            blocking(|| shorten(&mut all.users, |user| !has_none(&user.name)));
            Some((changes, Box::new(all)))
        };
        let samples = self.load_history().after(after);
        Ok(DashboardReply::Poll { samples, accounts })
    }

    async fn schedules_of_all_shards(&self, caller: Caller) -> Result<DashboardReply> {
        let own = blocking(|| self.visible_schedules(&caller))?;
        let others = self.ask_other_shards::<DashboardReply>(Call::Schedules(caller), SHORT_CALL);
        let others = others.await?.into_iter().map(|(_, reply)| reply);
        let mut listed = Vec::new();
        let mut is_partial = false;
        let mut len = 0;
        for reply in [Ok(own)].into_iter().chain(others) {
            match reply {
                Ok(DashboardReply::Schedules { schedules, more })
                    if listed.len() < SCHEDULES_MAX && len <= SCHEDULES_LEN_MAX =>
                {
                    len += codec::encode(&schedules).len();
                    is_partial |= more;
                    listed.extend(schedules);
                }
                _ => is_partial = true,
            }
        }
        let more = is_partial || listed.len() > SCHEDULES_MAX;
        listed.truncate(SCHEDULES_MAX);
        let schedules = listed;
        Ok(DashboardReply::Schedules { schedules, more })
    }

    /// Lists a user's connection on the dashboard until the result is dropped.
    pub(in crate::serve) fn list_client(&self, peer: &Arc<Peer>) -> Option<clients::Listed<'_>> {
        self.state.dashboard.clients.add(peer)
    }

    /// The users' caching or lasting connections whose numbers are greater than `after`, in order.
    pub(in crate::serve) fn clients_after(&self, after: u64) -> Vec<(u64, Arc<Peer>)> {
        self.state.dashboard.clients.after(after)
    }
}
