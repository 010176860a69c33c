//! Decides as which Quarry user a client acts.

use crate::auth::Network;
use crate::config::{Config, Simple};
use crate::error::{Class, Result};
use crate::users::Directory;
use quarry_common::ids::{Gid, Uid};
use quarry_common::wire::meta::roles::Claim;
use quarry_common::wire::meta::{Caller, User};
use std::net::IpAddr;

const TOKEN_REMEDY: &str =
    "set HADOOP_TOKEN_FILE_LOCATION to a file from 'quarry gateway hdfs token'";

const USER_NAME_LEN_MAX: usize = 256;

/// Checks the form of a name that a client has sent.
pub(crate) fn check_name(name: &str) -> Result<&str> {
    if name.len() > USER_NAME_LEN_MAX || name.contains(char::is_control) {
        return Err(Class::AccessControl.error(format!(
            "a user name is limited to {USER_NAME_LEN_MAX} bytes of printable text"
        )));
    }
    Ok(name)
}

fn is_privileged(user: &User) -> bool {
    user.admin || user.uid == Uid(0) || user.gids.contains(&Gid(0))
}

fn is_superuser(directory: &Directory, user: &User) -> bool {
    !directory.roles().subtrees(user.uid).is_empty()
}

fn caller(directory: &Directory, user: &User) -> Caller {
    let mut caller = Caller {
        uid: user.uid,
        gids: user.gids.clone(),
        superuser: user.admin,
        opened: Vec::new(),
    };
    caller.add_claim(Claim::HdfsRules);
    for dir in directory.roles().subtrees(user.uid) {
        caller.add_claim(Claim::SuperuserOf(*dir));
    }
    caller
}

/// Returns the settings of SIMPLE authentication if `peer` may use it.
pub(crate) fn simple_for(config: &Config, peer: IpAddr) -> Result<&Simple> {
    let reason = match &config.simple {
        Some(simple) if simple.networks.iter().any(|net| net.contains(peer)) => return Ok(simple),
        Some(_) => format!("SIMPLE authentication is not allowed from {peer}"),
        None => "SIMPLE authentication is not enabled".to_owned(),
    };
    let remedy = match config.kerberos {
        Some(_) => "set hadoop.security.authentication=kerberos, and run kinit",
        None => TOKEN_REMEDY,
    };
    Err(Class::AccessControl.error(format!("{reason}: {remedy}")))
}

/// Returns the rights of a client that only claims a name.
pub(crate) fn simple_caller(directory: &Directory, simple: &Simple, name: &str) -> Result<Caller> {
    let text = match (directory.user(name), &simple.fallback_user) {
        (Some(user), _) if !is_privileged(user) => return Ok(caller(directory, user)),
        (None, _) if directory.was_removed(name) => {
            format!("user '{name}' was removed from this cluster")
        }
        (_, Some(fallback)) => return fallback_caller(directory, fallback),
        (Some(_), None) => format!(
            "SIMPLE authentication does not admit '{name}', who is root or an admin: set HADOOP_USER_NAME to an \
             ordinary Quarry user"
        ),
        (None, None) => format!(
            "user '{name}' does not exist in this cluster: set HADOOP_USER_NAME to a Quarry user, or have an admin \
             run 'quarry user add {name}'"
        ),
    };
    Err(Class::AccessControl.error(text))
}

pub(crate) fn fallback_caller(directory: &Directory, name: &str) -> Result<Caller> {
    let text = match directory.user(name) {
        Some(user) if !is_privileged(user) => return Ok(caller(directory, user)),
        Some(_) => format!(
            "the fallback user '{name}' is an admin or has uid or gid 0: choose an ordinary user"
        ),
        None => format!(
            "the fallback user '{name}' does not exist: add it with 'quarry user add {name}'"
        ),
    };
    Err(Class::AccessControl.error(text))
}

/// Returns the rights of a client with a Kerberos ticket. The KDC's admins must not become the cluster's.
pub(crate) fn ticket_caller(directory: &Directory, name: &str) -> Result<Caller> {
    let text = match directory.user(name) {
        Some(user) if !is_privileged(user) => return Ok(caller(directory, user)),
        Some(_) => format!("Kerberos does not admit '{name}', who is root or an admin"),
        None => format!(
            "user '{name}' does not exist in this cluster: an admin can run 'quarry user sync' or 'quarry user add'"
        ),
    };
    Err(Class::AccessControl.error(text))
}

/// Returns the rights of the user `name`, if a rule lets `service` impersonate that user, and from `peer` if it is given.
pub(crate) fn proxied_caller(
    directory: &Directory,
    service: &str,
    name: &str,
    peer: Option<IpAddr>,
) -> Result<Caller> {
    let check = || {
        let real = directory
            .user(service)
            .filter(|user| !is_privileged(user))
            .ok_or("it is not an ordinary user of this cluster")?;
        let rule = directory
            .roles()
            .proxies
            .get(&real.uid)
            .ok_or("an admin can add a rule with 'quarry user proxy'")?;
        let is_from = |network: &String| {
            network
                .parse::<Network>()
                .is_ok_and(|network| peer.is_none_or(|peer| network.contains(peer)))
        };
        if !rule.networks.is_empty() && !rule.networks.iter().any(is_from) {
            return Err("its rule does not allow this address");
        }
        let user = directory.user(name).ok_or("there is no such user")?;
        let is_covered = rule.everyone || user.gids.iter().any(|gid| rule.groups.contains(gid));
        let is_allowed =
            rule.users.contains(&user.uid) || is_covered && !is_superuser(directory, user);
        if !is_allowed || is_privileged(user) {
            return Err("its rule does not allow this user");
        }
        let mut caller = caller(directory, user);
        caller.add_claim(Claim::RealUser(real.uid));
        Ok(caller)
    };
    check().map_err(|why| {
        Class::Authorization.error(format!(
            "User: {service} is not allowed to impersonate {name}: {why}"
        ))
    })
}

/// Returns the rights of a client that has proved to be `user`, at a gateway that runs as `own_user`.
pub(crate) fn token_caller(directory: &Directory, own_user: &str, user: &User) -> Result<Caller> {
    if is_privileged(user) && !directory.user(own_user).is_some_and(|own| own.admin) {
        return Err(Class::AccessControl.error(format!(
            "this gateway may not act as '{}', who is root or an admin: use the token of an ordinary user",
            user.name
        )));
    }
    Ok(caller(directory, user))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::users::tests::user;
    use quarry_common::ids::InodeId;
    use quarry_common::time::Nanos;
    use quarry_common::wire::meta::account::{Accounts, RemovedUser};
    use quarry_common::wire::meta::roles::{ProxyRule, Registry};

    fn directory() -> Directory {
        Directory::new(registry())
    }

    fn registry() -> Registry {
        Registry {
            accounts: Accounts {
                users: vec![
                    user("anna", 1000, 1000, false),
                    user("boss", 1001, 1001, true),
                    user("guest", 1002, 1002, false),
                    user("root", 0, 0, false),
                    user("wheel", 1003, 0, false),
                ],
                removed_users: vec![RemovedUser {
                    name: "gone".to_owned(),
                    uid: Uid(1004),
                    at: Nanos(0),
                }],
                ..Accounts::default()
            },
            ..Registry::default()
        }
    }

    fn simple(fallback: Option<&str>) -> Simple {
        Simple {
            networks: Network::loopback(),
            fallback_user: fallback.map(str::to_owned),
        }
    }

    #[test]
    fn a_claimed_name_never_yields_a_privileged_user() {
        let uid = |fallback, name| {
            let caller = simple_caller(&directory(), &simple(fallback), name).ok()?;
            assert!(!caller.superuser);
            Some(caller.uid.0)
        };
        for name in ["boss", "root", "wheel", "stranger", "0"] {
            assert_eq!(uid(Some("guest"), name), Some(1002), "{name}");
            for fallback in [None, Some("boss"), Some("root"), Some("gone")] {
                assert_eq!(uid(fallback, name), None, "{name}");
            }
        }
        assert_eq!(uid(Some("guest"), "anna"), Some(1000));
        assert_eq!(uid(None, "anna"), Some(1000));
        assert_eq!(uid(Some("guest"), "gone"), None);
    }

    #[test]
    fn a_proxy_rule_covers_only_what_it_names_and_never_an_admin() {
        let allowed = |rule: ProxyRule| {
            let mut registry = registry();
            registry
                .accounts
                .users
                .push(user("hdfs", 1005, 1000, false));
            registry
                .roles
                .superusers
                .insert(Uid(1005), vec![InodeId::ROOT]);
            registry.roles.proxies.insert(Uid(1002), rule);
            let (directory, peer) = (Directory::new(registry), Some([10, 0, 0, 1].into()));
            assert!(proxied_caller(&directory, "anna", "guest", peer).is_err());
            let mut names = vec!["anna", "boss", "root", "wheel", "hdfs", "gone"];
            names.retain(|name| proxied_caller(&directory, "guest", name, peer).is_ok());
            names.join(" ")
        };
        let none = ProxyRule::default;
        let from = |network: &str| ProxyRule {
            everyone: true,
            networks: vec![network.to_owned()],
            ..none()
        };
        assert_eq!(allowed(none()), "");
        assert_eq!(allowed(from("10.0.0.0/8")), "anna");
        assert_eq!(allowed(from("11.0.0.0/8")), "");
        assert_eq!(
            allowed(ProxyRule {
                groups: vec![Gid(0), Gid(1000)],
                ..none()
            }),
            "anna"
        );
        assert_eq!(
            allowed(ProxyRule {
                users: vec![Uid(1001), Uid(1005)],
                ..none()
            }),
            "hdfs"
        );
    }

    #[test]
    fn simple_is_off_by_default_and_limited_to_its_networks() {
        let mut config = Config::default();
        assert!(config.listen.ip().is_loopback());
        assert!(simple_for(&config, [127, 0, 0, 1].into()).is_err());
        config.simple = Some(simple(None));
        assert!(simple_for(&config, [127, 0, 0, 1].into()).is_ok());
        assert!(simple_for(&config, [10, 0, 0, 1].into()).is_err());
    }

    #[test]
    fn an_admins_token_works_only_at_a_gateway_that_runs_as_an_admin() {
        let directory = directory();
        let as_user = |own, name| token_caller(&directory, own, directory.user(name).unwrap());
        assert!(as_user("boss", "boss").unwrap().superuser);
        assert!(!as_user("boss", "anna").unwrap().superuser);
        assert!(as_user("guest", "boss").is_err());
    }
}
