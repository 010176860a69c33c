//! Administration of users, groups, gateways, access keys and revocations.

use crate::client::Client;
use crate::config::client_file::ClientFile;
use crate::meta::{expect_reply, unexpected};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{Gid, ServerId};
use quarry_common::wire::meta::account::{
    ACCESS_KEY_ID_LEN, AccessKey, AccountChange, AccountOp, AccountReply, Accounts, Group,
    KeyLimits, Keyring, LimitsByKey, SecretKey, Switch,
};
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::roles::Registry;
use quarry_common::wire::meta::{AdminOp, User};

/// The result of [`Client::limited_keyring`].
#[doc(hidden)]
pub struct KeyringUpdate {
    /// `None` if the known keyring is current.
    pub changed: Option<(Keyring, LimitsByKey)>,
    /// Whether the cluster's feature level includes limited keys and the settings of buckets.
    pub has_s3_access: bool,
}

/// Returns `QK` and 90 random bits in base 32.
fn random_access_key_id() -> String {
    const DIGITS: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
    let digits = std::iter::repeat_with(|| char::from(DIGITS[rand::random_range(0..DIGITS.len())]));
    "QK".chars().chain(digits).take(ACCESS_KEY_ID_LEN).collect()
}

impl Client {
    /// Returns the named groups, sorted by name. There are none before feature level 2.
    ///
    /// # Errors
    /// Same as [`Client::admin`].
    pub async fn groups(&self) -> Result<Vec<Group>> {
        match self.account(AccountOp::Groups).await {
            Ok(AccountReply::Groups(groups)) => Ok(groups),
            Ok(_) => Err(unexpected("groups")),
            Err(error) if error.code == Code::NotSupported => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Returns all users, groups, gateways and revocations. Before feature level 2 there are only users.
    ///
    /// # Errors
    /// Same as [`Client::admin`].
    pub async fn accounts(&self) -> Result<Accounts> {
        Ok(self.registry().await?.accounts)
    }

    /// Returns all accounts with their roles.
    #[doc(hidden)]
    pub async fn registry(&self) -> Result<Registry> {
        Box::pin(self.registry_unless(None))
            .await?
            .ok_or_else(|| unexpected("accounts"))
    }

    /// Like [`Client::registry`], or `None` if `known` is the current number of changes.
    #[doc(hidden)]
    pub async fn registry_unless(&self, known: Option<u64>) -> Result<Option<Registry>> {
        let mut all = Registry::default();
        loop {
            let from = all.accounts.users.len() as u32;
            let (page, more) = match self.account(AccountOp::Page { known, from }).await {
                Ok(AccountReply::Page { page: None, .. }) => return Ok(None),
                Ok(AccountReply::Page {
                    page: Some(page),
                    more,
                }) => (page, more),
                Ok(_) => return Err(unexpected("a page of accounts")),
                Err(error) if error.code == Code::NotSupported => {
                    let accounts = self.accounts_in_one_reply().await?;
                    return Ok(Some(Registry {
                        accounts,
                        ..Registry::default()
                    }));
                }
                Err(error) => return Err(error),
            };
            if from == 0 {
                all = *page;
            } else if page.changes == all.changes {
                all.accounts.users.extend(page.accounts.users);
            } else {
                all = Registry::default();
                continue;
            }
            if !more {
                return Ok(Some(all));
            }
        }
    }

    async fn accounts_in_one_reply(&self) -> Result<Accounts> {
        match self.account(AccountOp::Accounts).await {
            Ok(AccountReply::Accounts(accounts)) => Ok(*accounts),
            Ok(_) => Err(unexpected("accounts")),
            Err(error) if error.code == Code::NotSupported => Ok(Accounts {
                users: self.users_in_one_reply().await?,
                ..Accounts::default()
            }),
            Err(error) => Err(error),
        }
    }

    /// Like [`Client::add_user`], but also adds the user to `groups`, and accepts the uid of a removed user. With
    /// [`GATEWAY_GROUP`](quarry_common::wire::meta::account::GATEWAY_GROUP) the user is a gateway.
    ///
    /// # Errors
    /// `Exists` if the name or the uid is taken; `NotFound` for an unknown group; and those of
    /// [`Client::change_accounts`].
    pub async fn add_user_to_groups(&self, user: User, groups: &[String]) -> Result<ClientFile> {
        let name = user.name.clone();
        let groups = groups.to_vec();
        self.change_accounts(AccountChange::AddUser { user, groups })
            .await?;
        self.renew_user(&name).await.map_err(|error| {
            error.context(format_args!(
                "user '{name}' was added, but has no client file yet ('quarry user renew {name}' issues one)"
            ))
        })
    }

    /// Revokes all certificates that a user has now, removes the user's access keys and ends the user's sessions.
    /// [`Client::renew_user`] issues a new certificate.
    ///
    /// # Errors
    /// `NotFound`; `Busy` for this client's own user, unless `force` is set; and those of [`Client::change_accounts`].
    pub async fn revoke_user(&self, name: &str, force: bool) -> Result<()> {
        let is_own = self.file().identity()?.name().id() == name;
        let name = name.to_owned();
        let revoked = self.change_accounts(AccountChange::RevokeUser { name, force });
        match revoked.await {
            // The revocation closes this connection before the reply is sent.
            Err(error) if is_own && force && error.code == Code::WrongRole => Ok(()),
            revoked => revoked,
        }
    }

    /// Removes a user and revokes the user's certificates. The files stay, and the uid stays reserved.
    ///
    /// # Errors
    /// `NotFound`; `Busy` for the last admin or this client's own user; and those of [`Client::change_accounts`].
    pub async fn remove_user(&self, name: &str) -> Result<()> {
        self.change_accounts(AccountChange::RemoveUser(name.to_owned()))
            .await
    }

    /// Adds a group with `gid`, or with a gid that was never used.
    ///
    /// # Errors
    /// `Exists` if the name or the gid is taken; `Invalid` for the name; and those of [`Client::change_accounts`].
    pub async fn add_group(&self, name: &str, gid: Option<Gid>) -> Result<()> {
        let name = name.to_owned();
        self.change_accounts(AccountChange::AddGroup { name, gid })
            .await
    }

    /// Removes a group and all memberships in it. Files keep its gid.
    ///
    /// # Errors
    /// `NotFound`; `Invalid` for a built-in group; and those of [`Client::change_accounts`].
    pub async fn remove_group(&self, name: &str) -> Result<()> {
        self.change_accounts(AccountChange::RemoveGroup(name.to_owned()))
            .await
    }

    /// Adds all of `users` to a group, or none. It takes effect with their next request.
    ///
    /// # Errors
    /// `NotFound`; `Invalid` if a gateway would be an admin; and those of [`Client::change_accounts`].
    pub async fn add_members(&self, group: &str, users: &[String]) -> Result<()> {
        let group = group.to_owned();
        let users = users.to_vec();
        self.change_accounts(AccountChange::AddMembers { group, users })
            .await
    }

    /// Removes all of `users` from a group, or none. It takes effect with their next request.
    ///
    /// # Errors
    /// `NotFound`; `Busy` if no admin would remain; and those of [`Client::change_accounts`].
    pub async fn remove_members(&self, group: &str, users: &[String]) -> Result<()> {
        let group = group.to_owned();
        let users = users.to_vec();
        self.change_accounts(AccountChange::RemoveMembers { group, users })
            .await
    }

    /// Revokes a dataserver's certificates. Its disks go down at once, and are rebuilt elsewhere when they are out.
    ///
    /// # Errors
    /// Unless `force` is set, `NotFound` if it never registered and `Busy` if some data would have no replica that is
    /// up; and those of [`Client::change_accounts`].
    pub async fn revoke_dataserver(&self, id: ServerId, force: bool) -> Result<()> {
        self.change_accounts(AccountChange::RevokeDataserver { id, force })
            .await
    }

    /// Removes a metaserver from the Raft group if it is a member, and revokes its certificates. Its copy of the
    /// certificate authority's key stays valid.
    ///
    /// # Errors
    /// `NotFound` if the cluster never had that id, unless `force` is set; and those of [`Client::remove_metaserver`]
    /// and [`Client::change_accounts`].
    pub async fn revoke_metaserver(&self, id: ServerId, force: bool) -> Result<()> {
        let change = AccountChange::RevokeMetaserver { id, force };
        // Ask first, so that nothing is removed if the revocation is refused for another reason.
        match self.change_accounts(change.clone()).await {
            Err(error) if error.code == Code::Busy => self.remove_metaserver(id).await?,
            done => return done,
        }
        self.change_accounts(change).await
    }

    /// Gives a user a new access key for the S3 gateway, and returns it with its secret.
    ///
    /// # Errors
    /// `NotFound` for an unknown user; `TooBig` if the cluster has too many keys; and those of
    /// [`Client::change_accounts`].
    pub async fn add_access_key(&self, user: &str) -> Result<(AccessKey, SecretKey)> {
        self.add_limited_key(user, KeyLimits::default()).await
    }

    /// Like [`Client::add_access_key`], for a key with limits.
    #[doc(hidden)]
    pub async fn add_limited_key(
        &self,
        user: &str,
        limits: KeyLimits,
    ) -> Result<(AccessKey, SecretKey)> {
        let id = random_access_key_id();
        let change = {
            let user = user.to_owned();
            let id = id.clone();
            if limits == KeyLimits::default() {
                AccountChange::AddAccessKey { user, id }
            } else {
                AccountChange::AddLimitedKey { user, id, limits }
            }
        };
        self.change_accounts(change).await?;
        let keyring = self.limited_keyring(None).await.map_err(|error| {
            error.context(format_args!(
                "access key {id} was added, but its secret could not be read (remove it with 'quarry user key \
                 remove {user} {id}')"
            ))
        })?;
        let mut keys = keyring
            .changed
            .into_iter()
            .flat_map(|(keyring, _)| keyring.keys);
        match keys.find(|(key, _)| key.id == id) {
            Some((key, Some(secret))) => Ok((key, secret)),
            _ => Err(Error::new(
                Code::NotFound,
                format!("access key {id} was added, but another admin has removed it"),
            )),
        }
    }

    /// Returns the access keys of `user`, or of all users, sorted by user and age. Only an administrator sees those of
    /// other users.
    ///
    /// # Errors
    /// `NotFound` for an unknown user; `NotPermitted` if it is another user and the caller is not an administrator;
    /// otherwise the same as [`Client::admin`].
    pub async fn access_keys(&self, user: Option<&str>) -> Result<Vec<AccessKey>> {
        let op = AccountOp::AccessKeys(user.map(str::to_owned));
        let reply = self.account(op).await?;
        expect_reply!(reply, AccountReply::AccessKeys(keys) => keys, "access keys")
    }

    /// Like [`Client::access_keys`], with their limits.
    #[doc(hidden)]
    pub async fn limited_keys(&self, user: Option<&str>) -> Result<Vec<(AccessKey, KeyLimits)>> {
        match self
            .account(AccountOp::LimitedKeys(user.map(str::to_owned)))
            .await
        {
            Err(error) if error.code == Code::NotSupported => {
                let keys = self.access_keys(user).await?.into_iter();
                Ok(keys.map(|key| (key, KeyLimits::default())).collect())
            }
            reply => expect_reply!(reply?, AccountReply::LimitedKeys(keys) => keys, "access keys"),
        }
    }

    /// Removes an access key of a user. Gateways refuse it within seconds.
    ///
    /// # Errors
    /// `NotFound` if the user has no such key; and those of [`Client::change_accounts`].
    pub async fn remove_access_key(&self, user: &str, id: &str) -> Result<()> {
        let (user, id) = (user.to_owned(), id.to_owned());
        self.change_accounts(AccountChange::RemoveAccessKey { user, id })
            .await
    }

    /// Returns the users, the access keys and the secrets of those users as whom this client may act. Returns `None` if
    /// `known` is the [`Keyring::changes`] of the current keyring.
    ///
    /// # Errors
    /// `NotPermitted` unless the caller is a gateway or an administrator; `NotSupported` before feature level 2;
    /// otherwise the same as [`Client::admin`].
    pub async fn keyring(&self, known: Option<u64>) -> Result<Option<Keyring>> {
        let reply = self.account(AccountOp::Keyring { known }).await?;
        expect_reply!(reply, AccountReply::Keyring(keyring) => keyring, "a keyring")
    }

    /// Like [`Client::keyring`], with the keys that have limits. The caller must enforce them.
    #[doc(hidden)]
    pub async fn limited_keyring(&self, known: Option<u64>) -> Result<KeyringUpdate> {
        match self.account(AccountOp::LimitedKeyring { known }).await {
            Ok(AccountReply::LimitedKeyring(changed)) => Ok(KeyringUpdate {
                changed,
                has_s3_access: true,
            }),
            Ok(_) => Err(unexpected("a keyring")),
            Err(error) if error.code == Code::NotSupported => Ok(KeyringUpdate {
                changed: self
                    .keyring(known)
                    .await?
                    .map(|keyring| (keyring, LimitsByKey::new())),
                has_s3_access: false,
            }),
            Err(error) => Err(error),
        }
    }

    /// Whether a cluster setting is on. All are off below feature level 3.
    #[doc(hidden)]
    pub async fn is_on(&self, switch: Switch) -> Result<bool> {
        match self.account(AccountOp::Switch(switch)).await {
            Err(error) if error.code == Code::NotSupported => Ok(false),
            reply => expect_reply!(reply?, AccountReply::Switch(on) => on, "a setting"),
        }
    }

    /// Applies a change to users, groups or revocations once, across retries and failovers.
    ///
    /// # Errors
    /// `NotPermitted` unless the caller is an administrator; `NotSupported` before feature level 2; otherwise the
    /// error of the change, or the same as [`Client::admin`].
    pub async fn change_accounts(&self, change: AccountChange) -> Result<()> {
        let request = rand::random();
        let reply = self.account(AccountOp::Change { request, change }).await?;
        expect_reply!(reply, AccountReply::Done => (), "confirmation of the change")
    }

    pub(super) async fn account(&self, op: AccountOp) -> Result<AccountReply> {
        let reply = self.admin(AdminOp::Account(op)).await?;
        expect_reply!(reply, AdminReply::Account(reply) => reply, "a reply about accounts")
    }
}
