//! The state that all connections of a gateway share.

use crate::auth::kerberos::Acceptor;
use crate::auth::{Signer, policy};
use crate::config::Config;
use crate::datanode;
use crate::error::{Class, Result};
use crate::namenode::{ExistingDirectories, SafeMode, direct};
use crate::peers::Peers;
use crate::users::Users;
use crate::writes::RecentLeases;
use quarry_client::Client;
use quarry_common::ids::Uid;
use quarry_common::task::Stop;
use quarry_common::wire::meta::roles::Claim;
use quarry_monitor::gateway::Metrics;
use std::sync::{Arc, Mutex};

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
    pub kerberos: Option<Arc<Acceptor>>,
    pub datanode: datanode::State,
    pub recent_leases: RecentLeases,
    pub direct_refusals: direct::Refusals,
    pub existing_directories: Mutex<ExistingDirectories>,
    pub safe_mode: SafeMode,
    pub metrics: Arc<Metrics>,
    pub stop: Stop,
}

impl Gateway {
    /// Returns the user for a name that a client has sent, which may be a Kerberos principal.
    pub async fn short_name(&self, name: &str) -> Result<String> {
        match &self.kerberos {
            Some(acceptor) => acceptor.short_name(name).await,
            None => Ok(name.to_owned()),
        }
    }

    /// Returns a client that acts as the user of a verified block token.
    pub async fn client_of(&self, uid: Uid, real_user: Option<Uid>) -> Result<Client> {
        let found = self.users.find(|directory| {
            let user = directory.user_with_uid(uid)?;
            Some(policy::token_caller(directory, &self.own_user, user))
        });
        match found.await? {
            Some(caller) => {
                let mut caller = caller?;
                if let Some(real_user) = real_user {
                    caller.add_claim(Claim::RealUser(real_user));
                }
                Ok(self.client.act_as(caller))
            }
            None => Err(Class::AccessControl.error(format!("the user with uid {uid} was removed"))),
        }
    }
}
