//! Decides whether a token, a data URL or a running transfer is still valid after the accounts have changed.

use super::policy;
use super::token::millis;
use crate::call::Call;
use crate::error::{Class, RemoteError, Result};
use crate::users::{Directory, Users};
use quarry_common::ids::Uid;
use quarry_common::sync::lock;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::roles::proxy_revocation_id;
use std::sync::Mutex;
use std::time::Duration;

/// How often a data connection checks its grant against the cached accounts.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The identity that a credential has inherited from a login.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Grant {
    pub uid: Uid,
    /// The service that has obtained it by impersonating the user.
    pub real_user: Option<Uid>,
    /// Milliseconds since 1970.
    pub issued_at: i64,
}

impl Grant {
    /// Returns a grant that starts now. It postdates all known revocations, even if this gateway's clock is behind.
    pub fn new(directory: &Directory, uid: Uid, real_user: Option<Uid>) -> Grant {
        let grant = Grant {
            uid,
            real_user,
            issued_at: millis(Nanos::now()),
        };
        grant.after_revocations(directory)
    }

    /// Returns a grant for the caller. A proxy's rule is read again, since the cache may have missed a revocation.
    pub async fn issue(call: &Call) -> Result<Grant> {
        let users = &call.gateway.users;
        let caller = &call.caller;
        let grant = Grant::new(&users.directory(), caller.uid, caller.real_user());
        let Some(service) = grant.real_user else {
            return Ok(grant);
        };
        Box::pin(users.reload()).await?;
        let directory = users.directory();
        let service = directory.user_name(service);
        policy::proxied_caller(&directory, &service, &call.user, Some(call.peer.ip()))?;
        Ok(grant.after_revocations(&directory))
    }

    fn after_revocations(mut self, directory: &Directory) -> Grant {
        self.issued_at = self.issued_at.max(self.revoked_until(directory) + 1);
        self
    }

    /// The latest revocation of the user, of the proxy or of its rule, in milliseconds since 1970. It is 0 without one.
    pub fn revoked_until(&self, directory: &Directory) -> i64 {
        let service = self.real_user.map(|uid| directory.user_name(uid));
        let rule = service.as_deref().map(proxy_revocation_id);
        let ids = [Some(directory.user_name(self.uid)), service, rule];
        let times = ids.iter().flatten().map(|id| directory.revoked_until(id));
        times.max().flatten().map_or(0, millis)
    }

    /// Fails if the user or the proxy was removed or revoked, or if the proxy may no longer impersonate the user.
    pub fn check(&self, directory: &Directory) -> Result<()> {
        let Some(user) = directory.user_with_uid(self.uid) else {
            let text = format!("the user with uid {} was removed", self.uid);
            return Err(Class::InvalidToken.error(text));
        };
        let ended = |why: &str| {
            Class::InvalidToken.error(format!("the access as '{}' has ended: {why}", user.name))
        };
        if let Some(service) = self.real_user {
            // A service hands its credentials to other hosts, so their address does not matter.
            policy::proxied_caller(directory, &directory.user_name(service), &user.name, None)
                .map_err(|error| ended(&error.message))?;
        }
        match self.real_user {
            _ if self.issued_at > self.revoked_until(directory) => Ok(()),
            None => Err(ended("the user was revoked")),
            Some(_) => Err(ended(
                "the user or the proxy was revoked, or the proxy's rule was removed or narrowed",
            )),
        }
    }

    /// Like [`Grant::check`], but reloads the accounts before it fails: the issuing gateway may have had newer ones.
    pub async fn verify(&self, users: &Users) -> Result<()> {
        if self.check(&users.directory()).is_ok() {
            return Ok(());
        }
        Box::pin(users.reload()).await?;
        self.check(&users.directory())
    }
}

/// The grant of a data connection's latest operation.
#[derive(Default)]
pub(crate) struct GrantWatch(Mutex<Option<Grant>>);

impl GrantWatch {
    pub fn set(&self, grant: Grant) {
        *lock(&self.0) = Some(grant);
    }

    /// Waits until the grant is no longer valid, and returns the cause.
    pub async fn ended(&self, users: &Users) -> RemoteError {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let grant = *lock(&self.0);
            if let Some(Err(error)) = grant.map(|grant| grant.check(&users.directory())) {
                return error;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::users::tests::user;
    use quarry_common::identity::Role;
    use quarry_common::wire::meta::roles::{ProxyRule, Registry};

    #[test]
    fn a_revocation_ends_only_earlier_grants_even_if_its_clock_is_ahead() {
        for id in ["anna", "hive", &proxy_revocation_id("hive")] {
            let mut registry = Registry::default();
            registry.accounts.users = vec![user("anna", 1, 1, false), user("hive", 2, 2, false)];
            let rule = ProxyRule {
                everyone: true,
                ..ProxyRule::default()
            };
            registry.roles.proxies.insert(Uid(2), rule);
            let before = Directory::new(registry.clone());
            let revocations = &mut registry.accounts.revocations;
            revocations.insert(Role::User, id, Nanos(i64::MAX));
            let after = Directory::new(registry);
            let is_valid = |issuer, proxy| Grant::new(issuer, Uid(1), proxy).check(&after).is_ok();
            assert!(!is_valid(&before, Some(Uid(2))), "{id}");
            assert!(is_valid(&after, Some(Uid(2))), "{id}");
            assert_eq!(is_valid(&before, None), id != "anna");
        }
    }
}
