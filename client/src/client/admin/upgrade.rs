//! Upgrades: the versions of the servers, and raising the feature level.

use crate::client::Client;
use crate::meta::unexpected;
use quarry_common::error::{Code, Error, Result};
use quarry_common::identity::PeerName;
use quarry_common::ids::ServerId;
use quarry_common::net::{Dial, Endpoint};
use quarry_common::task::BoxFuture;
use quarry_common::time::Nanos;
use quarry_common::upgrade::Upgrade;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::Revision;
use quarry_common::wire::meta::AdminOp;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::servers::{Handshake, ServerInfo, ServerRole, Servers};
use quarry_common::wire::meta::upgrade::{Finalized, UpgradeOp, UpgradeReply};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// How long a server gets to complete a handshake. Status commands wait this long for one that is down.
const HANDSHAKE_WAIT: Duration = Duration::from_secs(1);

/// The limit on concurrent handshakes.
const HANDSHAKES_MAX: usize = 64;

impl Client {
    /// Returns the feature level and the version of every server, whatever release the leader runs.
    ///
    /// This is [`Client::servers`], except that the first release cannot answer that request. The client then connects
    /// to the voting metaservers and the dataservers itself, and reports no clock offsets.
    ///
    /// # Errors
    /// Same as [`Client::admin`].
    pub async fn versions(&self) -> Result<Servers> {
        match self.servers().await {
            Err(error) if error.code == Code::NotSupported => self.probe_servers().await,
            servers => servers,
        }
    }

    /// Raises the feature level to the newest one that the servers support. The older release cannot run afterwards.
    ///
    /// The dataservers in `skip_dataservers` may be unreachable. The call changes nothing if no upgrade is pending.
    ///
    /// # Errors
    /// `Busy`, naming the servers, while one runs an older release or cannot be reached; `NotFound` if a skipped
    /// dataserver does not exist; `NotPermitted` unless the caller is an administrator.
    pub async fn finalize_upgrade(&self, skip_dataservers: &[ServerId]) -> Result<Finalized> {
        let op = UpgradeOp::Finalize {
            skip_dataservers: skip_dataservers.to_vec(),
        };
        match self.admin(AdminOp::Upgrade(op)).await {
            Ok(AdminReply::Upgrade(UpgradeReply::Finalized(finalized))) => Ok(finalized),
            Ok(_) => Err(unexpected("the new feature level")),
            // The leader runs the first release. Name the other servers that are left to upgrade too.
            Err(error) if error.code == Code::NotSupported => {
                let servers = self.probe_servers().await?;
                let upgrade = Upgrade::of(&servers).to_at_least(FeatureLevel::LATEST);
                upgrade.check(skip_dataservers).and(Err(error))
            }
            Err(error) => Err(error),
        }
    }

    /// Surveys a cluster whose leader runs the first release, and which is therefore at the first level.
    #[inline(never)]
    fn probe_servers(&self) -> BoxFuture<'_, Result<Servers>> {
        Box::pin(async move {
            let map = self.refresh_map().await?;
            let topology = &map.topology;
            let metaservers = topology.metaservers.iter().map(|(id, address)| {
                let name = PeerName::metaserver(topology.cluster, *id);
                (ServerRole::Metaserver, *id, name, address.clone())
            });
            let dataservers = topology.servers.iter().map(|(id, server)| {
                let name = PeerName::dataserver(topology.cluster, *id);
                (ServerRole::Dataserver, *id, name, server.address.clone())
            });
            let endpoint = Endpoint::client(Arc::new(self.file().identity()?))?;
            let dial = Dial::new(endpoint.offering(Revision::LATEST));
            let permits = Arc::new(Semaphore::new(HANDSHAKES_MAX));
            let mut probes = JoinSet::new();
            for (role, id, name, address) in metaservers.chain(dataservers) {
                let dial = dial.clone();
                let permits = Arc::clone(&permits);
                probes.spawn(async move {
                    let _permit = permits.acquire().await;
                    let result = handshake(&dial, &name, &address).await;
                    ServerInfo {
                        role,
                        id,
                        address,
                        error: result.as_ref().err().map(|error| error.text.clone()),
                        seen: result.ok(),
                    }
                });
            }
            let mut servers = probes.join_all().await;
            servers.sort_by_key(|server| (server.role, server.id));
            Ok(Servers {
                level: FeatureLevel::V1,
                now: Nanos::now(),
                servers,
            })
        })
    }
}

async fn handshake(dial: &Dial, name: &PeerName, address: &str) -> Result<Handshake> {
    let connected = tokio::time::timeout(HANDSHAKE_WAIT, dial.anew(name, address)).await;
    let connection = connected.map_err(|_| {
        let text = format!("no answer from {address} within {HANDSHAKE_WAIT:?}");
        Error::new(Code::Unreachable, text)
    })??;
    let credential = connection.peer_credential();
    Ok(Handshake {
        build: connection.peer_build().clone(),
        expires_at: credential.not_after.into(),
        renews_at: credential.renew_at().into(),
        clock_ahead_ms: None,
    })
}
