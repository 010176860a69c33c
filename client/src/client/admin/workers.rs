//! The background work of the servers.

use crate::client::Client;
use crate::meta::unexpected;
use quarry_common::error::{Code, Result};
use quarry_common::wire::meta::AdminOp;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::workers::{ServerWorkers, SlowDisk, WorkersOp, WorkersReply};

impl Client {
    /// Returns the disks that are much slower than the others. A leader of an older release knows of none.
    ///
    /// # Errors
    /// The same as [`Client::admin`].
    #[doc(hidden)]
    pub async fn slow_disks(&self) -> Result<Vec<SlowDisk>> {
        match self.admin(AdminOp::Workers(WorkersOp::SlowDisks)).await {
            Ok(AdminReply::Workers(WorkersReply::SlowDisks(disks))) => Ok(disks),
            Ok(_) => Err(unexpected("a list of slow disks")),
            Err(error) if error.code == Code::NotSupported => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Returns each server's latest report on its background work. Servers of the first release are missing, and so are
    /// those that have not reported to this leader yet.
    ///
    /// # Errors
    /// `NotSupported` if the leader runs the first release; otherwise the same as [`Client::admin`].
    pub async fn workers(&self) -> Result<Vec<ServerWorkers>> {
        let mut all: Vec<ServerWorkers> = Vec::new();
        loop {
            let after = all.last().map(|server| (server.role, server.id));
            let reply = self.admin(AdminOp::Workers(WorkersOp::List { after }));
            let AdminReply::Workers(WorkersReply::Page { servers, more }) = reply.await? else {
                return Err(unexpected("a page of workers"));
            };
            let is_last = !more || servers.is_empty();
            all.extend(servers);
            if is_last {
                return Ok(all);
            }
        }
    }
}
