//! Compares this cluster's users and access keys with those of another one.
//!
//! The other cluster gets a note of each grant that both have. A later import in the opposite direction, as in a failback,
//! uses them to tell the changes of the one from those of the other.

use super::grants::{Comparison, Grant, Right};
use super::nss::Found;
use super::plan::Plan;
use super::site::{Site, grant};
use super::withdrawals::Withdrawal;
use crate::context::connect;
use anyhow::{Result, ensure};
use quarry_client::mirror::{self, Notes};
use quarry_client::{Client, ClientFile, Options};
use quarry_common::Code;
use quarry_common::identity::Role;
use quarry_common::ids::Gid;
use quarry_common::wire::meta::User;
use quarry_common::wire::meta::account::{AccountChange, Accounts};
use quarry_common::wire::meta::mirror::Mirror;
use std::collections::{HashMap, HashSet};
use std::path::Path;

/// Another cluster, compared with this one.
pub struct Origin {
    pub client: Client,
    pub ours: Site,
    pub theirs: Site,
    pub grants: Comparison,
    mirrors: Vec<Mirror>,
    our_notes: Notes<Grant, ()>,
    their_notes: Notes<Grant, ()>,
}

/// The changes that only an import from a cluster has.
#[derive(Default)]
pub struct AccessChanges {
    pub withdrawals: Vec<Withdrawal>,
    pub new_keys: Vec<AccountChange>,
    pub old_keys: Vec<AccountChange>,
}

impl Origin {
    pub async fn read(file: &Path, own: &Client) -> Result<Origin> {
        let found = ClientFile::find(Some(file))?;
        let here = own.file().cluster;
        let there = found.1.cluster;
        ensure!(
            here != there,
            "--from names this cluster: give the other cluster's client file"
        );
        let client = connect(found, Options::default()).await?;
        let mut mirrors = Vec::new();
        for end in [own, &client] {
            match mirror::list(end).await {
                Err(error) if error.code == Code::NotSupported => {}
                listed => mirrors.extend(listed?.all),
            }
        }
        mirrors.retain(|mirror| [here, there].contains(&mirror.peer.cluster));
        let our_notes = Notes::read(own, &format!("accounts/{there}")).await?;
        let their_notes = Notes::read(&client, &format!("accounts/{here}")).await?;
        let ours = Site::read(own, &mirrors).await?;
        let theirs = Site::read(&client, &mirrors).await?;
        let is_merge = !our_notes.entries.is_empty();
        let shared = if is_merge { &our_notes } else { &their_notes };
        let grants = Comparison {
            ours: ours.grants(),
            theirs: theirs.grants(),
            shared: shared.entries.keys().cloned().collect(),
            is_merge,
        };
        Ok(Origin {
            client,
            ours,
            theirs,
            grants,
            mirrors,
            our_notes,
            their_notes,
        })
    }

    /// Notes the grants that both clusters have after the import.
    pub async fn record(self, own: &Client) -> Result<()> {
        let shared = self
            .grants
            .shared_after(&Site::read(own, &self.mirrors).await?.grants());
        let shared = shared.into_iter().map(|grant| (grant, ())).collect();
        if self.grants.is_merge {
            self.our_notes.replace(&shared).await?;
        }
        Ok(self.their_notes.replace(&shared).await?)
    }

    /// The ordinary users, with the groups that they should have here.
    pub fn found(&self) -> Found {
        let accounts = &self.theirs.registry.accounts;
        let Accounts { users, groups, .. } = accounts;
        let present = self.ours.registry.accounts.users.iter();
        let present: HashMap<_, _> = present
            .map(|user| ((&user.name, user.uid), &user.gids))
            .collect();
        let is_wanted = |user: &&User| {
            !user.admin
                && !accounts.is_gateway(&user.name)
                && !self.grants.is_outdated(&grant(user, Right::Account))
        };
        let merged =
            |user: &User| {
                let member = |gid: &Gid| grant(user, Right::Group(*gid));
                let mut gids = user.gids.clone();
                gids.retain(|gid| !self.grants.is_outdated(&member(gid)));
                let held = present
                    .get(&(&user.name, user.uid))
                    .copied()
                    .into_iter()
                    .flatten();
                gids.extend(held.filter(|gid| {
                    !user.gids.contains(gid) && !self.grants.is_withdrawn(&member(gid))
                }));
                User {
                    gids,
                    ..user.clone()
                }
            };
        let private = users
            .iter()
            .map(|user| (Gid(user.uid.0), user.name.clone()));
        Found {
            users: users.iter().filter(is_wanted).map(merged).collect(),
            groups: private
                .chain(groups.iter().map(|group| (group.gid, group.name.clone())))
                .collect(),
            ..Found::default()
        }
    }

    /// Completes the plan of an import that the user `me` runs.
    pub async fn complete(&self, plan: &mut Plan, me: &str, remove: bool) -> Result<AccessChanges> {
        self.find_absent(plan, me);
        let users = [&self.ours.registry.accounts.users[..], &plan.added].concat();
        let mut withdrawals = Vec::new();
        for one in self.withdrawals(&users).await? {
            match self.obstacle(&one, me) {
                Some(cause) => drop(plan.skipped.insert(format!("withdrawing {one}: {cause}"))),
                None => withdrawals.push(one),
            }
        }
        let [new_keys, old_keys] = self.key_changes(&users, remove);
        Ok(AccessChanges {
            withdrawals,
            new_keys,
            old_keys,
        })
    }

    /// Makes those users absent whom the other cluster has lost, however they were added here.
    fn find_absent(&self, plan: &mut Plan, me: &str) {
        let removed = self.theirs.registry.accounts.removed_users.iter();
        let removed: HashSet<_> = removed.map(|user| (&user.name, user.uid)).collect();
        let imported: HashSet<String> = plan.absent.drain(..).collect();
        for user in &self.ours.registry.accounts.users {
            let name = &user.name;
            let account = grant(user, Right::Account);
            let was_theirs = imported.contains(name)
                || removed.contains(&(name, user.uid))
                || self.grants.shared.contains(&account);
            match (was_theirs && self.grants.is_withdrawn(&account), name == me) {
                (true, true) => drop(
                    plan.skipped
                        .insert(format!("removing user {name:?}: it is your own user")),
                ),
                (true, false) => plan.absent.push(name.clone()),
                (false, _) => {}
            }
        }
    }

    /// Why an admin has to make a withdrawal by hand.
    fn obstacle(&self, withdrawal: &Withdrawal, me: &str) -> Option<&'static str> {
        // Without notes, this may be a failback from a standby that never had the role.
        let is_role = !matches!(withdrawal.change, AccountChange::ImportRevocation { .. });
        let knows_direction = is_role && !self.grants.shared.is_empty();
        if withdrawal.user == me {
            Some("it is your own user")
        } else if !self.our_notes.is_supported && !knows_direction {
            Some("that needs feature level 4, so do it by hand")
        } else {
            None
        }
    }

    /// The keys to add and to remove, for those of `users` whom both clusters have. Without `remove`, only revoked users
    /// lose keys.
    fn key_changes(&self, users: &[User], remove: bool) -> [Vec<AccountChange>; 2] {
        let Comparison { ours, theirs, .. } = &self.grants;
        let same = users
            .iter()
            .filter(|user| theirs.contains(&grant(user, Right::Account)));
        let same: HashMap<&String, &User> = same.map(|user| (&user.name, user)).collect();
        let added = self.theirs.keyring.keys.iter().filter_map(|(key, secret)| {
            let user = same.get(&key.user)?;
            let held = grant(user, Right::Key(key.id.clone()));
            let is_new = !ours.contains(&held) && !self.grants.is_outdated(&held);
            let has_same_rights = user.admin == theirs.contains(&grant(user, Right::Admin));
            Some(AccountChange::ImportKey {
                secret: secret.clone().filter(|_| is_new && has_same_rights)?,
                user: key.user.clone(),
                id: key.id.clone(),
                limits: self.theirs.limits.get(&key.id).cloned().unwrap_or_default(),
            })
        });
        let removed = self.ours.keyring.keys.iter().filter_map(|(key, _)| {
            let held = grant(same.get(&key.user)?, Right::Key(key.id.clone()));
            let revoked_until = self
                .theirs
                .registry
                .accounts
                .revocations
                .get(Role::User, &key.user);
            let is_revoked = Some(key.created) <= revoked_until && !theirs.contains(&held);
            (is_revoked || remove && self.grants.is_withdrawn(&held)).then(|| {
                AccountChange::RemoveAccessKey {
                    user: key.user.clone(),
                    id: key.id.clone(),
                }
            })
        });
        [added.collect(), removed.collect()]
    }
}
