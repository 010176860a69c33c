//! The audit logs of a metaserver, one for each shard that it hosts. Shard N appends `.shard-N` to the configured path.
//!
//! The shards' versions are independent, and a log notes its gaps by version, so they cannot share a file.

use crate::audit::{AuditLog, Queue, Retention};
use crate::config::MetaserverConfig;
use quarry_common::ids::{ClusterId, ShardId};
use quarry_common::sync::lock;
use quarry_common::{Code, Error, Result};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// The open logs. Dropping this flushes them.
pub(super) struct AuditLogs {
    /// The log of shard 0, or `None` if this metaserver keeps no logs.
    path: Option<PathBuf>,
    retention: Retention,
    cluster: ClusterId,
    open: Mutex<BTreeMap<ShardId, AuditLog>>,
}

impl AuditLogs {
    /// Opens the log of shard 0, if one is configured.
    pub(super) fn open(config: &MetaserverConfig, cluster: ClusterId) -> Result<AuditLogs> {
        if let Some(path) = &config.audit_log {
            check_outside(path, &config.dir)?;
        }
        let logs = AuditLogs {
            path: config.audit_log.clone(),
            retention: Retention {
                file_len: config.audit_log_max_mib.saturating_mul(1 << 20),
                files: config.audit_log_keep as usize,
            },
            cluster,
            open: Mutex::default(),
        };
        logs.queue(ShardId::FIRST)?;
        Ok(logs)
    }

    /// The queue of a shard's log, which is opened at the first call.
    pub(super) fn queue(&self, shard: ShardId) -> Result<Option<Arc<Queue>>> {
        let Some(mut path) = self.path.clone() else {
            return Ok(None);
        };
        if shard != ShardId::FIRST {
            path.as_mut_os_string().push(format!(".shard-{shard}"));
        }
        let mut open = lock(&self.open);
        let log = match open.entry(shard) {
            Entry::Occupied(log) => log.into_mut(),
            Entry::Vacant(place) => {
                place.insert(AuditLog::open(&path, self.retention, self.cluster)?)
            }
        };
        Ok(Some(log.queue()))
    }
}

/// Operators empty a metaserver's directory to rebuild it, and `check_directory` refuses other files in a new one.
fn check_outside(log: &Path, dir: &Path) -> Result<()> {
    let absolute = |path: &Path| std::path::absolute(path).ok();
    if !(absolute(log).zip(absolute(dir))).is_some_and(|(log, dir)| log.starts_with(dir)) {
        return Ok(());
    }
    let text = format!(
        "the audit log '{}' is inside the metaserver's directory: set 'audit_log' to a file \
         elsewhere, such as /var/log/quarry/audit.log",
        log.display()
    );
    Err(Error::new(Code::Configuration, text))
}
