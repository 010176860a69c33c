//! Requests about the renewal and expiry of certificates, and their replies.

use crate::identity::Validity;
use crate::ids::ServerId;
use crate::time::Nanos;
use crate::version::FeatureLevel;
use crate::wire::meta::servers::ServerRole;
use serde::{Deserialize, Serialize};

/// A request about the renewal and expiry of certificates.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum CertificateOp {
    /// Renews the certificate that opened this connection, even if it has expired since. Open to dataservers, and from
    /// feature level 2 to users. → `Renewed` or `NotDue`
    Renew {
        /// When the caller's current certificate expires. It may be newer than the connection.
        expires_at: Nanos,
    },
    /// The certificates of all servers and users. Open to all users. → `Certificates`
    List,
}

/// The reply to a [`CertificateOp`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum CertificateReply {
    /// The new certificate, in PEM.
    Renewed(String),
    /// By the leader's clock, less than two thirds of the certificate's life have passed.
    NotDue,
    /// To `List`.
    Certificates(Certificates),
}

/// The leader's view of the certificates of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificates {
    /// The leader's clock.
    pub now: Nanos,
    /// The cluster's feature level. Certificates are recorded from level 2.
    pub level: FeatureLevel,
    /// The metaservers, and then the dataservers.
    pub servers: Vec<ServerCertificate>,
    /// The users, by name.
    pub users: Vec<UserCertificate>,
}

/// The certificate of a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerCertificate {
    /// The server's role.
    pub role: ServerRole,
    /// The server's number among the servers of its role.
    pub id: ServerId,
    /// Whether it responded just now. Otherwise its certificate is the last one that is known.
    pub responds: bool,
    /// The cluster's knowledge of the server's certificate.
    pub certificate: Known,
}

/// The certificate of a user that expires last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserCertificate {
    /// The user's name.
    pub name: String,
    /// The certificate.
    pub certificate: Known,
}

/// The cluster's knowledge of a peer's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Known {
    /// The cluster has not seen one.
    Nothing,
    /// All that the cluster has seen are revoked.
    Revoked,
    /// The certificate's validity period.
    Dates(Validity),
}
