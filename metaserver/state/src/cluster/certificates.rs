//! Records the certificates that the cluster has issued or seen, from feature level 2.
//!
//! There is one record for each user and dataserver, in the family `servers` under `certificate/ROLE/ID`. Certificates
//! that are issued offline appear when they are first used.

use super::accounts::revoked_until;
use crate::engine::txn::{Txn, load};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::Record;
use quarry_common::identity::{Credential, Role, Validity};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::certificate::Known;
use quarry_common::{Error, Result};
use quarry_metaserver_store::{Family, KvRead};
use serde::{Deserialize, Serialize};

/// A change to the records of issued certificates.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// Records a certificate. Does nothing when repeated.
    Record {
        /// The holder's role, as in its name.
        role: String,
        /// The holder's id.
        id: String,
        /// The certificate.
        certificate: KnownCertificate,
    },
}

/// The dates of one certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownCertificate {
    /// When its key was first certified.
    pub issued: Nanos,
    /// When it expires and when it is renewed.
    pub validity: Validity,
}

/// `servers`: the certificates of one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificatesRecord {
    /// The latest issue time of any of them. A revocation must reach at least this far.
    pub newest_issued: Nanos,
    /// The certificate that expires last, preferring those that are not revoked.
    pub longest: KnownCertificate,
}

impl Record for CertificatesRecord {
    const WHAT: &'static str = "a peer's certificates";
}

impl CertificatesRecord {
    fn with(self, seen: KnownCertificate, revoked_until: Option<Nanos>) -> CertificatesRecord {
        let rank =
            |one: KnownCertificate| (Some(one.issued) > revoked_until, one.validity.expires_at);
        CertificatesRecord {
            newest_issued: self.newest_issued.max(seen.issued),
            longest: if rank(seen) > rank(self.longest) { seen } else { self.longest },
        }
    }
}

fn key(role: Role, id: &str) -> Vec<u8> {
    format!("certificate/{role}/{id}").into_bytes()
}

fn record(state: &dyn KvRead, role: Role, id: &str) -> Result<Option<CertificatesRecord>> {
    load(state, Family::Servers, &key(role, id))
}

/// The latest issue time of a peer's known certificates.
pub fn newest_issued(state: &dyn KvRead, role: Role, id: &str) -> Result<Option<Nanos>> {
    Ok(record(state, role, id)?.map(|record| record.newest_issued))
}

/// The peer's known certificate that expires last, preferring those that are not revoked.
pub fn longest_valid(state: &dyn KvRead, role: Role, id: &str) -> Result<Option<KnownCertificate>> {
    Ok(record(state, role, id)?.map(|record| record.longest))
}

/// The recorded dates of a peer's certificate, unless it is revoked.
pub fn known(state: &dyn KvRead, role: Role, id: &str) -> Result<Known> {
    let revoked_until = revoked_until(state, role, id)?;
    Ok(match longest_valid(state, role, id)? {
        Some(one) if Some(one.issued) > revoked_until => Known::Dates(one.validity),
        _ if revoked_until.is_some() => Known::Revoked,
        _ => Known::Nothing,
    })
}

/// The command that records a certificate, or `None` if the state has nothing to learn from it.
pub fn change_for(state: &dyn KvRead, credential: &Credential) -> Result<Option<Change>> {
    let role = credential.name.role;
    let id = credential.name.id();
    let certificate = KnownCertificate {
        issued: credential.issued,
        validity: credential.validity(),
    };
    let change = updated(state, role, id, certificate)?.map(|_| Change::Record {
        role: role.to_string(),
        id: id.to_owned(),
        certificate,
    });
    Ok(change)
}

/// A peer's record with `seen` in it, if that changes the record.
fn updated(
    state: &dyn KvRead,
    role: Role,
    id: &str,
    seen: KnownCertificate,
) -> Result<Option<CertificatesRecord>> {
    let Some(old) = record(state, role, id)? else {
        return Ok(Some(CertificatesRecord {
            newest_issued: seen.issued,
            longest: seen,
        }));
    };
    let new = old.with(seen, revoked_until(state, role, id)?);
    Ok((new != old).then_some(new))
}

pub(super) fn forget_all(txn: &mut Txn<'_>) -> OpResult<()> {
    super::copies::clear(txn, Family::Servers, b"certificate/")
}

/// Applies a change.
pub fn apply(txn: &mut Txn<'_>, change: Change) -> OpResult<()> {
    let Change::Record {
        role,
        id,
        certificate,
    } = change;
    let role = Role::ALL.into_iter().find(|known| known.as_str() == role);
    let role = role
        .ok_or_else(|| Error::malformed("a certificate has an unknown role"))
        .map_err(OpError::Refused)?;
    if let Some(new) = updated(txn.state(), role, &id, certificate).map_err(OpError::Broken)? {
        txn.put(Family::Servers, key(role, &id), &new);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate(issued: i64, expires_at: i64) -> KnownCertificate {
        KnownCertificate {
            issued: Nanos(issued),
            validity: Validity::until(Nanos(expires_at)),
        }
    }

    #[test]
    fn the_record_keeps_the_newest_issue_time_and_the_longest_usable_certificate() {
        let first = certificate(10, 100);
        let record = CertificatesRecord {
            newest_issued: first.issued,
            longest: first,
        };
        for (seen, revoked_until, newest_issued, is_longest) in [
            (certificate(10, 160), None, 10, true),
            (certificate(5, 160), None, 10, true),
            (certificate(20, 27), None, 20, false),
            (certificate(20, 27), Some(Nanos(10)), 20, true),
            (certificate(5, 160), Some(Nanos(5)), 10, false),
        ] {
            let expected = CertificatesRecord {
                newest_issued: Nanos(newest_issued),
                longest: if is_longest { seen } else { first },
            };
            assert_eq!(record.with(seen, revoked_until), expected, "{seen:?}");
            assert_eq!(expected.with(seen, revoked_until), expected);
        }
    }
}
