//! Handles requests about the renewal and expiry of certificates.

use super::Service;
use super::caller::Peer;
use quarry_common::Result;
use quarry_common::wire::meta::certificate::{CertificateOp, CertificateReply};

impl Service {
    pub(super) async fn certificate(
        &self,
        _peer: &Peer,
        op: CertificateOp,
    ) -> Result<CertificateReply> {
        match op {}
    }
}
