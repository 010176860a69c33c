//! Changes the password of a repository by sealing the same secret again. No other object changes.
//!
//! The second copy of the configuration is replaced first. Readers use the first, so replacing that commits the change.
//! After a crash exactly one password works, and once it is the new one, neither copy opens with the old one.
//!
//! A change first claims the configuration that it replaces, by creating an object. So only one change writes at a time.

use super::{CONFIGURATIONS, RUNNING, Repository, read_configuration};
use crate::format::configuration::Configuration;
use crate::process;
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
    /// `Invalid` if the repository is not encrypted; otherwise as [`Repository::open`].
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
    let text = "another command changed the password at the same time, so this one changed nothing";
    Error::new(Code::Busy, text)
}

/// Claims the right to replace `old`. Returns the claims of processes that have died, and then its own.
async fn claim(store: &dyn Store, old: &Configuration) -> Result<Vec<String>> {
    let own = Bytes::from(format!(
        "{}\n{:x}\n",
        process::this(),
        rand::random::<u128>()
    ));
    let hash = blake3::hash(old.to_text().as_bytes()).to_hex();
    let mut names = Vec::new();
    loop {
        let name = format!("{RUNNING}/password-{}-{}", &hash[..16], names.len());
        names.push(name.clone());
        match store.create(&name, own.clone()).await {
            Err(error) if error.code == Code::Exists => {}
            created => return created.map(|()| names),
        }
        let read = async || match store.get(&name, None).await {
            Err(error) if error.code == Code::NotFound => Err(conflict()),
            read => read,
        };
        let holder = read().await?;
        if holder == own {
            return Ok(names);
        }
        let is_dead = String::from_utf8_lossy(&holder)
            .lines()
            .next()
            .is_some_and(process::is_gone);
        // The process may have withdrawn its claim before it ended.
        if !is_dead || read().await? != holder {
            let text = format!(
                "another command is changing the password, so this one changed nothing: if that command has ended, \
                 delete {name} from the repository"
            );
            return Err(Error::new(Code::Busy, text));
        }
    }
}

/// Replaces both copies, unless another change has done so or is doing so.
async fn replace(store: &dyn Store, old: &Configuration, new: &Configuration) -> Result<()> {
    let claims = claim(store, old).await?;
    let written = write(store, old, new).await;
    // While `old` is in effect, dead claims stay, so that all changes compete for the same next one.
    let first = if written.is_ok() { 0 } else { claims.len() - 1 };
    for name in &claims[first..] {
        if let Err(error) = store.remove(name).await {
            tracing::info!("cannot remove {name}: {error}");
        }
    }
    written
}

async fn write(store: &dyn Store, old: &Configuration, new: &Configuration) -> Result<()> {
    if read_configuration(store).await?.0 != *old {
        return Err(conflict());
    }
    let text = Bytes::from(new.to_text());
    let steps = async {
        for name in CONFIGURATIONS.into_iter().rev() {
            store.put(name, vec![text.clone()]).await?;
        }
        // Release 0.4.0 makes no claims.
        for name in CONFIGURATIONS {
            if store.get(name, None).await? != text {
                return Err(Error::new(
                    Code::Busy,
                    "another command changed the password at the same time",
                ));
            }
        }
        Ok(())
    };
    steps.await.map_err(|mut error: Error| {
        error.text += "; keep both passwords: if the old one still works, run this command again";
        error
    })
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
            // The interrupted process ends, and another one gets its number.
            for name in memory
                .objects()
                .keys()
                .filter(|name| name.starts_with(RUNNING))
            {
                memory.damage(name, |claim| {
                    *claim = format!("{}0", process::this()).into()
                });
            }
            let holds_only = |one: &Configuration| {
                CONFIGURATIONS
                    .iter()
                    .all(|name| memory.objects()[*name] == one.to_text())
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
    async fn one_of_two_concurrent_changes_succeeds_and_stays_in_effect() {
        for seed in 0..500 {
            let ((memory, _, old), one, other) = (start().await, another(), another());
            memory.shuffle(seed);
            let done = tokio::join!(replace(&memory, &old, &one), replace(&memory, &old, &other));
            assert_ne!(done.0.is_ok(), done.1.is_ok(), "seed {seed}");
            let winner = if done.0.is_ok() { one } else { other };
            assert_eq!(
                Vec::from_iter(memory.objects().into_values()),
                [winner.to_text(), winner.to_text()]
            );
        }
    }
}
