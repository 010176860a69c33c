//! Reads all accounts, roles and keys of a cluster, in a form that can be compared with another cluster's.

use super::grants::{Grant, Right};
use anyhow::{Context, Result};
use quarry_client::Client;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::account::{Keyring, LimitsByKey};
use quarry_common::wire::meta::mirror::Mirror;
use quarry_common::wire::meta::roles::Registry;
use quarry_common::wire::meta::{Read, ReadReply, User, View};
use std::collections::{BTreeSet, HashMap};

pub fn grant(user: &User, right: Right) -> Grant {
    (user.name.clone(), user.uid, right)
}

/// A directory that has a superuser.
pub struct Subtree {
    pub right: Right,
    /// The directory's path in the other cluster.
    pub peer_path: Vec<u8>,
}

/// The accounts, roles and keys of a cluster.
pub struct Site {
    pub registry: Registry,
    pub keyring: Keyring,
    pub limits: LimitsByKey,
    pub subtrees: HashMap<InodeId, Subtree>,
}

async fn path_of(client: &Client, dir: InodeId) -> Result<Option<Vec<u8>>> {
    let read = Read::Paths {
        view: View::Live,
        base: InodeId::ROOT,
        inodes: vec![dir],
    };
    Ok(match client.read(read).await? {
        // A directory that was removed has no path.
        ReadReply::Paths(paths) => paths.into_iter().flatten().next(),
        _ => None,
    })
}

fn names(path: &[u8]) -> Vec<&[u8]> {
    path.split(|byte| *byte == b'/')
        .filter(|name| !name.is_empty())
        .collect()
}

impl Site {
    /// `mirrors` are those between the two clusters.
    pub async fn read(client: &Client, mirrors: &[Mirror]) -> Result<Site> {
        let keys = client.limited_keyring(None).await?.changed;
        let (keyring, limits) = keys.context("the cluster sent no keys")?;
        let registry = client.registry().await?;
        let mut subtrees = HashMap::new();
        let dirs: BTreeSet<InodeId> = registry
            .roles
            .superusers
            .values()
            .flatten()
            .copied()
            .collect();
        for dir in dirs {
            let Some(path) = path_of(client, dir).await? else {
                continue;
            };
            let translate = |mirror: &Mirror| {
                let (here, peer) = if mirror.here.cluster == client.file().cluster {
                    (&mirror.here, &mirror.peer)
                } else {
                    (&mirror.peer, &mirror.here)
                };
                let rest = names(&path).strip_prefix(&names(&here.path)[..])?.to_vec();
                Some([names(&peer.path), rest].concat().join(&b'/'))
            };
            let other = mirrors
                .iter()
                .find_map(translate)
                .unwrap_or_else(|| path.clone());
            let peer_path = [b"/", &other[..]].concat();
            subtrees.insert(
                dir,
                Subtree {
                    right: Right::Superuser(path.min(other)),
                    peer_path,
                },
            );
        }
        Ok(Site {
            registry,
            keyring,
            limits,
            subtrees,
        })
    }

    pub fn grants(&self) -> BTreeSet<Grant> {
        let Registry {
            accounts, roles, ..
        } = &self.registry;
        let mut keys: HashMap<&str, Vec<Right>> = HashMap::new();
        for (key, _) in &self.keyring.keys {
            keys.entry(&key.user)
                .or_default()
                .push(Right::Key(key.id.clone()));
        }
        let mut all = BTreeSet::new();
        for user in &accounts.users {
            let mut rights = keys.remove(&*user.name).unwrap_or_default();
            rights.push(Right::Account);
            rights.extend(user.gids.iter().copied().map(Right::Group));
            rights.extend(user.admin.then_some(Right::Admin));
            rights.extend(accounts.is_gateway(&user.name).then_some(Right::Gateway));
            let dirs = roles.subtrees(user.uid).iter();
            rights.extend(dirs.filter_map(|dir| Some(self.subtrees.get(dir)?.right.clone())));
            if let Some(rule) = roles.proxies.get(&user.uid) {
                rights.extend(rule.everyone.then_some(Right::ProxyForEveryone));
                rights.extend(rule.users.iter().copied().map(Right::ProxyForUser));
                rights.extend(rule.groups.iter().copied().map(Right::ProxyForGroup));
                rights.push(Right::ProxyFrom(rule.networks.clone()));
            }
            all.extend(rights.into_iter().map(|right| grant(user, right)));
        }
        all
    }
}
