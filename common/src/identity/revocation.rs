//! The list of revoked certificates.

use super::credential::Credential;
use super::name::Role;
use crate::error::{Code, Error, Result};
use crate::ids::ServerId;
use crate::time::Nanos;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// For each revoked peer, the time up to which its certificates were issued. A certificate that is issued later is
/// valid, and a renewal counts as issued when its first certificate was.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocations {
    /// By `ROLE/ID`.
    issued_until: BTreeMap<String, Nanos>,
    /// Dataservers that were removed from the cluster. No certificate of theirs is valid, whenever it was issued.
    removed: BTreeSet<ServerId>,
}

/// The error that a removed dataserver gets.
pub fn removed_dataserver(server: ServerId) -> Error {
    let text = format!(
        "dataserver {server} was removed from the cluster: to use its machine again, empty its data \
         directories and join as a new server ('quarry cluster join-token')"
    );
    Error::new(Code::WrongRole, text)
}

impl Revocations {
    /// Revokes the peer's certificates that were issued at or before `until`.
    pub fn insert(&mut self, role: Role, id: &str, until: Nanos) {
        let entry = self.issued_until.entry(format!("{role}/{id}"));
        let known = entry.or_insert(until);
        *known = until.max(*known);
    }

    /// Refuses a dataserver for good.
    pub fn insert_removed(&mut self, server: ServerId) {
        self.removed.insert(server);
    }

    /// The time up to which the peer's certificates are revoked, if any are.
    pub fn get(&self, role: Role, id: &str) -> Option<Nanos> {
        self.issued_until.get(&format!("{role}/{id}")).copied()
    }

    /// Checks that a certificate is not revoked.
    ///
    /// # Errors
    /// `WrongRole`, with the way to get a new certificate.
    pub fn check(&self, credential: &Credential) -> Result<()> {
        let role = credential.name.role;
        let id = credential.name.id();
        if role == Role::Dataserver
            && let Ok(server) = credential.name.server_id()
            && self.removed.contains(&server)
        {
            return Err(removed_dataserver(server));
        }
        let Some(until) = self
            .get(role, id)
            .filter(|until| credential.issued <= *until)
        else {
            return Ok(());
        };
        // Rounded up, so that a certificate issued after the time shown is valid.
        let at = jiff::Timestamp::from_second(until.parts().0 + 1).unwrap_or_default();
        let text = match role {
            Role::User => format!(
                "the certificate of user '{id}' was revoked at {at}: ask an admin for a new client \
                 file ('quarry user renew {id}')"
            ),
            Role::Metaserver | Role::Dataserver | Role::Join => format!(
                "the certificate of {role} {id} was revoked at {at}: issue a new one with 'quarry \
                 cert issue'"
            ),
        };
        Err(Error::new(Code::WrongRole, text))
    }
}
