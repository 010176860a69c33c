//! A cache of the cluster's users and access keys.

use crate::config::LocalKey;
use quarry_client::Client;
use quarry_common::ids::Uid;
use quarry_common::sync::{read_lock, write_lock};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::User;
use quarry_common::wire::meta::account::{
    ACCESS_KEY_ID_LEN, KeyLimits, Keyring, LimitsByKey, SecretKey,
};
use quarry_common::{Code, Error, Result};
use s3s::{S3Result, s3_error};
use std::collections::HashMap;
use std::sync::{RwLock, RwLockReadGuard};
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tokio::time::timeout;

/// How often the cache is checked. The removal of a key or a change of groups takes this long to reach a gateway.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// How long a request waits for a refresh.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(30);

/// An access key that is valid now.
#[derive(Debug)]
pub(crate) struct Key {
    pub user: User,
    pub secret: SecretKey,
    pub limits: KeyLimits,
}

/// A [`Keyring`] with indexes.
#[derive(Default)]
struct Table {
    /// `None` before the first load.
    changes: Option<u64>,
    users: Vec<User>,
    /// Indexes into `users`.
    by_uid: HashMap<Uid, usize>,
    by_key: HashMap<String, (usize, Option<SecretKey>)>,
    limits: LimitsByKey,
}

impl Table {
    fn new((keyring, limits): (Keyring, LimitsByKey)) -> Table {
        let mut by_name = HashMap::new();
        let mut by_uid = HashMap::new();
        for (index, user) in keyring.users.iter().enumerate() {
            by_name.insert(user.name.clone(), index);
            by_uid.entry(user.uid).or_insert(index);
        }
        let keys = keyring.keys.into_iter();
        let by_key =
            keys.filter_map(|(key, secret)| Some((key.id, (*by_name.get(&key.user)?, secret))));
        Table {
            changes: Some(keyring.changes),
            users: keyring.users,
            by_uid,
            by_key: by_key.collect(),
            limits,
        }
    }

    /// Adds the gateway's own key, if its user exists.
    fn with(mut self, local: Option<&LocalKey>) -> Table {
        if let Some(key) = local
            && let Some(index) = self.users.iter().position(|user| user.name == key.user)
        {
            self.by_key
                .insert(key.id.clone(), (index, Some(key.secret.clone())));
        }
        self
    }

    fn find(&self, id: &str) -> S3Result<Key> {
        let limits = self.limits.get(id).cloned().unwrap_or_default();
        match self.by_key.get(id) {
            _ if limits.expires.is_some_and(|at| at <= Nanos::now()) => Err(s3_error!(
                InvalidAccessKeyId,
                "the access key has expired: an admin can create another with 'quarry user key add USER'"
            )),
            Some((index, Some(secret))) => Ok(Key {
                user: self.users[*index].clone(),
                secret: secret.clone(),
                limits,
            }),
            Some((_, None)) => Err(s3_error!(
                AccessDenied,
                "this gateway may not act as the user of this access key, who has the rights of root or of an admin: \
                 use the key of an ordinary user"
            )),
            None => Err(s3_error!(
                InvalidAccessKeyId,
                "the access key does not exist: an admin can create one with 'quarry user key add USER'"
            )),
        }
    }
}

struct Cache {
    table: Table,
    /// The table has every change that was made before this time.
    as_of: Instant,
    has_s3_access: bool,
}

/// The users and access keys, at most [`Keys::AGE_MAX`] old.
pub(crate) struct Keys {
    client: Client,
    local: Option<LocalKey>,
    cache: RwLock<Cache>,
    /// Lets one refresh run at a time, so that many cache misses cost one request.
    refreshing: Mutex<()>,
}

impl Keys {
    /// An older cache is refreshed before it is used, because a key may have been removed. This outlasts an election.
    pub const AGE_MAX: Duration = Duration::from_secs(10);

    pub async fn load(client: Client, local: Option<LocalKey>) -> Result<Keys> {
        let as_of = Instant::now();
        let keyring = client.limited_keyring(None).await?;
        let table = keyring
            .changed
            .map(Table::new)
            .unwrap_or_default()
            .with(local.as_ref());
        if let Some(key) = local
            .as_ref()
            .filter(|key| !table.by_key.contains_key(&key.id))
        {
            let text = format!(
                "the user '{}' of the gateway's access key does not exist",
                key.user.escape_debug()
            );
            return Err(Error::new(Code::Configuration, text));
        }
        Ok(Keys {
            local,
            client,
            cache: RwLock::new(Cache {
                table,
                as_of,
                has_s3_access: keyring.has_s3_access,
            }),
            refreshing: Mutex::new(()),
        })
    }

    fn cache(&self) -> RwLockReadGuard<'_, Cache> {
        read_lock(&self.cache)
    }

    /// The time since the cluster last confirmed the cache.
    pub fn age(&self) -> Duration {
        self.cache().as_of.elapsed()
    }

    /// Whether the cluster keeps others than the owner from changing ACLs and the settings of buckets.
    pub fn has_s3_access(&self) -> bool {
        self.cache().has_s3_access
    }

    pub fn user(&self, uid: Uid) -> Option<User> {
        let cache = self.cache();
        let index = *cache.table.by_uid.get(&uid)?;
        Some(cache.table.users[index].clone())
    }

    /// Looks up an access key.
    pub async fn find(&self, id: &str) -> S3Result<Key> {
        let asked_at = Instant::now();
        let is_fresh = self.age() < Keys::AGE_MAX;
        let cached = self.cache().table.find(id);
        // A key that is missing may just have been added.
        if (is_fresh && cached.is_ok()) || id.len() != ACCESS_KEY_ID_LEN {
            return cached;
        }
        let refreshed = timeout(REFRESH_TIMEOUT, Box::pin(self.refresh(asked_at))).await;
        if !matches!(refreshed, Ok(Ok(()))) {
            return Err(s3_error!(
                ServiceUnavailable,
                "the gateway cannot get the access keys from the cluster: try again, or see its log"
            ));
        }
        self.cache().table.find(id)
    }

    /// Returns when the cache has every change that was made before `since`. Cancel-safe.
    pub async fn refresh(&self, since: Instant) -> Result<()> {
        let _turn = self.refreshing.lock().await;
        let (known, as_of) = {
            let cache = self.cache();
            (cache.table.changes, cache.as_of)
        };
        if as_of > since {
            return Ok(());
        }
        let started = Instant::now();
        let update = self.client.limited_keyring(known).await?;
        let table = update
            .changed
            .map(|all| Table::new(all).with(self.local.as_ref()));
        let mut cache = write_lock(&self.cache);
        if let Some(table) = table {
            cache.table = table;
        }
        (cache.as_of, cache.has_s3_access) = (started, update.has_s3_access);
        Ok(())
    }

    /// Refreshes the cache until it is dropped.
    pub async fn keep_current(&self) {
        let mut was_failing = false;
        loop {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            let outcome = Box::pin(self.refresh(Instant::now())).await;
            match (&outcome, was_failing) {
                (Err(error), false) => tracing::warn!(%error, "cannot refresh the access keys"),
                (Ok(()), true) => tracing::info!("the access keys are current again"),
                _ => {}
            }
            was_failing = outcome.is_err();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::wire::meta::account::AccessKey;
    use s3s::S3ErrorCode;

    #[test]
    fn a_key_needs_a_user_and_a_secret() {
        let user = |name: &str, uid: u32| User {
            name: name.to_owned(),
            uid: Uid(uid),
            gids: Vec::new(),
            admin: uid == 0,
        };
        let key = |id: &str, user: &str| AccessKey {
            id: id.to_owned(),
            user: user.to_owned(),
            created: Nanos(0),
        };
        let secret = SecretKey("secret".to_owned());
        let table = Table::new((
            Keyring {
                changes: 1,
                users: vec![user("root", 0), user("anna", 1000)],
                keys: vec![
                    (key("A", "anna"), Some(secret.clone())),
                    (key("B", "root"), None),
                    (key("C", "gone"), Some(secret.clone())),
                ],
            },
            LimitsByKey::new(),
        ));
        let found = table.find("A").unwrap();
        assert_eq!((found.user, found.secret), (user("anna", 1000), secret));
        let refusal = |id: &str| table.find(id).unwrap_err().code().clone();
        assert_eq!(refusal("B"), S3ErrorCode::AccessDenied);
        assert_eq!(refusal("C"), S3ErrorCode::InvalidAccessKeyId);
        assert_eq!(refusal("D"), S3ErrorCode::InvalidAccessKeyId);
    }
}
