//! Identifies the peer of a request, and the user whose permissions apply.

use super::Service;
use crate::session::InvalidationStreamId;
use crate::state::map_state::users;
use quarry_common::identity::{PeerName, Role};
use quarry_common::ids::{InodeId, ServerId, Uid};
use quarry_common::limits::{OPEN_FILE_TOKEN_LIFETIME, OPEN_FILE_TOKENS_MAX};
use quarry_common::net::Connection;
use quarry_common::time::Nanos;
use quarry_common::token::{CertificateHash, OpenFileToken};
use quarry_common::wire::meta::{Caller, User};
use quarry_common::{Code, Error, Result};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// The other end of a connection, from its certificate.
#[derive(Debug)]
pub struct Peer {
    /// Its name.
    pub name: PeerName,
    /// The hash of its certificate.
    pub certificate: CertificateHash,
    /// The connection.
    pub connection: Connection,
    /// The watch on the connection; 0: there was none.
    watch: AtomicU64,
    /// The user that it is, once that was looked up: users are never changed nor removed.
    known: OnceLock<User>,
}

fn refuse(peer: &Peer, what: &str) -> Error {
    Error::new(Code::WrongRole, format!("{} may not {what}", peer.name))
}

impl Peer {
    /// Of a connection.
    pub fn new(connection: Connection) -> Peer {
        Peer {
            name: connection.peer().clone(),
            certificate: connection.peer_hash(),
            connection,
            watch: AtomicU64::new(0),
            known: OnceLock::new(),
        }
    }

    /// The watch on the connection, which may have ended.
    pub fn watch(&self) -> Option<InvalidationStreamId> {
        match self.watch.load(Ordering::Acquire) {
            0 => None,
            watch => Some(InvalidationStreamId(watch)),
        }
    }

    /// There is a watch on the connection from now on.
    pub fn set_watch(&self, watch: InvalidationStreamId) {
        self.watch.store(watch.0, Ordering::Release);
    }

    /// The dataserver that it is.
    pub fn dataserver(&self) -> Result<ServerId> {
        if self.name.role != Role::Dataserver {
            return Err(refuse(self, "act as a dataserver"));
        }
        self.name.server_id()
    }

    /// The user that it is.
    pub fn user(&self) -> Result<&str> {
        if self.name.role != Role::User {
            return Err(refuse(
                self,
                "use the file system: a user certificate is required",
            ));
        }
        Ok(self.name.id())
    }
}

/// Seconds since 1970, as tokens have them.
pub(super) fn now_in_seconds() -> u64 {
    Nanos::now().parts().0.max(0).unsigned_abs()
}

impl Service {
    /// The user that a peer is.
    fn user<'a>(&self, peer: &'a Peer) -> Result<&'a User> {
        if let Some(user) = peer.known.get() {
            return Ok(user);
        }
        let name = peer.user()?;
        let user = users::user(&*self.kv, name)?.ok_or_else(|| {
            let text = format!("user '{name}' is not known to this cluster: an admin can add it with 'quarry user add {name}'");
            Error::new(Code::AccessDenied, text)
        })?;
        Ok(peer.known.get_or_init(|| user))
    }

    /// As whom a peer's requests are checked. Groups beyond the first are sorted out by the state machine.
    pub(super) fn caller(
        &self,
        peer: &Peer,
        act_as: Option<Caller>,
        opened: &[OpenFileToken],
    ) -> Result<Caller> {
        let user = self.user(peer)?;
        let own = Caller {
            uid: user.uid,
            gids: user.gids.clone(),
            superuser: user.admin,
            opened: self.opened(peer, opened),
        };
        match act_as {
            None => Ok(own),
            Some(other) if user.admin => Ok(Caller {
                opened: own.opened,
                ..other
            }),
            Some(Caller { uid: Uid(uid), .. }) => {
                let name = &user.name;
                let text = format!(
                    "'{name}' may not act as uid {uid}: only members of quarry-admin may do that"
                );
                Err(Error::new(Code::NotPermitted, text))
            }
        }
    }

    /// What a peer has open. An opening that is not good counts for nothing: the mode decides then.
    fn opened(&self, peer: &Peer, openings: &[OpenFileToken]) -> Vec<(InodeId, u8)> {
        let now = now_in_seconds();
        let good = openings.iter().take(OPEN_FILE_TOKENS_MAX).filter(|opening| {
            let is_good = opening.is_good(&self.opening_key, &peer.certificate, now);
            if !is_good {
                tracing::debug!(inode = %opening.inode, peer = %peer.name, "invalid open-file token");
            }
            is_good
        });
        good.map(|opening| (opening.inode, opening.may)).collect()
    }

    /// Signs an opening for a peer.
    pub(super) fn sign(&self, peer: &Peer, opening: OpenFileToken) -> OpenFileToken {
        let expires_at = now_in_seconds() + OPEN_FILE_TOKEN_LIFETIME.as_secs();
        opening.signed(&self.opening_key, &peer.certificate, expires_at)
    }

    /// Whether a peer is a member of `quarry-admin`.
    pub(super) fn check_admin(&self, peer: &Peer) -> Result<()> {
        let user = self.user(peer)?;
        if user.admin {
            return Ok(());
        }
        let text = format!(
            "'{}' is not a member of quarry-admin: use an admin's client file (--cluster FILE)",
            user.name
        );
        Err(Error::new(Code::NotPermitted, text))
    }
}
