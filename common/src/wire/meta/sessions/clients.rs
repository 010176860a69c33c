//! Requests that list and evict clients.

use super::lock::Lock;
use crate::ids::{InodeId, SessionId, Uid};
use crate::time::Nanos;
use crate::wire::origin::Origin;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::SocketAddr;
use xxhash_rust::xxh3::xxh3_64;

/// A request about the clients of one shard. The lists show other users' clients only to an admin.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ClientsOp {
    /// A page of the sessions after this one. → `Sessions`
    Sessions(SessionId),
    /// A page of the other connections to the leader of shard 0, after the one with this number. → `Connections`
    Connections(u64),
    /// Ends a session, unless it has ended. Only for admins. → `Evicted`
    Evict(SessionId),
    /// The holder of a conflicting lock. The caller must be allowed to lock the file. → `Holder`
    Holder(InodeId, Lock),
    /// Whether that holder may be dead, in which case the lock ends with its lease. → `IsHolderSilent`
    IsHolderSilent(InodeId, Lock),
    /// The work of the leader since this connection last asked. The first request starts the count. Only for admins.
    /// → `Activity`
    Activity,
}

/// The longest pause between two requests for [`Activity`]. The leader stops counting after it.
pub const ACTIVITY_PAUSE_MAX: std::time::Duration = std::time::Duration::from_secs(120);

/// The file system requests of one user, machine or directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    pub reads: u64,
    pub changes: u64,
    /// The time that the leader took to answer them, with its waits.
    pub micros: u64,
    /// The bytes whose locations were looked up for reading.
    pub read_bytes: u64,
    /// The bytes that were committed to files.
    pub written_bytes: u64,
}

impl Load {
    pub fn add(&mut self, other: Load) {
        self.reads += other.reads;
        self.changes += other.changes;
        self.micros += other.micros;
        self.read_bytes = self.read_bytes.saturating_add(other.read_bytes);
        self.written_bytes = self.written_bytes.saturating_add(other.written_bytes);
    }
}

/// The busiest users, machines and directories of one shard.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Activity {
    /// The length of the period. 0 if the count has just started.
    pub millis: u64,
    pub users: Vec<(Uid, Load)>,
    pub machines: Vec<(String, Load)>,
    pub directories: Vec<(InodeId, Load)>,
}

/// The reply to a [`ClientsOp`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ClientsReply {
    /// Sessions in the order of their ids. An empty page ends the list.
    Sessions(Vec<SessionInfo>),
    /// Connections in the order of their numbers. An empty page ends the list.
    Connections(Vec<(u64, Remote)>),
    /// The session has ended.
    Evicted,
    /// A phrase for an error message, such as "locked by process 7 on web-3", unless the lock is free.
    Holder(Option<String>),
    /// `None` if the lock is free.
    IsHolderSilent(Option<bool>),
    Activity(Activity),
}

/// The client at the other end of a connection.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Remote {
    /// The user in its certificate.
    pub user: String,
    /// The client's IP address and port, as the leader sees them.
    pub address: String,
    /// The client's release.
    pub version: String,
    /// `None` before release 0.4.0.
    pub origin: Option<Origin>,
}

impl Remote {
    /// The client's id. It depends on the user, so that no client can pose as part of another user's.
    pub fn id(&self) -> ClientTag {
        match &self.origin {
            Some(origin) => ClientTag::of(&format!("{} {}", self.user, origin.process)),
            // A client dials all servers from one socket.
            None => ClientTag::of(&format!("{} {}", self.user, self.address)),
        }
    }

    /// The host name, or the IP address of a client that has announced none.
    pub fn machine(&self) -> String {
        match (&self.origin, self.address.parse::<SocketAddr>()) {
            (Some(origin), _) if !origin.machine.is_empty() => origin.machine.clone(),
            (_, Ok(address)) => address.ip().to_string(),
            (_, Err(_)) => self.address.clone(),
        }
    }
}

/// An open session.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SessionInfo {
    /// The session's id.
    pub session: SessionId,
    /// The user who opened it.
    pub user: String,
    /// When it was opened.
    pub opened: Nanos,
    /// The client that renewed it last. `None` until this leader has heard from it.
    pub remote: Option<Remote>,
    /// Milliseconds since the last renewal, or since this leader took over.
    pub silent_ms: u64,
    /// The open files at the last renewal. `None` until this leader has had one.
    pub open: Option<Vec<InodeId>>,
    /// The session's locks.
    pub locks: Vec<(InodeId, Lock)>,
}

/// The id of a client in listings and messages: 12 hexadecimal digits. Every shard derives the same one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientTag(u64);

impl ClientTag {
    fn of(text: &str) -> ClientTag {
        ClientTag(xxh3_64(text.as_bytes()) >> 16)
    }

    /// The id of a session's client. One that is not known yet gets a provisional id.
    pub fn of_session(session: SessionId, remote: Option<&Remote>) -> ClientTag {
        remote.map_or_else(|| ClientTag::of(&session.to_string()), Remote::id)
    }
}

impl fmt::Display for ClientTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:012x}", self.0)
    }
}

impl std::str::FromStr for ClientTag {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<ClientTag, Self::Err> {
        let id = u64::from_str_radix(text.trim(), 16).map(ClientTag);
        id.map_err(|_| "expected an ID from 'quarry sessions', such as 3f9c01d27ab4")
    }
}
