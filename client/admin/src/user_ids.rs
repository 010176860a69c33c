//! Chooses the uid and the primary group of a new user.

use anyhow::{Result, bail};
use quarry_common::ids::{Gid, Uid};
use quarry_common::wire::meta::account::Accounts;

/// The first uid of regular users, as on Debian.
const FIRST_UID: u32 = 1000;

/// The default uid for `name`: the one it had before it was removed, else `local` if that is free, else the first free
/// one. A uid is not free if a removed user had it, or if its number is that of a named group.
pub fn default_uid(accounts: &Accounts, name: &str, local: Option<Uid>) -> Uid {
    let removed = &accounts.removed_users;
    let former = removed.iter().filter(|user| user.name == name);
    if let Some(former) = former.max_by_key(|user| user.at) {
        return former.uid;
    }
    let taken = |uid: Uid| {
        accounts.users.iter().any(|user| user.uid == uid)
            || removed.iter().any(|user| user.uid == uid)
            || accounts.was_named(Gid(uid.0))
    };
    if let Some(uid) = local.filter(|uid| !taken(*uid)) {
        return uid;
    }
    let mut uid = Uid(FIRST_UID);
    while taken(uid) {
        uid.0 += 1;
    }
    uid
}

/// The default primary group, which has the number of the uid.
///
/// # Errors
/// That number is the gid of a group with another name, which the user would join unnoticed.
pub fn default_gid(accounts: &Accounts, name: &str, uid: Uid) -> Result<Gid> {
    let gid = Gid(uid.0);
    if let Some(group) = accounts.group_of(gid).filter(|group| group.name != name) {
        bail!(
            "the default primary group for uid {uid} would be '{}' (gid {gid}): choose one with --gid",
            group.name
        );
    }
    Ok(gid)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::time::Nanos;
    use quarry_common::wire::meta::User;
    use quarry_common::wire::meta::account::{Group, RemovedUser};

    fn accounts() -> Accounts {
        let user = |uid| User {
            name: format!("u{uid}"),
            uid: Uid(uid),
            gids: vec![Gid(uid)],
            admin: false,
        };
        let bob = |uid, at| RemovedUser {
            name: "bob".into(),
            uid: Uid(uid),
            at: Nanos(at),
        };
        Accounts {
            users: vec![user(1000), user(1006)],
            removed_users: vec![bob(1001, 9), bob(1002, 5)],
            groups: vec![Group {
                name: "staff".into(),
                gid: Gid(1003),
            }],
            removed_gids: vec![Gid(1004)],
            ..Accounts::default()
        }
    }

    #[test]
    fn a_new_user_gets_a_uid_that_owns_nothing() {
        assert_eq!(default_uid(&Accounts::default(), "eve", None), Uid(1000));
        let uid = |local: Option<u32>| default_uid(&accounts(), "eve", local.map(Uid)).0;
        assert_eq!(uid(Some(0)), 0);
        for local in [None, Some(1000), Some(1001), Some(1003)] {
            assert_eq!(uid(local), 1005, "{local:?}");
        }
    }

    #[test]
    fn a_removed_name_gets_its_latest_uid_back() {
        assert_eq!(default_uid(&accounts(), "bob", Some(Uid(7))), Uid(1001));
    }

    #[test]
    fn no_user_joins_a_group_through_the_number_of_a_uid() {
        assert!(default_gid(&accounts(), "eve", Uid(1003)).is_err());
        let own = default_gid(&accounts(), "staff", Uid(1003));
        assert_eq!(own.unwrap(), Gid(1003));
    }
}
