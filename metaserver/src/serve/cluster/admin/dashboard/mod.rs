//! Answers the requests of the web dashboard, which is a client of the cluster. Nothing here visits files or chunks.

mod clients;
mod samples;

use crate::raft::blocking;
use crate::serve::Service;
use crate::serve::requests::caller::Peer;
use crate::serve::shards::{Call, SHORT_CALL};
use crate::state::accounts;
use crate::state::read::{self, PathEnd};
use crate::state::schedules::schedules;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::Caller;
use quarry_common::wire::meta::dashboard::{
    DashboardOp, DashboardReply, LinkIssuer, ListedSchedule, SCHEDULES_MAX,
};
use quarry_common::{Code, Result, codec};
use std::sync::{Arc, Mutex, OnceLock};

/// A list of schedules ends after this many bytes of paths and messages.
const SCHEDULES_LEN_MAX: usize = 1 << 20;

/// Holds the dashboard of this process once it has started. It outlives a restart of the [`Service`].
pub(crate) type DashboardSlot = Arc<OnceLock<Arc<dyn LinkIssuer>>>;

/// A metaserver's in-memory state for dashboards.
#[derive(Default)]
pub(in crate::serve) struct DashboardState {
    local: DashboardSlot,
    pub(in crate::serve) clients: clients::Clients,
    history: Mutex<samples::History>,
}

impl Service {
    /// Lets users log in to the dashboard in `slot`.
    pub(crate) fn with_dashboard(mut self, slot: DashboardSlot) -> Service {
        self.dashboard.local = slot;
        self
    }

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
                let dashboard = self.dashboard.local.get();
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
                Ok(self.dashboard.clients.list(only))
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
        let accounts = match known == Some(changes) {
            true => None,
            false => Some((changes, Box::new(blocking(|| accounts::all(&*view))?))),
        };
        let samples = self.load_history().after(after);
        Ok(DashboardReply::Poll { samples, accounts })
    }

    async fn schedules_of_all_shards(&self, caller: Caller) -> Result<DashboardReply> {
        let own = blocking(|| self.visible_schedules(&caller))?;
        let others = self.ask_other_shards::<DashboardReply>(Call::Schedules(caller), SHORT_CALL);
        let others = others.await?.into_iter().map(|(_, reply)| reply);
        let (mut listed, mut is_partial, mut len) = (Vec::new(), false, 0);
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

    /// This shard's schedules in directories that `caller` may enter.
    pub(in crate::serve) fn visible_schedules(&self, caller: &Caller) -> Result<DashboardReply> {
        let view = self.kv.view();
        let (mut listed, mut len, mut more) = (Vec::new(), 0, false);
        for (dir, number, record) in schedules(&*view, None)? {
            let path = match self.path_of(dir) {
                Err(error) if error.code == Code::NotFound => continue,
                path => path?,
            };
            // The final dot makes the walk check the directory itself too.
            let (inside, end) = (
                [&path[..], b"/."].concat(),
                PathEnd::Existing { follow: false },
            );
            if !caller.superuser && read::resolve(&*view, caller, &inside, end).is_err() {
                continue;
            }
            if listed.len() == SCHEDULES_MAX || len > SCHEDULES_LEN_MAX {
                more = true;
                break;
            }
            len += path.len() + record.failed.as_ref().map_or(0, String::len);
            let has_backup = record.backed_up != number;
            listed.push(ListedSchedule {
                path,
                backed_up: has_backup.then(|| record.backed_up.time()),
                schedule: record.told(dir, number),
            });
        }
        let schedules = listed;
        Ok(DashboardReply::Schedules { schedules, more })
    }
}
