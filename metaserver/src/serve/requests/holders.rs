//! Tracks which client holds each session, and reports it to the clients that wait for its locks.
//!
//! A session belongs to the process that renewed it last, because a mount can hand its sessions to a successor.

use super::caller::Peer;
use crate::serve::ShardService;
use crate::session::LockRequest;
use quarry_common::ids::SessionId;
use quarry_common::locks::LockMode;
use quarry_common::net::Connection;
use quarry_common::sync::lock;
use quarry_common::wire::meta::clients::{ClientTag, Remote};
use quarry_common::wire::meta::{Caller, Read, ReadReply, View};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::engine::callers;
use quarry_metaserver_state::sessions::locks::has_any;
use std::time::Instant;

/// Describes the client at the other end of a connection.
pub(super) fn remote(connection: &Connection) -> Remote {
    Remote {
        user: connection.peer().id().to_owned(),
        address: connection.remote_address().to_string(),
        version: connection.peer_build().version.clone(),
        origin: connection.peer_origin().cloned(),
    }
}

/// How a client has used a session.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Contact {
    /// The client has opened or renewed the session.
    Renewal,
    /// The client has a lock or a delegation. Others may wait for those, so its death should be noticed early.
    Holding,
}

impl ShardService {
    /// Records the connection on which a session was used, unless the session has passed to another process.
    pub(super) fn note_contact(&self, peer: &Peer, session: SessionId, contact: Contact) {
        // Held throughout, so that no record outlives the lease.
        let leases = self.leases();
        if !leases.is_of(session, peer.certificate) {
            return;
        }
        let process = |of: &Connection| of.peer_origin().map(|origin| origin.process);
        let mut holders = lock(&self.handlers.holders);
        let holder = holders
            .entry(session)
            .or_insert_with(|| peer.connection.clone());
        if process(holder) == process(&peer.connection) {
            holder.clone_from(&peer.connection);
        } else if contact == Contact::Renewal {
            holder.clone_from(&peer.connection);
            // The new process does not poll yet.
            lock(&self.handlers.contentions).remove(&session);
        }
        let mut liveness = lock(&self.handlers.client_liveness);
        if contact == Contact::Holding || liveness.contains(session) {
            liveness.handle_spoke(session, holder.clone(), Instant::now());
        }
    }

    /// Tracks the liveness of a renewed session that holds locks. A new leader learns of lock holders this way.
    pub(super) fn handle_renewed(&self, peer: &Peer, session: SessionId) -> Result<()> {
        if has_any(&*self.kv, session)? {
            self.note_contact(peer, session, Contact::Holding);
        }
        Ok(())
    }

    /// The connection of a session's client, if this leader has heard from it.
    pub(super) fn connection_of(&self, session: SessionId) -> Option<Connection> {
        lock(&self.handlers.holders).get(&session).cloned()
    }

    /// Names a session's machine, user and client id, as in "web-3 (user 'ann', client 3f9c01d27ab4)".
    pub(super) fn machine_of(&self, session: SessionId) -> Result<String> {
        let remote = self.connection_of(session).as_ref().map(remote);
        let id = ClientTag::of_session(session, remote.as_ref());
        let (machine, user) = match remote {
            Some(remote) => (remote.machine(), remote.user),
            None => (
                "a machine that the new leader has not heard from yet".to_owned(),
                callers::find(&*self.kv, session)?.map_or_else(String::new, |record| record.user),
            ),
        };
        Ok(format!("{machine} (user '{user}', client {id})"))
    }

    /// Describes the holder of a lock that blocks `wanted`, if there is one.
    ///
    /// # Errors
    /// `AccessDenied` unless the caller may lock the file.
    pub(super) fn lock_holder(
        &self,
        peer: &Peer,
        caller: &Caller,
        wanted: LockRequest,
    ) -> Result<Option<String>> {
        let LockRequest {
            session,
            inode,
            mut lock,
        } = wanted;
        // A shared request can also wait behind an exclusive one, and thus for the holders of shared locks.
        for (mode, queue) in [
            (lock.mode, ""),
            (LockMode::Exclusive, ", and earlier requests are waiting"),
        ] {
            lock.mode = mode;
            let read = Read::Blocker {
                view: View::Live,
                inode,
                session,
                lock,
            };
            if let ReadReply::Blocker(Some(held)) =
                self.read_state(&*self.kv.view(), peer, caller, &read)?
            {
                let how = match held.lock.mode {
                    LockMode::Shared => "locked (shared)",
                    LockMode::Exclusive => "locked",
                };
                let pid = held.lock.pid;
                let machine = self.machine_of(held.session)?;
                return Ok(Some(format!("{how} by process {pid} on {machine}{queue}")));
            }
        }
        Ok(None)
    }

    /// Names the holder in the refusal of a lock. The state machine cannot, because machines are not replicated.
    pub(super) fn name_holder(
        &self,
        peer: &Peer,
        request: Option<(Caller, LockRequest)>,
        refusal: Error,
    ) -> Error {
        let request = request.filter(|_| refusal.code == Code::Locked);
        let holder =
            request.and_then(|(caller, wanted)| self.lock_holder(peer, &caller, wanted).ok()?);
        holder.map_or(refusal, |text| Error::new(Code::Locked, text))
    }
}
