//! Handles requests about users, groups, access keys and revocation.

mod access_keys;
mod machines;
mod revocation;

use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use quarry_common::Result;
use quarry_common::identity::{PeerName, Role, USER_VALID};
use quarry_common::version::Feature;
use quarry_common::wire::meta::User;
use quarry_common::wire::meta::account::{AccountChange, AccountOp, AccountReply, Switch};
use quarry_common::wire::meta::admin::AdminReply;
use quarry_metaserver_state::cluster::accounts;
use quarry_metaserver_state::cluster::map_state::users;
use quarry_metaserver_state::engine::callers;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_store::blocking;
use std::collections::BTreeSet;

impl ClusterService {
    pub(super) async fn account(&self, peer: &Peer, op: AccountOp) -> Result<AccountReply> {
        match op {
            AccountOp::Groups => {
                peer.user()?;
                self.consensus.read_barrier().await?;
                Ok(AccountReply::Groups(accounts::groups(&*self.kv)?))
            }
            AccountOp::Accounts => {
                peer.user()?;
                self.consensus.read_barrier().await?;
                let all = accounts::all(&*self.kv.view())?;
                Ok(AccountReply::Accounts(Box::new(all)))
            }
            AccountOp::Page { known, from } => {
                peer.user()?;
                self.consensus.read_barrier().await?;
                self.require(Feature::Groups, "listing accounts in pages")?;
                Ok(if known == Some(accounts::changes(&*self.kv)?) {
                    AccountReply::Page {
                        page: None,
                        more: false,
                    }
                } else {
                    self.registry()?.page(from as usize)
                })
            }
            AccountOp::Change { request, change } => {
                self.change_account(peer, request, change).await?;
                Ok(AccountReply::Done)
            }
            AccountOp::Admission { known } => {
                peer.dataserver()?;
                self.admission_for_dataserver(known).await
            }
            AccountOp::AccessKeys(user) => {
                peer.user()?;
                self.consensus.read_barrier().await?;
                let keys = self.access_keys(peer, user.as_deref())?;
                Ok(AccountReply::AccessKeys(
                    keys.into_iter().map(|(key, _)| key).collect(),
                ))
            }
            AccountOp::LimitedKeys(user) => {
                peer.user()?;
                self.consensus.read_barrier().await?;
                self.access_keys(peer, user.as_deref())
                    .map(AccountReply::LimitedKeys)
            }
            AccountOp::Keyring { known } => {
                peer.user()?;
                self.consensus.read_barrier().await?;
                let unlimited = self.keyring(peer, known)?.map(|(mut keyring, limits)| {
                    keyring
                        .keys
                        .retain(|(key, _)| !limits.contains_key(&key.id));
                    keyring
                });
                Ok(AccountReply::Keyring(unlimited))
            }
            AccountOp::LimitedKeyring { known } => {
                peer.user()?;
                self.consensus.read_barrier().await?;
                self.require(Feature::S3Access, "a limited access key")?;
                self.keyring(peer, known).map(AccountReply::LimitedKeyring)
            }
            AccountOp::Machines => {
                self.consensus.read_barrier().await?;
                self.visible_machines(peer).map(AccountReply::Machines)
            }
            AccountOp::GrantedDirectories => {
                peer.user()?;
                self.consensus.read_barrier().await?;
                let view = self.kv.view();
                let machines = blocking(|| accounts::machines(&*view))?;
                let of_machines = machines.into_iter().map(|machine| machine.grant.dirs);
                let of_superusers = accounts::roles(&*view)?.superusers.into_values();
                let dirs = BTreeSet::from_iter(of_machines.chain(of_superusers).flatten());
                Ok(AccountReply::GrantedDirectories(Vec::from_iter(dirs)))
            }
            AccountOp::Switch(switch) => {
                if !matches!(peer.name.role, Role::Metaserver | Role::Dataserver) {
                    peer.user()?;
                }
                self.consensus.read_barrier().await?;
                accounts::is_on(&*self.kv, switch).map(AccountReply::Switch)
            }
        }
    }

    async fn change_account(
        &self,
        peer: &Peer,
        request: u64,
        mut change: AccountChange,
    ) -> Result<()> {
        let by = peer.user()?.to_owned();
        self.consensus.read_barrier().await?;
        let is_admin = self.check_admin(peer);
        if accounts::was_applied(&*self.kv, request)? {
            // The first attempt may have taken the admin's rights. Without them, a retry succeeds but has no effect.
            return match is_admin {
                Ok(()) => self.enforce_revocation(&change).await,
                Err(_) => Ok(()),
            };
        }
        is_admin?;
        let (feature, what) = match change {
            AccountChange::AddAccessKey { .. } | AccountChange::RemoveAccessKey { .. } => {
                (Feature::Gateways, "an access key")
            }
            AccountChange::AddLimitedKey { .. } => (Feature::S3Access, "a limited access key"),
            AccountChange::SetSwitch {
                switch: Switch::ProtectedHardlinks,
                ..
            } => (Feature::ProtectedHardlinks, "protecting hard links"),
            AccountChange::SetSwitch {
                switch: Switch::PrivateHomes,
                ..
            } => (Feature::PrivateHomes, "this setting"),
            AccountChange::Machine { .. } => (Feature::Machines, "a machine's identity"),
            AccountChange::ImportRevocation { .. } => (Feature::Failback, "copying a revocation"),
            AccountChange::SetSwitch { .. } => (Feature::S3Access, "this setting"),
            _ if change.level() >= Feature::Roles.level() => {
                (Feature::Roles, "a role or an import of accounts")
            }
            _ => (Feature::Groups, "changing groups, gateways and revocations"),
        };
        self.require(feature, what)?;
        self.check_revocation(&change)?;
        match &mut change {
            AccountChange::SetSwitch {
                switch: Switch::RequireEncryption,
                on: true,
            } => self.check_all_encrypted()?,
            AccountChange::ImportKey { id, secret, .. } => {
                *secret = self.toggle_mask(id, secret)?
            }
            _ => {}
        }
        let command = accounts::Change::Request {
            request,
            by: by.clone(),
            clock: self.clock.latest(),
            change: change.clone(),
        };
        self.propose(Default::default(), Action::Account(command))
            .await?;
        match &change {
            AccountChange::Import { users, .. } => {
                tracing::info!(%by, users = users.len(), "imported accounts")
            }
            _ => tracing::info!(%by, ?change, "changed the accounts"),
        }
        self.enforce_revocation(&change).await
    }

    /// Adds a user, and issues the first certificate.
    pub(super) async fn add_user(&self, user: User) -> Result<AdminReply> {
        let name = PeerName::user(self.map().topology.cluster, &user.name)?;
        self.propose(Default::default(), Action::AddUser(user))
            .await?;
        self.announce_copies().await;
        self.issue_client_file(&name).await
    }

    /// Issues a further certificate to a user. Earlier ones stay valid.
    pub(super) async fn renew_user(&self, name: &str) -> Result<AdminReply> {
        let user = callers::user(&*self.kv, name)?.ok_or_else(|| users::unknown(name))?;
        let name = PeerName::user(self.map().topology.cluster, &user.name)?;
        tracing::info!(%name, "issuing a new certificate for a user");
        self.issue_client_file(&name).await
    }

    async fn issue_client_file(&self, name: &PeerName) -> Result<AdminReply> {
        let identity = self.issue_unrevoked(name, USER_VALID)?;
        self.record_certificate(identity.credential()).await?;
        let metaservers = self.map().topology.metaservers.clone();
        Ok(AdminReply::Identity {
            pem: identity.to_pem().to_owned(),
            metaservers: metaservers.into_iter().collect(),
        })
    }
}
