//! The servers that a running cluster knows, against which a repeated `quarry cluster deploy` checks its directory.

use crate::context::interruptible;
use crate::context::runtime::run_client;
use anyhow::Result;
use quarry_client::{Client, ClientFile};
use quarry_common::identity::{PeerName, Revocations, Role};
use quarry_common::wire::meta::admin::{Liveness, MetaserverStatus, Status};
use std::time::Duration;

/// A cluster that does not answer within this time may not have formed yet.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The members of a cluster.
pub struct Roster {
    pub status: Status,
    metaservers: Vec<MetaserverStatus>,
    revocations: Revocations,
}

impl Roster {
    /// Asks the cluster.
    ///
    /// # Errors
    /// It cannot be reached.
    pub async fn fetch(file: &ClientFile) -> Result<Roster> {
        let client = Client::connect(file.clone()).await?;
        let fetched = Box::pin(async {
            Ok(Roster {
                status: client.status().await?,
                metaservers: client.metaservers().await?,
                revocations: client.accounts().await?.revocations,
            })
        });
        let fetched = fetched.await;
        client.close().await.ok();
        fetched
    }

    /// Like [`Roster::fetch`], but returns `None` if the cluster does not answer soon.
    ///
    /// # Errors
    /// The user has interrupted the command.
    pub fn if_running(file: &ClientFile) -> Result<Option<Roster>> {
        let mut roster = None;
        run_client(Box::pin(interruptible(async {
            let fetched = tokio::time::timeout(FETCH_TIMEOUT, Box::pin(Roster::fetch(file))).await;
            roster = fetched.ok().and_then(Result::ok);
            Ok(())
        })))?;
        Ok(roster)
    }

    /// Whether a server has left the cluster for good.
    pub fn is_removed(&self, name: &PeerName) -> bool {
        let is_member = |id| self.metaservers.iter().any(|one| one.id == id);
        match name.role {
            Role::Metaserver => !name.server_id().is_ok_and(is_member),
            role => self.revocations.get(role, name.id()).is_some(),
        }
    }

    /// Whether a server responds.
    pub fn is_up(&self, name: &PeerName) -> bool {
        name.server_id().is_ok_and(|id| match name.role {
            Role::Metaserver => {
                (self.metaservers.iter()).any(|one| one.id == id && one.standing.is_some())
            }
            _ => (self.status.servers.iter())
                .any(|one| one.server == id && one.serves == Liveness::Up),
        })
    }
}
