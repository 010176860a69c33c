//! Lists the cluster's clients by merging the sessions of all shards, and evicts them.

use crate::client::Client;
use crate::meta::expect_reply;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, SessionId, ShardId};
use quarry_common::limits::SESSION_RENEW_EVERY;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::clients::{ClientTag, ClientsOp, ClientsReply, Remote, SessionInfo};
use quarry_common::wire::meta::{AdminOp, Lock};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Most clients report to a new leader within this time, so a listing waits that long for them.
const MOST_REPORT_WITHIN: Duration = Duration::from_secs(3);

/// Every live client reports to a new leader within this time.
const ALL_REPORT_WITHIN: Duration = SESSION_RENEW_EVERY.saturating_add(MOST_REPORT_WITHIN);

/// The interval between listings while waiting for those reports.
const POLL_EVERY: Duration = Duration::from_millis(500);

/// The paths in one request. The reply holds them unless they average more than 16 KiB.
const PATHS_AT_ONCE: usize = 128;

/// A client, with its sessions in all shards.
#[derive(Clone, Debug)]
pub struct ClientInfo {
    /// The client's id.
    pub id: ClientTag,
    /// The user in its certificate.
    pub user: String,
    /// `None` for a session whose client has not reported to a new leader yet.
    pub remote: Option<Remote>,
    /// The client's sessions. A client that has only read briefly has none.
    pub sessions: Vec<SessionInfo>,
}

impl ClientInfo {
    /// The files that the client had open at its last renewals, or has locked. `None` until every session has reported.
    pub fn open_files(&self) -> Option<Vec<InodeId>> {
        let mut all: Vec<InodeId> = self.locks().map(|(inode, _)| *inode).collect();
        for session in &self.sessions {
            all.extend(session.open.as_ref()?);
        }
        all.sort_unstable();
        all.dedup();
        (!self.sessions.is_empty()).then_some(all)
    }

    /// The locks of all the client's sessions.
    pub fn locks(&self) -> impl Iterator<Item = &(InodeId, Lock)> {
        self.sessions.iter().flat_map(|session| &session.locks)
    }

    /// The time since it last renewed a session, if that is known.
    pub fn silent_for(&self) -> Option<Duration> {
        let known = self.sessions.iter().filter(|one| one.remote.is_some());
        known.map(|one| Duration::from_millis(one.silent_ms)).min()
    }

    /// Whether `id` is its id, or was its provisional id.
    fn has_id(&self, id: ClientTag) -> bool {
        let had_it = |one: &SessionInfo| ClientTag::of_session(one.session, None) == id;
        self.id == id || self.sessions.iter().any(had_it)
    }

    /// Whether it is unknown to a leader that has led for less than `time`.
    fn may_report_within(&self, time: Duration) -> bool {
        let is_recent = |one: &SessionInfo| Duration::from_millis(one.silent_ms) < time;
        self.remote.is_none() && self.sessions.iter().any(is_recent)
    }
}

/// The result of [`Client::evict`].
#[derive(Clone, Debug)]
pub struct Eviction {
    /// The client, with the sessions that were ended.
    pub client: ClientInfo,
    /// Sessions of the same user whose client a new leader does not know. They may belong to the evicted one.
    pub unidentified: Vec<ClientTag>,
}

/// Groups sessions and connections by their clients.
fn merge(sessions: Vec<SessionInfo>, connections: Vec<Remote>) -> Vec<ClientInfo> {
    let mut clients = BTreeMap::new();
    let new = |id, user: &str, remote: Option<&Remote>| ClientInfo {
        id,
        user: user.to_owned(),
        remote: remote.cloned(),
        sessions: Vec::new(),
    };
    for remote in connections {
        clients.insert(remote.id(), new(remote.id(), &remote.user, Some(&remote)));
    }
    for session in sessions {
        let remote = session.remote.as_ref();
        let id = ClientTag::of_session(session.session, remote);
        let client = clients
            .entry(id)
            .or_insert_with(|| new(id, &session.user, remote));
        client.sessions.push(session);
    }
    clients.into_values().collect()
}

impl Client {
    /// Returns the clients that have a session or a connection: all for an admin, otherwise the user's own.
    ///
    /// # Errors
    /// `NotSupported` if a leader runs a release before 0.4.0; otherwise the same as [`Client::admin_in`].
    #[doc(hidden)]
    pub async fn list_clients(&self) -> Result<Vec<ClientInfo>> {
        self.clients_after_reports(MOST_REPORT_WITHIN, |_| true)
            .await
    }

    /// Ends a client's sessions in all shards, which releases its locks. The client may open new sessions.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is an admin; `NotFound`; otherwise the same as [`Client::list_clients`].
    #[doc(hidden)]
    pub async fn evict(&self, id: ClientTag) -> Result<Eviction> {
        if !self.user().await?.admin {
            // Let the leader refuse, so that the audit log has the attempt.
            self.evict_session(SessionId::NONE).await?;
        }
        let is_there = |all: &[ClientInfo]| all.iter().any(|client| client.has_id(id));
        let all = self
            .clients_after_reports(ALL_REPORT_WITHIN, |all| !is_there(all))
            .await?;
        let Some(mut client) = all.iter().find(|client| client.has_id(id)).cloned() else {
            let text = format!("no client has the ID {id}: 'quarry sessions' lists the clients");
            return Err(Error::new(Code::NotFound, text));
        };
        for session in &client.sessions {
            self.evict_session(session.session).await?;
        }
        // A new leader may not know yet that a further session belongs to this client.
        let id = client.id;
        let user = client.user.clone();
        let is_suspect =
            |other: &ClientInfo| other.remote.is_none() && other.user == user && other.id != id;
        let suspects = all.iter().filter(|other| is_suspect(other));
        let suspects: Vec<ClientTag> = suspects.map(|other| other.id).collect();
        let mut unidentified = Vec::new();
        if !suspects.is_empty() {
            let later =
                self.clients_after_reports(ALL_REPORT_WITHIN, |all| all.iter().any(is_suspect));
            for other in later.await? {
                if is_suspect(&other) {
                    unidentified.push(other.id);
                }
                for session in other.sessions.into_iter().filter(|_| other.id == id) {
                    if suspects.contains(&ClientTag::of_session(session.session, None)) {
                        self.evict_session(session.session).await?;
                        client.sessions.push(session);
                    }
                }
            }
        }
        Ok(Eviction {
            client,
            unidentified,
        })
    }

    /// Returns the absolute paths of those inodes that have a name which the caller may see.
    ///
    /// # Errors
    /// Same as [`Client::read`].
    #[doc(hidden)]
    pub async fn visible_paths(
        &self,
        mut inodes: Vec<InodeId>,
    ) -> Result<BTreeMap<InodeId, Vec<u8>>> {
        inodes.sort_unstable();
        inodes.dedup();
        let mut found = BTreeMap::new();
        for some in inodes.chunks(PATHS_AT_ONCE) {
            let paths = match self.paths(InodeId::ROOT, some).await {
                Err(error) if error.code == Code::TooBig => continue,
                paths => paths?,
            };
            for (inode, path) in some.iter().zip(paths) {
                found.extend(path.map(|path| (*inode, [b"/", path.as_slice()].concat())));
            }
        }
        Ok(found)
    }

    /// Describes the holder of a lock that conflicts with `lock`, as in "locked by process 7 on web-3", if known.
    pub(crate) async fn lock_holder(&self, inode: InodeId, lock: Lock) -> Option<String> {
        match self
            .clients_op(inode.shard(), ClientsOp::Holder(inode, lock))
            .await
        {
            Ok(ClientsReply::Holder(holder)) => holder,
            _ => None,
        }
    }

    /// Waits while a client that may be dead holds a lock that conflicts with `lock`, at most until its lease ends.
    pub(crate) async fn outlast_silent_holder(
        &self,
        inode: InodeId,
        lock: Lock,
        name: &str,
    ) -> Result<()> {
        for round in 0.. {
            match self
                .clients_op(inode.shard(), ClientsOp::IsHolderSilent(inode, lock))
                .await
            {
                Ok(ClientsReply::IsHolderSilent(Some(true))) => {}
                Err(error) if error.code != Code::NotSupported => return Err(error),
                _ => break,
            }
            if round == 0 {
                tracing::warn!(
                    "{name}: its writer does not respond: waiting until that writer's lease ends"
                );
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
        Ok(())
    }

    /// Lists the clients. While the list `is_lacking`, gives them up to `time` to report to a new leader.
    async fn clients_after_reports(
        &self,
        time: Duration,
        is_lacking: impl Fn(&[ClientInfo]) -> bool,
    ) -> Result<Vec<ClientInfo>> {
        let started = Instant::now();
        loop {
            let all = merge(self.all_sessions().await?, self.all_connections().await?);
            let may_improve = all.iter().any(|client| client.may_report_within(time));
            if !may_improve || !is_lacking(&all) || started.elapsed() >= time {
                return Ok(all);
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
    }

    async fn all_sessions(&self) -> Result<Vec<SessionInfo>> {
        let mut all = Vec::new();
        for shard in (0..self.shard_count().await?).map(ShardId) {
            let mut next = Some(SessionId::NONE);
            while let Some(after) = next {
                let reply = self.clients_op(shard, ClientsOp::Sessions(after)).await?;
                let page = expect_reply!(reply, ClientsReply::Sessions(page) => page, "sessions")?;
                next = page.last().map(|last| last.session);
                all.extend(page);
            }
        }
        Ok(all)
    }

    async fn all_connections(&self) -> Result<Vec<Remote>> {
        let mut all = Vec::new();
        let mut next = Some(0);
        while let Some(after) = next {
            let reply = self
                .clients_op(ShardId::FIRST, ClientsOp::Connections(after))
                .await?;
            let page =
                expect_reply!(reply, ClientsReply::Connections(page) => page, "connections")?;
            next = page.last().map(|(number, _)| *number);
            all.extend(page.into_iter().map(|(_, remote)| remote));
        }
        Ok(all)
    }

    async fn evict_session(&self, session: SessionId) -> Result<()> {
        let reply = self
            .clients_op(session.shard(), ClientsOp::Evict(session))
            .await?;
        expect_reply!(reply, ClientsReply::Evicted => (), "confirmation of the eviction")
    }

    async fn clients_op(&self, shard: ShardId, op: ClientsOp) -> Result<ClientsReply> {
        let reply = self.admin_in(shard, AdminOp::Clients(op)).await?;
        expect_reply!(reply, AdminReply::Clients(reply) => reply, "a reply about clients")
    }
}
