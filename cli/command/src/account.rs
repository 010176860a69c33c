//! Looks up local users and groups through the Name Service Switch (NSS), so that LDAP and SSSD accounts are found too.
//!
//! A lookup that fails counts as no account.

use nix::unistd;
use quarry_common::ids::{Gid, Uid};
use quarry_common::wire::meta::User;

/// Returns the uid of the local account `name`.
pub fn uid_of(name: &str) -> Option<Uid> {
    ids_of(name).map(|(uid, _)| uid)
}

/// Returns the uid and the primary group of the local account `name`.
pub fn ids_of(name: &str) -> Option<(Uid, Gid)> {
    let user = unistd::User::from_name(name).ok()??;
    Some((Uid(user.uid.as_raw()), Gid(user.gid.as_raw())))
}

/// Returns the gid of the local group `name`.
pub fn gid_of(name: &str) -> Option<Gid> {
    Some(Gid(unistd::Group::from_name(name).ok()??.gid.as_raw()))
}

/// Returns the name of the local account with this uid.
pub fn user_name(uid: Uid) -> Option<String> {
    Some(unistd::User::from_uid(uid.0.into()).ok()??.name)
}

/// Returns the name of the local group with this gid.
pub fn group_name(gid: Gid) -> Option<String> {
    Some(unistd::Group::from_gid(gid.0.into()).ok()??.name)
}

/// Whether a cluster accepts this name for a user or a group.
pub fn is_valid_name(name: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=64).contains(&name.len()) && name.bytes().all(allowed) && !name.starts_with(['.', '-'])
}

/// Returns the current user as a cluster user with the same name, uid and groups. An account with
/// no name, or one that is invalid in a cluster, is named after its uid.
pub fn caller(admin: bool) -> User {
    let uid = Uid(rustix::process::getuid().as_raw());
    let name = user_name(uid);
    let first = Gid(rustix::process::getgid().as_raw());
    let others = rustix::process::getgroups().unwrap_or_default();
    let others = others.into_iter().map(|gid| Gid(gid.as_raw()));
    let mut gids = vec![first];
    gids.extend(others.filter(|gid| *gid != first));
    User {
        name: name
            .filter(|name| is_valid_name(name))
            .unwrap_or_else(|| format!("uid-{uid}")),
        uid,
        gids,
        admin,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_existing_accounts_are_found() {
        assert_eq!(uid_of("root"), Some(Uid(0)));
        assert_eq!(uid_of("no-such-account"), None);
        assert!(!caller(true).name.is_empty());
    }
}
