//! Parses backup targets and opens their repositories.

pub use super::password::Password;
use crate::context::{Context, connect, interruptible};
use crate::error::UsageError;
use crate::parse::path::{escaped, join};
use crate::parse::{local, location};
use anyhow::{Context as _, Result, bail};
use quarry_backup::format::ids::is_id_prefix;
use quarry_backup::repository::{CONFIGURATIONS, PACKS, Repository};
#[cfg(feature = "cloud")]
use quarry_backup::store::cloud::Cloud;
use quarry_backup::store::{Store, cluster::Cluster, directory::Directory};
use quarry_client::{Client, ClientFile, Options};
use quarry_common::repository::Address;
use quarry_common::{Code, Error, byte_path};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A repository, and optionally one of its backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    place: OsString,
    backup: Option<String>,
}

impl Target {
    /// Parses a command-line argument.
    pub fn parse(typed: &OsStr) -> Target {
        let bytes = typed.as_bytes();
        let colon = bytes.iter().rposition(|byte| *byte == b':');
        let named = colon.and_then(|colon| {
            let id = std::str::from_utf8(&bytes[colon + 1..]).ok()?;
            is_id_prefix(id).then(|| (OsStr::from_bytes(&bytes[..colon]), id.to_owned()))
        });
        match named {
            Some((place, id)) => Target {
                place: place.to_owned(),
                backup: Some(id),
            },
            None => Target {
                place: typed.to_owned(),
                backup: None,
            },
        }
    }

    /// The target as messages show it.
    pub fn shown(&self) -> String {
        escaped(self.place.as_bytes())
    }

    /// The selected backup.
    ///
    /// # Errors
    /// A [`UsageError`] if none is.
    pub fn backup(&self) -> Result<&str> {
        self.backup.as_deref().ok_or_else(|| {
            let text = format!(
                "{0}: no backup selected: use {0}:ID (see 'quarry backup list')",
                self.shown()
            );
            UsageError::new(text).into()
        })
    }

    /// Refuses a backup id for a command that works on the whole repository.
    ///
    /// # Errors
    /// A [`UsageError`].
    pub fn whole(&self) -> Result<&Target> {
        match &self.backup {
            None => Ok(self),
            Some(id) => Err(UsageError::new(format!(
                "{}: this command works on the whole repository: remove ':{id}'",
                self.shown()
            ))
            .into()),
        }
    }

    /// Whether the repository is in an object store.
    pub fn is_cloud(&self) -> bool {
        matches!(Address::parse(&self.place), Address::Cloud { .. })
    }

    async fn store(&self, context: &Context) -> Result<(Arc<dyn Store>, Option<Client>)> {
        let bytes = self.place.as_bytes();
        if bytes.is_empty() {
            return Err(UsageError::new("the backup target cannot be empty").into());
        }
        if self.is_cloud() {
            return cloud(&self.shown()).map(|store| (store, None));
        }
        if let Some((client, path)) = other_cluster(context, &self.place).await? {
            let store = Arc::new(Cluster::new(client.clone(), &path));
            return Ok((store, Some(client)));
        }
        Ok((Arc::new(Directory::new(Path::new(&self.place))), None))
    }

    /// Runs `body` with the target's store.
    ///
    /// # Errors
    /// Those of `body`, naming the target; [`crate::error::Interrupted`].
    pub async fn with_store<T>(
        &self,
        context: &Context,
        body: impl AsyncFnOnce(Arc<dyn Store>) -> Result<T>,
    ) -> Result<T> {
        let work = async {
            let (store, client) = self.store(context).await?;
            let done = body(store).await;
            if let Some(client) = client {
                client.close().await?;
            }
            done
        };
        interruptible(work).await
    }

    /// Opens the repository, and runs `body` with it.
    ///
    /// # Errors
    /// As [`Target::with_store`].
    pub async fn open<T>(
        &self,
        context: &Context,
        password: &Password,
        body: impl AsyncFnOnce(Arc<Repository>) -> Result<T>,
    ) -> Result<T> {
        let mut is_open = false;
        let done = self.with_store(context, async |store| {
            let opened = password.open(store, &self.place).await;
            let opened = opened.with_context(|| self.shown())?;
            is_open = true;
            Box::pin(body(Arc::new(opened))).await
        });
        let done = done.await;
        let is_missing = |error: &anyhow::Error| {
            error.is::<UsageError>()
                || error
                    .downcast_ref::<Error>()
                    .is_some_and(|error| error.code == Code::NotFound)
        };
        if !is_open && done.as_ref().is_err_and(is_missing) {
            Box::pin(self.check_suffix(context)).await?;
        }
        done
    }

    /// Explains a missing repository whose name is that of an existing one, a colon, and something that is no id.
    async fn check_suffix(&self, context: &Context) -> Result<()> {
        let bytes = self.place.as_bytes();
        let name = byte_path::last_name(bytes);
        let Some(colon) = name.iter().position(|byte| *byte == b':') else {
            return Ok(());
        };
        let (place, suffix) = bytes.split_at(bytes.len() - name.len() + colon);
        let shorter = Target::parse(OsStr::from_bytes(place));
        let found = shorter.with_store(context, async |store| {
            Ok(store.get(CONFIGURATIONS[0], None).await?)
        });
        if found.await.is_ok() {
            bail!(
                "{}: '{}' is not a backup id: use an id from 'quarry backup list', --at TIME, or neither for the newest backup",
                shorter.shown(),
                escaped(&suffix[1..])
            );
        }
        Ok(())
    }

    /// Refuses a target within the directory that is to be backed up: each backup would contain all earlier ones.
    ///
    /// # Errors
    /// A [`UsageError`]; those of the cluster.
    pub async fn check_is_outside(
        &self,
        context: &Context,
        client: &Client,
        dir: &[u8],
    ) -> Result<()> {
        if self.is_cloud() {
            return Ok(());
        }
        let source = client.stat(dir).await?.inode;
        let mut is_inside = false;
        // The packs may have been moved to other storage and replaced by a symbolic link.
        for folder in ["", PACKS] {
            is_inside |= match cluster_of(context, &self.place)? {
                Some(((_, file), _)) if file.cluster != client.file().cluster => false,
                Some((_, path)) => match client.stat(&join(&path, folder.as_bytes())).await {
                    Ok(found) => client.is_within(found.inode, source).await?,
                    // Opening the repository reports the cause, unless it is opened as another user.
                    Err(_) => folder.is_empty() && join(&path, b"").starts_with(&join(dir, b"")),
                },
                None => {
                    let path = Path::new(&self.place).join(folder);
                    path.exists() && client.contains_local(source, &path).await?
                }
            };
        }
        if is_inside {
            let text = format!(
                "{}: is inside {}, so each backup would contain all earlier ones: choose a target outside it",
                self.shown(),
                escaped(dir)
            );
            return Err(UsageError::new(text).into());
        }
        Ok(())
    }
}

#[cfg(feature = "cloud")]
fn cloud(url: &str) -> Result<Arc<dyn Store>> {
    Ok(Arc::new(Cloud::new(url)?))
}

#[cfg(not(feature = "cloud"))]
fn cloud(url: &str) -> Result<Arc<dyn Store>> {
    Err(UsageError::new(format!(
        "{url}: this quarry was built without object store support"
    ))
    .into())
}

/// The cluster and the path that `quarry://CLUSTER/PATH` names; `None` for anything else.
///
/// # Errors
/// There is no such client file, or the cluster cannot be reached.
pub async fn other_cluster(context: &Context, typed: &OsStr) -> Result<Option<(Client, Vec<u8>)>> {
    let Some((file, path)) = cluster_of(context, typed)? else {
        return Ok(None);
    };
    let client = connect(file, Options::default()).await?;
    Ok(Some((client, path)))
}

/// The path and the contents of a client file.
type Found = (PathBuf, ClientFile);

/// The client file, and the directory there.
fn cluster_of(context: &Context, typed: &OsStr) -> Result<Option<(Found, Vec<u8>)>> {
    let Address::Cluster { name, dir } = Address::parse(typed) else {
        return local::repository(typed).map(|()| None);
    };
    let path = dir.as_os_str().as_bytes();
    if path.is_empty() {
        let shown = escaped(typed.as_bytes());
        return Err(
            UsageError::new(format!("{shown}: missing directory: expected {shown}/DIR")).into(),
        );
    }
    let found = match &name[..] {
        b"" => ClientFile::find(context.cluster.as_deref())?,
        name => ClientFile::find(Some(&location::client_file_of(name)?))?,
    };
    Ok(Some((found, path.to_vec())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_named_after_a_colon_and_other_colons_mean_nothing() {
        for (typed, place, backup) in [
            ("/b", "/b", None),
            ("/b:20261219", "/b", Some("20261219")),
            ("s3://b/c", "s3://b/c", None),
            (
                "s3://b/c:20261219-012033-3f9a2c1b",
                "s3://b/c",
                Some("20261219-012033-3f9a2c1b"),
            ),
            ("a:b", "a:b", None),
            ("a:12", "a:12", None),
            ("quarry:///b", "quarry:///b", None),
        ] {
            let target = Target::parse(typed.as_ref());
            assert_eq!(target.place, place);
            assert_eq!(target.backup.as_deref(), backup);
        }
    }
}
