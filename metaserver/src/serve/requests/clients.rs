//! Lists and evicts the clients of one shard.

use super::caller::Peer;
use super::holders::remote;
use crate::serve::ShardService;
use crate::session::{LockQueueId, LockRequest};
use quarry_common::Result;
use quarry_common::ids::{InodeId, SessionId, Version};
use quarry_common::sync::lock;
use quarry_common::wire::meta::clients::{ClientsOp, ClientsReply, SessionInfo};
use quarry_common::wire::meta::{Caller, Lock, Read, ReadReply, View};
use quarry_metaserver_state::engine::callers;
use quarry_metaserver_state::format::held_lock::HeldBy;
use quarry_metaserver_state::format::keys::{self, SessionKey};
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_state::sessions::{locks, session};
use quarry_metaserver_store::{Family, KvRead, blocking, read_all};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::Instant;

/// The limit on sessions or connections in a page. Each takes less than 1 KiB without its files.
const PAGE_CLIENTS_MAX: usize = 1_000;

/// A page ends once it has this many open files and locks. With the largest session after them, they take 2.3 MB.
const PAGE_FILES_MAX: usize = 20_000;

/// The locks of a session. `files` caches the locks of each file, which thousands of sessions may share.
pub(super) fn locks_of(
    state: &dyn KvRead,
    session: SessionId,
    files: &mut HashMap<LockQueueId, Vec<HeldBy>>,
) -> Result<Vec<(InodeId, Lock)>> {
    let mut found = Vec::new();
    if !locks::has_any(state, session)? {
        return Ok(found);
    }
    let prefix = keys::session_prefix(session);
    let parts = read_all(state, Family::Sessions, &prefix, |key, _| {
        keys::parse_session(key)
    })?;
    for (_, part) in parts {
        if let SessionKey::Locked(inode, kind) = part {
            let all = match files.entry((inode, kind)) {
                Entry::Occupied(all) => all.into_mut(),
                Entry::Vacant(slot) => slot.insert(locks::held(state, inode, kind)?),
            };
            let own = all.iter().filter(|held| held.holder.0 == session);
            found.extend(own.map(|held| (inode, held.told().lock)));
        }
    }
    Ok(found)
}

impl ShardService {
    pub(super) async fn clients_op(
        self: &Arc<Self>,
        peer: &Peer,
        act_as: Option<Caller>,
        op: ClientsOp,
    ) -> Result<ClientsReply> {
        let _admitted = self.handlers.queues.read(self.share(peer, None)).await?;
        self.consensus.read_barrier().await?;
        let own = peer.user()?;
        let is_admin = self.caller(peer, None, &[])?.superuser;
        // The leader's own sessions have no user.
        let is_visible = |user: &str| user == own || (is_admin && !user.is_empty());
        match op {
            ClientsOp::Sessions(after) => {
                let page = blocking(|| self.sessions_after(after, &is_visible))?;
                // A loss of the leadership clears the leases, and their sessions would be missing.
                self.check_leading()?;
                Ok(ClientsReply::Sessions(page))
            }
            ClientsOp::Connections(after) => {
                let peers = self.cluster().map(|cluster| cluster.clients_after(after));
                let peers = peers.into_iter().flatten();
                let page = peers
                    .filter(|(_, other)| other.client != peer.client && is_visible(other.name.id()))
                    .filter(|(_, other)| !other.connection.is_closed())
                    .take(PAGE_CLIENTS_MAX)
                    .map(|(number, other)| (number, remote(&other.connection)));
                Ok(ClientsReply::Connections(page.collect()))
            }
            ClientsOp::Activity => self.activity(peer).map(ClientsReply::Activity),
            ClientsOp::Evict(session) => {
                self.check_admin(peer)?;
                self.evict(session).await?;
                Ok(ClientsReply::Evicted)
            }
            ClientsOp::IsHolderSilent(inode, wanted) => {
                let read = Read::Blocker {
                    view: View::Live,
                    inode,
                    session: SessionId::NONE,
                    lock: wanted,
                };
                let caller = self.caller(peer, act_as, &[])?;
                Ok(ClientsReply::IsHolderSilent(
                    match self.read_state(&*self.kv.view(), peer, &caller, &read)? {
                        ReadReply::Blocker(Some(held)) => Some(
                            !lock(&self.handlers.client_liveness)
                                .is_heard(held.session, Instant::now()),
                        ),
                        _ => None,
                    },
                ))
            }
            ClientsOp::Holder(inode, lock) => {
                let caller = self.caller(peer, act_as, &[])?;
                let session = SessionId::NONE;
                let wanted = LockRequest {
                    session,
                    inode,
                    lock,
                };
                self.lock_holder(peer, &caller, wanted)
                    .map(ClientsReply::Holder)
            }
        }
    }

    fn sessions_after(
        &self,
        after: SessionId,
        is_visible: &dyn Fn(&str) -> bool,
    ) -> Result<Vec<SessionInfo>> {
        let view = self.kv.view();
        let mut page = Vec::new();
        let mut file_count = 0;
        let mut files = HashMap::new();
        for (session, record) in session::all(&*view)? {
            if session <= after || !is_visible(&record.user) {
                continue;
            }
            // A session without a lease is just being opened or ended.
            let Some((renewed_at, mut open)) = self.leases().report(session) else {
                continue;
            };
            if let Some(open) = &mut open {
                open.retain(|inode| inode.shard() == self.shard());
                open.sort_unstable();
            }
            let locks = locks_of(&*view, session, &mut files)?;
            file_count += locks.len() + open.as_ref().map_or(0, Vec::len);
            page.push(SessionInfo {
                session,
                user: record.user,
                opened: record.opened.time(),
                remote: self.connection_of(session).as_ref().map(remote),
                silent_ms: renewed_at.elapsed().as_millis() as u64,
                open,
                locks,
            });
            if page.len() >= PAGE_CLIENTS_MAX || file_count >= PAGE_FILES_MAX {
                break;
            }
        }
        Ok(page)
    }

    /// Ends a session as if its lease had expired, and keeps its client from reacquiring the locks.
    async fn evict(&self, session: SessionId) -> Result<()> {
        let Some(record) = callers::find(&*self.kv, session)? else {
            return Ok(());
        };
        let machine = self.machine_of(session)?;
        let connection = self.connection_of(session);
        tracing::info!(%session, "evicting a client on {machine}");
        let locks = blocking(|| locks_of(&*self.kv.view(), session, &mut HashMap::new()))?;
        lock(&self.handlers.evicted_locks).handle_evicted(record.certificate, session, &locks);
        let end = Action::EndSession {
            session,
            lost: true,
        };
        self.propose(Version::default(), end).await?;
        if let Some(connection) = connection {
            connection.close("an admin has evicted this client");
        }
        self.handle_ended(session)
    }
}
