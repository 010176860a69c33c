//! Decides for whom a gateway or a client machine may act.

use quarry_common::ids::{Gid, Uid};
use quarry_common::wire::meta::Caller;
use quarry_common::wire::meta::account::Accounts;
use quarry_common::wire::meta::machines::Squashed;
use std::collections::BTreeSet;

/// The ids that no gateway may use. All others are allowed, because a gateway also serves users that only its own
/// directory service knows.
#[derive(Debug)]
pub struct Protected {
    /// Root and the admins.
    admin_uids: BTreeSet<Uid>,
    /// Root's group, and the groups whose members are all admins.
    admin_gids: BTreeSet<Gid>,
    removed_uids: BTreeSet<Uid>,
    /// The ids that a machine may use only as `nobody`.
    pub squashed: Squashed,
}

impl Protected {
    pub fn of(accounts: &Accounts) -> Protected {
        let users = |admin| {
            accounts
                .users
                .iter()
                .filter(move |user| user.admin == admin)
        };
        let gids = |admin| users(admin).flat_map(|user| user.gids.iter().copied());
        let shared: BTreeSet<Gid> = gids(false).collect();
        let admin_gids = gids(true).filter(|gid| !shared.contains(gid));
        Protected {
            admin_uids: users(true).map(|user| user.uid).chain([Uid(0)]).collect(),
            admin_gids: admin_gids.chain([Gid(0)]).collect(),
            removed_uids: accounts.removed_users.iter().map(|user| user.uid).collect(),
            squashed: Squashed::of(accounts),
        }
    }

    /// Describes why `caller` is protected, as a phrase that follows "may not act as".
    pub fn objection(&self, caller: &Caller) -> Option<String> {
        let uid = caller.uid;
        if caller.superuser {
            return Some("a superuser".to_owned());
        }
        if self.admin_uids.contains(&uid) {
            return Some(format!("uid {uid}, which is root or an admin"));
        }
        if self.removed_uids.contains(&uid) {
            return Some(format!("uid {uid}, whose user was removed"));
        }
        let mut gids = caller.gids.iter();
        let gid = gids.find(|gid| self.admin_gids.contains(gid))?;
        Some(format!(
            "a member of group {gid}, to which only root or admins belong"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::user as caller;
    use quarry_common::time::Nanos;
    use quarry_common::wire::meta::User;
    use quarry_common::wire::meta::account::RemovedUser;

    #[test]
    fn a_gateway_acts_for_ordinary_users_only() {
        let user = |uid, gids: &[u32], admin| User {
            name: format!("u{uid}"),
            uid: Uid(uid),
            gids: gids.iter().copied().map(Gid).collect(),
            admin,
        };
        let protected = Protected::of(&Accounts {
            users: vec![
                user(1000, &[1000, 27, 50], true),
                user(1001, &[1001, 50, 0], false),
            ],
            removed_users: vec![RemovedUser {
                name: "gone".into(),
                uid: Uid(1002),
                at: Nanos(1),
            }],
            ..Accounts::default()
        });
        for allowed in [caller(1001, &[1001, 50]), caller(7000, &[7000, 50])] {
            assert_eq!(protected.objection(&allowed), None);
        }
        let superuser = Caller {
            superuser: true,
            ..caller(1001, &[1001])
        };
        let by_uid = [0, 1000, 1002].map(|uid| caller(uid, &[50]));
        let by_gid = [0, 1000, 27].map(|gid| caller(1001, &[1001, gid]));
        for refused in by_uid.iter().chain(&by_gid).chain([&superuser]) {
            assert!(protected.objection(refused).is_some(), "{refused:?}");
        }
    }
}
