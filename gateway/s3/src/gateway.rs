//! The state that all connections of a gateway share.

use crate::auth::Keys;
use crate::config::Config;
use crate::host::Domains;
use crate::memory::Memory;
use crate::settings::SettingsCache;
use crate::turns::Turns;
use quarry_client::Client;
use quarry_common::ids::Uid;
use quarry_common::task::Stop;
use quarry_common::wire::meta::{Caller, User};
use quarry_monitor::gateway::Metrics;
use std::sync::Arc;

/// The client, the settings and the caches of a running gateway.
pub(crate) struct Gateway {
    /// Has the gateway's own rights.
    pub client: Client,
    pub config: Config,
    pub keys: Keys,
    pub domains: Domains,
    pub settings: SettingsCache,
    pub memory: Memory,
    pub turns: Turns,
    pub metrics: Arc<Metrics>,
    pub stop: Stop,
}

impl Gateway {
    /// The directory of the buckets without a trailing slash, so it is empty for `/`.
    pub fn root(&self) -> &[u8] {
        let mut root = self.config.root.as_slice();
        while let Some(rest) = root.strip_suffix(b"/") {
            root = rest;
        }
        root
    }

    /// Returns a client that acts as `user`. The leader refuses its requests if this gateway may not do that.
    pub fn act_as(&self, user: &User) -> Client {
        self.client.act_as(Caller {
            uid: user.uid,
            gids: user.gids.clone(),
            superuser: user.admin,
            opened: Vec::new(),
        })
    }

    /// Like [`Gateway::act_as`], for the user who has `uid`.
    pub fn client_of(&self, uid: Uid) -> Option<Client> {
        self.keys.user(uid).map(|user| self.act_as(&user))
    }
}
