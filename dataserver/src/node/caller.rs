//! Identifies the peer of a connection from its certificate.

use quarry_common::ids::ServerId;
use quarry_common::token::CertificateHash;

/// The peer of a connection, according to its certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A user, with the rights of its own certificate.
    Client(CertificateHash),
    /// A dataserver, which may act for a client whose capability it passes on.
    Dataserver(CertificateHash, ServerId),
    /// A metaserver, which may send the leader's requests.
    Metaserver(CertificateHash),
}

impl Caller {
    /// The certificate to which a capability must have been issued. Only a dataserver's `on_behalf_of` is honored.
    pub fn client(self, on_behalf_of: Option<CertificateHash>) -> CertificateHash {
        match self {
            Caller::Client(own) | Caller::Metaserver(own) => own,
            Caller::Dataserver(own, _) => on_behalf_of.unwrap_or(own),
        }
    }
}
