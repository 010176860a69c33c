//! Reads the accounts of another cluster, and copies its access keys.

use super::nss::Found;
use crate::context::connect;
use anyhow::{Context, Result, ensure};
use quarry_client::{Client, ClientFile, Options};
use quarry_common::ids::Gid;
use quarry_common::wire::meta::User;
use quarry_common::wire::meta::account::{AccountChange, Accounts, Keyring, LimitsByKey};
use std::collections::HashSet;
use std::path::Path;

/// The accounts and keys of another cluster.
pub struct Origin {
    accounts: Accounts,
    keyring: Keyring,
    limits: LimitsByKey,
}

impl Origin {
    pub async fn read(file: &Path, own: &Client) -> Result<Origin> {
        let found = ClientFile::find(Some(file))?;
        ensure!(
            found.1.cluster != own.file().cluster,
            "--from names this cluster: give the other cluster's client file"
        );
        let client = connect(found, Options::default()).await?;
        let (keyring, limits) = client
            .limited_keyring(None)
            .await?
            .changed
            .context("the other cluster sent no keys")?;
        Ok(Origin {
            accounts: client.registry().await?.accounts,
            keyring,
            limits,
        })
    }

    /// The ordinary users and their groups.
    pub fn found(&self) -> Found {
        let Accounts { users, groups, .. } = &self.accounts;
        let private = users
            .iter()
            .map(|user| (Gid(user.uid.0), user.name.clone()));
        Found {
            users: users
                .iter()
                .filter(|user| !user.admin && !self.accounts.is_gateway(&user.name))
                .cloned()
                .collect(),
            groups: private
                .chain(groups.iter().map(|group| (group.gid, group.name.clone())))
                .collect(),
            ..Found::default()
        }
    }

    /// The keys to add and to remove, for those of `users` who are the same in both clusters.
    pub async fn key_changes(
        &self,
        client: &Client,
        users: &[User],
    ) -> Result<[Vec<AccountChange>; 2]> {
        let theirs: HashSet<_> = self
            .accounts
            .users
            .iter()
            .map(|user| (&user.name, user.uid, user.admin))
            .collect();
        let same = users
            .iter()
            .filter(|user| theirs.contains(&(&user.name, user.uid, user.admin)));
        let same: HashSet<&String> = same.map(|user| &user.name).collect();
        let own = client.access_keys(None).await?;
        let present: HashSet<&String> = own.iter().map(|key| &key.id).collect();
        let wanted: HashSet<&String> = self.keyring.keys.iter().map(|(key, _)| &key.id).collect();
        let missing = self
            .keyring
            .keys
            .iter()
            .filter(|(key, _)| same.contains(&key.user) && !present.contains(&key.id));
        let added = missing.filter_map(|(key, secret)| {
            let limits = self.limits.get(&key.id).cloned().unwrap_or_default();
            Some(AccountChange::ImportKey {
                user: key.user.clone(),
                id: key.id.clone(),
                limits,
                secret: secret.clone()?,
            })
        });
        let absent = own
            .iter()
            .filter(|key| same.contains(&key.user) && !wanted.contains(&key.id));
        let removed = absent.map(|key| AccountChange::RemoveAccessKey {
            user: key.user.clone(),
            id: key.id.clone(),
        });
        Ok([added.collect(), removed.collect()])
    }
}
