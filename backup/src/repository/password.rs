//! Changes the password of a repository by sealing the same secret again. No other object changes.
//!
//! The second copy of the configuration is replaced first. Readers use the first, so replacing that commits the change.
//! After a crash exactly one password works, and once it is the new one, neither copy opens with the old one.

use super::{CONFIGURATIONS, Repository, read_configuration};
use crate::format::configuration::Configuration;
use crate::store::Store;
use bytes::Bytes;
use quarry_common::error::{Code, Error, Result};

/// A change of the password that has written nothing yet.
pub struct PasswordChange {
    old: Configuration,
}

impl PasswordChange {
    /// Reads the configuration. Call this before opening the repository, so that any change since then is detected.
    ///
    /// # Errors
    /// `Invalid` if the repository is not encrypted; those of [`Repository::open`].
    pub async fn begin(store: &dyn Store) -> Result<PasswordChange> {
        let (old, _) = read_configuration(store).await?;
        if !old.is_encrypted() {
            let text = "the repository is not encrypted, and encryption cannot be added: create a new one with 'quarry backup init --encrypt'";
            return Err(Error::new(Code::Invalid, text));
        }
        Ok(PasswordChange { old })
    }

    /// Makes `password` the only one that opens the repository.
    ///
    /// # Errors
    /// `Invalid` if it is the current one; `Busy` if another change interfered; store errors.
    pub async fn commit(self, repository: &Repository, password: &[u8]) -> Result<()> {
        let secret = repository.keys.secret();
        let secret = secret
            .filter(|_| repository.id == self.old.id)
            .ok_or_else(conflict)?;
        if self.old.unlock(password).is_ok() {
            let text = "the new password is the same as the current one: nothing was changed";
            return Err(Error::new(Code::Invalid, text));
        }
        let new = self.old.with_password(secret, password)?;
        replace(&*repository.store, &self.old, &new).await
    }
}

fn conflict() -> Error {
    let text = "another command changed the password at the same time: keep all passwords until 'quarry backup verify' shows which one works";
    Error::new(Code::Busy, text)
}

/// Replaces both copies. Stores have no locks, so each write is checked: at most one of two concurrent changes succeeds.
async fn replace(store: &dyn Store, old: &Configuration, new: &Configuration) -> Result<()> {
    let [first, copy] = CONFIGURATIONS;
    let text = Bytes::from(new.to_text());
    let is_ours = async |name| -> Result<bool> { Ok(store.get(name, None).await? == text) };
    let steps = async {
        if read_configuration(store).await?.0 != *old {
            return Ok(false);
        }
        store.put(copy, vec![text.clone()]).await?;
        // If the first copy is damaged, the new configuration is already in effect.
        let (current, _) = read_configuration(store).await?;
        if current != *old && current != *new {
            store.put(copy, vec![current.to_text().into()]).await?;
            return Ok(false);
        }
        if !is_ours(copy).await? {
            return Ok(false);
        }
        store.put(first, vec![text.clone()]).await?;
        Ok(is_ours(first).await? && is_ours(copy).await?)
    };
    let is_done = steps.await.map_err(|mut error: Error| {
        error.text += "; keep both passwords: if the old one still works, run this command again";
        error
    })?;
    is_done.then_some(()).ok_or_else(conflict)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::memory::Memory;
    use crate::verify::verify;
    use std::sync::Arc;

    /// A configuration that differs from all others, without the cost of Argon2.
    fn another() -> Configuration {
        Configuration::new(None).unwrap().0
    }

    async fn start() -> (Memory, Arc<Repository>, Configuration) {
        let memory = Memory::empty();
        let repository = Repository::init(Arc::new(memory.clone()), None).await;
        let (old, _) = read_configuration(&memory).await.unwrap();
        (memory, Arc::new(repository.unwrap()), old)
    }

    #[tokio::test]
    async fn an_interrupted_change_is_complete_or_can_be_repeated() {
        for calls in 0.. {
            let ((memory, repository, old), new) = (start().await, another());
            memory.fail_after(Some(calls));
            let done = replace(&memory, &old, &new).await;
            memory.fail_after(None);
            let holds_only = |one: &Configuration| {
                memory
                    .objects()
                    .values()
                    .all(|bytes| *bytes == one.to_text())
            };
            if read_configuration(&memory).await.unwrap().0 == old {
                assert!(done.is_err());
                let report = verify(&repository, false, &Arc::default()).await.unwrap();
                assert_eq!(report.is_clean(), holds_only(&old));
                replace(&memory, &old, &new).await.unwrap();
            }
            assert!(holds_only(&new), "after {calls} calls");
            if done.is_ok() {
                return;
            }
        }
    }

    #[tokio::test]
    async fn a_change_repairs_a_damaged_copy() {
        for name in CONFIGURATIONS {
            let ((memory, _, old), new) = (start().await, another());
            memory.damage(name, Vec::clear);
            replace(&memory, &old, &new).await.unwrap();
            assert!(
                memory
                    .objects()
                    .values()
                    .all(|bytes| *bytes == new.to_text())
            );
        }
    }

    #[tokio::test]
    async fn two_concurrent_changes_do_not_both_succeed() {
        for seed in 0..500 {
            let ((memory, _, old), one, other) = (start().await, another(), another());
            memory.shuffle(seed);
            let done = tokio::join!(replace(&memory, &old, &one), replace(&memory, &old, &other));
            assert!(done.0.is_err() || done.1.is_err(), "seed {seed}");
        }
    }
}
