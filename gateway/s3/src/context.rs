//! The user and the settings with which an operation runs.

use crate::access::Scope;
use crate::exchange::Exchange;
use crate::gateway::Gateway;
use quarry_client::Client;
use quarry_common::ids::Uid;
use quarry_common::wire::meta::User;
use std::sync::Arc;

/// The user as whom a request acts, and the gateway that serves it.
#[derive(Clone)]
pub(crate) struct Context {
    /// Acts as `user`.
    pub client: Client,
    pub user: User,
    pub scope: Scope,
    pub gateway: Arc<Gateway>,
    /// `None` for the gateway's background work.
    pub exchange: Option<Arc<Exchange>>,
}

impl Context {
    pub fn new(gateway: Arc<Gateway>, user: User) -> Context {
        Context {
            client: gateway.act_as(&user),
            user,
            scope: Scope::default(),
            gateway,
            exchange: None,
        }
    }

    /// See [`Gateway::root`].
    pub fn root(&self) -> &[u8] {
        self.gateway.root()
    }

    pub fn region(&self) -> &str {
        &self.gateway.config.region
    }

    pub fn umask(&self) -> u16 {
        self.gateway.config.umask
    }

    /// The name of a user, or the number if the cluster has no such user.
    pub fn user_name(&self, uid: Uid) -> String {
        let user = self.gateway.keys.user(uid);
        user.map_or_else(|| uid.to_string(), |user| user.name)
    }
}
