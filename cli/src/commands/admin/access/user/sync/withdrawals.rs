//! Plans the revocations and the losses of roles that this cluster takes over from another one.

use super::cluster::Origin;
use super::grants::Right;
use super::site::grant;
use anyhow::Result;
use quarry_common::Code;
use quarry_common::identity::Role;
use quarry_common::wire::meta::User;
use quarry_common::wire::meta::account::{ADMIN_GROUP, AccountChange, GATEWAY_GROUP};
use std::fmt;

/// An access that a user has lost in the other cluster.
pub struct Withdrawal {
    pub user: String,
    /// A description of the lost access, such as "the client files".
    pub object: String,
    pub change: AccountChange,
}

impl fmt::Display for Withdrawal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} from user {:?}", self.object, self.user)
    }
}

impl Origin {
    /// The withdrawals from those of `users` whom both clusters have.
    pub async fn withdrawals(&self, users: &[User]) -> Result<Vec<Withdrawal>> {
        let mut all = Vec::new();
        for user in users {
            if !self.grants.theirs.contains(&grant(user, Right::Account)) {
                continue;
            }
            let mut add = |object: &str, change: Option<AccountChange>| {
                all.extend(change.map(|change| Withdrawal {
                    user: user.name.clone(),
                    object: object.to_owned(),
                    change,
                }));
            };
            add("the client files", self.revocation(&user.name));
            add("superuser rights", self.narrower_subtrees(user).await?);
            add("proxy rights", self.narrower_proxy(user));
            for group in self.lost_groups(user) {
                let object = format!("the group {group}");
                let users = vec![user.name.clone()];
                add(&object, Some(AccountChange::RemoveMembers { group, users }));
            }
        }
        Ok(all)
    }

    fn has_lost(&self, user: &User, right: Right) -> bool {
        self.grants.is_withdrawn(&grant(user, right))
    }

    fn revocation(&self, name: &str) -> Option<AccountChange> {
        let [ours, theirs] = [&self.ours, &self.theirs]
            .map(|site| site.registry.accounts.revocations.get(Role::User, name));
        let until = theirs.filter(|_| ours < theirs)?;
        Some(AccountChange::ImportRevocation {
            name: name.to_owned(),
            until,
        })
    }

    /// An import changes neither admins and gateways, nor the members of a group that the other cluster has removed.
    fn lost_groups(&self, user: &User) -> Vec<String> {
        let mut groups = vec![(Right::Admin, ADMIN_GROUP), (Right::Gateway, GATEWAY_GROUP)];
        for gid in &user.gids {
            let right = Right::Group(*gid);
            if self.has_lost(user, right.clone())
                && self.grants.shared.contains(&grant(user, right.clone()))
            {
                let named = self.ours.registry.accounts.group_of(*gid);
                groups.extend(named.map(|group| (right, &*group.name)));
            }
        }
        groups.retain(|(right, _)| self.has_lost(user, right.clone()));
        groups
            .into_iter()
            .map(|(_, name)| name.to_owned())
            .collect()
    }

    async fn narrower_subtrees(&self, user: &User) -> Result<Option<AccountChange>> {
        let [ours, theirs] =
            [&self.ours, &self.theirs].map(|site| site.registry.roles.subtrees(user.uid));
        let has_others = theirs
            .iter()
            .filter_map(|dir| self.theirs.subtrees.get(dir))
            .any(|dir| !self.grants.ours.contains(&grant(user, dir.right.clone())));
        let mut dirs = Vec::new();
        for dir in ours {
            let stays = match self.ours.subtrees.get(dir) {
                Some(one) if self.has_lost(user, one.right.clone()) => {
                    match self.client.stat(&one.peer_path).await {
                        // It may have a new name that the mirror has not copied yet.
                        Err(error) if matches!(error.code, Code::NotFound | Code::NotDirectory) => {
                            has_others
                        }
                        found => found.map(|_| false)?,
                    }
                }
                _ => true,
            };
            dirs.extend(stays.then_some(*dir));
        }
        Ok((dirs != ours).then(|| AccountChange::SetSuperuser {
            user: user.name.clone(),
            dirs,
        }))
    }

    fn narrower_proxy(&self, user: &User) -> Option<AccountChange> {
        let [ours, theirs] =
            [&self.ours, &self.theirs].map(|site| site.registry.roles.proxies.get(&user.uid));
        let ours = ours?;
        let theirs = theirs.cloned().unwrap_or_default();
        let mut rule = ours.clone();
        if ours.everyone || !theirs.everyone {
            rule.users
                .retain(|uid| !self.has_lost(user, Right::ProxyForUser(*uid)));
            rule.groups
                .retain(|gid| !self.has_lost(user, Right::ProxyForGroup(*gid)));
        }
        if self.has_lost(user, Right::ProxyForEveryone) {
            (rule.everyone, rule.users, rule.groups) = (false, theirs.users, theirs.groups);
        }
        // Two sites may have different networks, so only a list that was the same follows.
        let from = grant(user, Right::ProxyFrom(ours.networks.clone()));
        if self.grants.shared.contains(&from) && !theirs.networks.is_empty() {
            rule.networks = theirs.networks;
        }
        let allows_any = rule.everyone || !rule.users.is_empty() || !rule.groups.is_empty();
        (rule != *ours).then(|| AccountChange::SetProxy {
            user: user.name.clone(),
            rule: allows_any.then_some(rule),
        })
    }
}
