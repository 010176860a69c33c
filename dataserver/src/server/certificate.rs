//! Renews a dataserver's certificate by asking the leader.

use crate::metaservers::Metaservers;
use quarry_common::identity::Credential;
use quarry_common::identity::renewal::{Issuer, Renewer};
use quarry_common::net::Endpoint;
use quarry_common::wire::meta::certificate::{CertificateOp, CertificateReply};
use quarry_common::wire::meta::{AdminOp, MetaBody, MetaReply, admin::AdminReply};
use quarry_common::worker::Workers;
use quarry_common::{Error, Result};
use std::time::Duration;

/// The timeout for a renewal, which needs a write to the metaservers' log.
const RENEW_WAIT: Duration = Duration::from_secs(5);

struct Leader(Metaservers);

impl Issuer for Leader {
    async fn renew(&self, current: &Credential) -> Result<Option<String>> {
        let expires_at = current.not_after.into();
        let op = AdminOp::Certificate(CertificateOp::Renew { expires_at });
        match self.0.call(MetaBody::Admin(op), RENEW_WAIT).await? {
            MetaReply::Admin(AdminReply::Certificate(CertificateReply::Renewed(pem))) => {
                Ok(Some(pem))
            }
            MetaReply::Admin(AdminReply::Certificate(CertificateReply::NotDue)) => Ok(None),
            _ => Err(Error::malformed("unexpected reply to a renewal")),
        }
    }
}

/// Keeps the endpoint's certificate valid, and updates the file that it was loaded from. Runs until it is dropped.
///
/// `metaservers` must share the connections of the heartbeats, which stay usable after the certificate has expired.
pub(super) async fn keep_renewed(endpoint: Endpoint, metaservers: Metaservers, workers: Workers) {
    let file = endpoint.identity().file().cloned();
    Renewer::new(endpoint, file, Leader(metaservers))
        .run_as_worker(workers)
        .await;
}
