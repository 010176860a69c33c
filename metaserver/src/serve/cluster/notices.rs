//! Answers the dataservers' polls. The shards are asked about due deletions once for all dataservers.

use super::ClusterService;
use crate::serve::requests::caller::Peer;
use crate::serve::shards::{Call, SHORT_CALL};
use crate::serve::workers::admission::generation;
use crate::serve::workers::gc::DueDisks;
use quarry_common::ids::ServerId;
use quarry_common::sync::lock;
use quarry_common::wire::meta::MetaReply;
use quarry_common::wire::meta::notices::Notices;
use quarry_common::wire::meta::scrub::ScrubReport;
use quarry_common::{Result, task};
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// How long the shards' answers are reused.
const FRESH_FOR: Duration = Duration::from_millis(400);

/// How long the poll that starts a refresh waits for it. A silent shard must not delay revocations.
const REFRESH_WAIT: Duration = Duration::from_millis(100);

/// The disks that have due chunks in any shard.
#[derive(Default)]
pub(super) struct Announcements {
    by_server: HashMap<ServerId, DueDisks>,
    refreshed_at: Option<Instant>,
    is_refreshing: bool,
}

impl Announcements {
    /// Returns whether the caller is to refresh them.
    fn begin_refresh(&mut self) -> bool {
        self.refreshed_at.is_none_or(|at| at.elapsed() >= FRESH_FOR)
            && !std::mem::replace(&mut self.is_refreshing, true)
    }
}

impl ClusterService {
    /// `Poll`: notes a dataserver's scrub reports, and returns its notices.
    pub(in crate::serve) async fn answer_poll(
        &self,
        peer: &Peer,
        reports: Vec<ScrubReport>,
    ) -> Result<MetaReply> {
        let server = peer.dataserver()?;
        if lock(&self.state.announcements).begin_refresh() {
            let refresh = task::spawn(self.clone().refresh_announcements());
            let _continues_if_late = tokio::time::timeout(REFRESH_WAIT, refresh).await;
        }
        self.consensus.read_barrier().await?;
        let term = self.consensus.leading().borrow().unwrap_or_default();
        let (account_changes, level) = generation(&*self.kv)?;
        let scrub = self.scrub_orders(peer, reports)?;
        let disks = lock(&self.state.announcements)
            .by_server
            .get(&server)
            .cloned();
        let DueDisks { due, urgent } = disks.unwrap_or_default();
        Ok(MetaReply::Notices(Notices {
            term,
            account_changes,
            level,
            scrub,
            due: Vec::from_iter(due),
            urgent: Vec::from_iter(urgent),
        }))
    }

    async fn refresh_announcements(self) {
        let mut replies = vec![self.own_due_disks().await];
        match self.ask_other_shards(Call::DueDisks, SHORT_CALL).await {
            Ok(others) => replies.extend(others.into_iter().map(|(_, reply)| reply)),
            Err(error) => replies.push(Err(error)),
        }
        let map = self.map();
        let mut by_server = HashMap::<ServerId, DueDisks>::new();
        let with_server = |disk| Some((map.topology.disks.get(&disk)?.server, disk));
        for reply in replies {
            let disks = reply.unwrap_or_else(|error| {
                tracing::debug!(%error, "skipping a shard's pending deletes");
                DueDisks::default()
            });
            for (server, disk) in disks.due.into_iter().filter_map(with_server) {
                by_server.entry(server).or_default().due.insert(disk);
            }
            for (server, disk) in disks.urgent.into_iter().filter_map(with_server) {
                by_server.entry(server).or_default().urgent.insert(disk);
            }
        }
        *lock(&self.state.announcements) = Announcements {
            by_server,
            refreshed_at: Some(Instant::now()),
            is_refreshing: false,
        };
    }
}
