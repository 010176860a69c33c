//! Keeps volumes and snapshots in a directory of the cluster.
//!
//! ```text
//! volumes/ID          has the volume's snapshots, and its origin and owner in extended attributes; pods cannot reach it
//! volumes/ID/data     the volume, with its quota; it exists exactly while the volume does
//! volumes/ID/new-*    a volume that is being prepared
//! snapshots/ID        a symbolic link to the volume that has the snapshot csi-ID
//! ```

mod notes;
mod owners;
mod snapshots;
mod volumes;

pub(crate) use volumes::{Origin, Source, Volume};

pub(crate) use owners::in_use;

use crate::error::{Failure, Result, unless};
use quarry_client::{Client, escaped};
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::{Attr, FileKind};
use quarry_common::{Code, Error};

const ID_LEN_MAX: usize = 64;

/// The most entries in one reply.
const PAGE_MAX: u32 = 1_000;

/// The id of a volume or a snapshot, which is safe to use as a file name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Id(String);

impl Id {
    /// `None` if nothing can have this id.
    pub fn parse(text: &str) -> Option<Id> {
        let is_plain = text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        (is_plain && (1..=ID_LEN_MAX).contains(&text.len())).then(|| Id(text.to_owned()))
    }

    /// The id for a name, so that a repeated call finds the result of the first. Only hashes start with `_`.
    pub fn of_name(name: &str) -> Id {
        let plain = Id::parse(name).filter(|_| !name.starts_with('_'));
        plain.unwrap_or_else(|| {
            Id(format!(
                "_{}",
                &blake3::hash(name.as_bytes()).to_hex()[..40]
            ))
        })
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The driver's directory in the cluster.
pub struct Store {
    pub(crate) client: Client,
    root: Vec<u8>,
}

impl Store {
    /// Prepares the directory `root`.
    ///
    /// # Errors
    /// It does not exist, or the client's user is an admin or not a superuser of it.
    pub fn open(client: Client, root: &[u8]) -> BoxFuture<'_, quarry_common::Result<Store>> {
        Box::pin(async move {
            let top = client.stat(root).await?;
            let user = client.user().await?;
            let mut is_superuser = false;
            for dir in client.registry().await?.roles.subtrees(user.uid) {
                is_superuser |= client.is_within(top.inode, *dir).await?;
            }
            if user.admin || !is_superuser {
                let name = user.name;
                let root = escaped(root);
                let text = format!(
                    "the driver needs a superuser of {root} who is not an admin, and '{name}' is none: add a user, and run 'quarry user superuser NAME {root}'"
                );
                return Err(Error::new(Code::NotPermitted, text));
            }
            let store = Store {
                client,
                root: root.to_vec(),
            };
            for folder in ["volumes", "snapshots"] {
                store
                    .client
                    .mkdir_all(&store.path(&[folder]), 0o700)
                    .await?;
            }
            Ok(store)
        })
    }

    fn path(&self, names: &[&str]) -> Vec<u8> {
        [self.root.as_slice(), names.join("/").as_bytes()].join(&b'/')
    }

    /// Finds a directory below the root without following symbolic links.
    async fn directory(&self, names: &[&str]) -> Result<Option<Attr>> {
        let mut dir = self.client.stat(&self.root).await?;
        for name in names {
            match unless(
                Code::NotFound,
                self.client.lookup(dir.inode, name.as_bytes()).await,
            )? {
                Some(next) if next.kind == FileKind::Directory => dir = next,
                _ => return Ok(None),
            }
        }
        Ok(Some(dir))
    }

    /// Lists the entries of `volumes` or `snapshots` that `load` accepts. Returns them with the next page's token.
    pub(crate) async fn page<T, Loading: Future<Output = Result<Option<T>>>>(
        &self,
        folder: &str,
        token: &str,
        wanted: u32,
        load: impl Fn(Id) -> Loading,
    ) -> Result<(Vec<T>, String)> {
        let mut after = token
            .strip_prefix("after:")
            .map(|id| id.as_bytes().to_vec());
        if after.is_none() && !token.is_empty() {
            return Err(Failure(
                tonic::Code::Aborted,
                "invalid starting_token".to_owned(),
            ));
        }
        let wanted = if wanted == 0 { PAGE_MAX } else { wanted.min(PAGE_MAX) };
        let dir = self.client.stat(&self.path(&[folder])).await?.inode;
        let mut found = Vec::new();
        let mut next = String::new();
        loop {
            let page = self
                .client
                .list_page(dir, after.as_deref(), PAGE_MAX, false)
                .await?;
            for entry in page.entries {
                if let Some(id) = Id::parse(&String::from_utf8_lossy(&entry.name))
                    && let Some(item) = load(id.clone()).await?
                {
                    if found.len() == wanted as usize {
                        return Ok((found, next));
                    }
                    found.push(item);
                    next = format!("after:{}", id.as_str());
                }
                after = Some(entry.name);
            }
            if !page.more {
                return Ok((found, String::new()));
            }
        }
    }
}
