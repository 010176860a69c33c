//! Gives the service access to the counters of the audit log.

use super::Service;
use crate::audit::{AuditStats, Queue};
use std::sync::Arc;

impl Service {
    /// Sets the audit log, if this metaserver keeps one.
    pub(crate) fn with_audit(self, audit: Option<Arc<Queue>>) -> Service {
        Service { audit, ..self }
    }

    /// The counters of the audit log, if this metaserver keeps one.
    pub fn audit_stats(&self) -> Option<AuditStats> {
        self.audit.as_deref().map(Queue::stats)
    }
}
