//! The metrics that metaservers and dataservers have in common.

use crate::{Series, catalog};
use quarry_common::identity::Identity;
use quarry_common::time::Nanos;
use quarry_common::worker::Workers;

/// Writes the dates of a server's current certificate, and the state of its background workers.
pub fn collect_server(out: &mut Series<'_>, identity: &Identity, workers: &Workers) {
    let mut out = out.with("role", identity.name().role);
    let credential = identity.credential();
    let expires_at = Nanos::from(credential.not_after);
    let renews_at = Nanos::from(credential.renew_at());
    out.set(&catalog::CERTIFICATE_EXPIRY, expires_at.seconds());
    out.set(&catalog::CERTIFICATE_RENEWAL, renews_at.seconds());
    for worker in workers.reports() {
        let mut out = out.with("worker", &worker.name);
        let mut out = out.with_optional("disk", worker.disk);
        out.set(&catalog::WORKER_ROUNDS, worker.rounds);
        out.set(&catalog::WORKER_FAILING, worker.failing_ms.is_some());
    }
}
