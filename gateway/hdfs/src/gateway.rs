//! The state that all connections of a gateway share.

use crate::auth::{Signer, policy};
use crate::config::Config;
use crate::datanode;
use crate::error::{Class, Result};
use crate::namenode::SafeMode;
use crate::peers::Peers;
use crate::users::Users;
use crate::writes::RecentLeases;
use quarry_client::Client;
use quarry_common::ids::Uid;
use quarry_common::task::Stop;
use quarry_monitor::gateway::Metrics;
use std::sync::Arc;

/// The client, the settings and the caches of a running gateway.
pub(crate) struct Gateway {
    /// Has the gateway's own rights.
    pub client: Client,
    pub config: Config,
    /// The user of the gateway's client file.
    pub own_user: String,
    pub users: Users,
    pub peers: Peers,
    pub signer: Signer,
    pub datanode: datanode::State,
    pub recent_leases: RecentLeases,
    pub safe_mode: SafeMode,
    pub metrics: Arc<Metrics>,
    pub stop: Stop,
}

impl Gateway {
    /// Returns a client that acts as the user of a verified block token.
    pub async fn client_of(&self, uid: Uid) -> Result<Client> {
        let found = self.users.find(|directory| {
            let user = directory.user_with_uid(uid)?;
            Some(policy::token_caller(directory, &self.own_user, user))
        });
        match found.await? {
            Some(caller) => Ok(self.client.act_as(caller?)),
            None => Err(Class::AccessControl.error(format!("the user with uid {uid} was removed"))),
        }
    }
}
