//! Grants and withdraws the roles of subtree superuser and proxy user. They are one record, `accounts/roles`.

use super::networks;
use super::users::find;
use crate::engine::level;
use crate::engine::txn::{Txn, load};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::Record;
use quarry_common::identity::Role;
use quarry_common::ids::{InodeId, Uid};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::roles::{ProxyRule, Roles, SUBTREES_MAX, proxy_revocation_id};
use quarry_common::{Code, Result, codec};
use quarry_metaserver_store::{Family, KvRead};

const KEY: &[u8] = b"accounts/roles";

/// The record must fit into the first page of the accounts.
const LEN_MAX: usize = 256 << 10;

impl Record for Roles {
    const WHAT: &'static str = "the roles of users";
}

/// All roles.
#[doc(hidden)]
pub fn roles(state: &dyn KvRead) -> Result<Roles> {
    Ok(load(state, Family::System, KEY)?.unwrap_or_default())
}

/// Writes nothing unless the roles change, so the state of earlier feature levels stays as it is.
fn update(txn: &mut Txn<'_>, change: impl FnOnce(&mut Roles)) -> OpResult<()> {
    let old = roles(txn.state()).map_err(OpError::Broken)?;
    let mut new = old.clone();
    change(&mut new);
    if codec::encode(&new).len() > LEN_MAX {
        let text = format!(
            "all roles together are limited to {LEN_MAX} bytes: name groups instead of users"
        );
        return Err(OpError::refused(Code::TooBig, text));
    }
    if new != old {
        txn.put(Family::System, KEY.to_vec(), &new);
    }
    Ok(())
}

pub(super) fn set_superuser(txn: &mut Txn<'_>, name: &str, dirs: Vec<InodeId>) -> OpResult<()> {
    if dirs.len() > SUBTREES_MAX {
        let text = format!("a user can be the superuser of at most {SUBTREES_MAX} directories");
        return Err(OpError::refused(Code::TooBig, text));
    }
    let uid = find(txn, name)?.uid;
    update(txn, |roles| {
        if dirs.is_empty() {
            roles.superusers.remove(&uid);
        } else {
            roles.superusers.insert(uid, dirs);
        }
    })
}

pub(super) fn set_proxy(txn: &mut Txn<'_>, name: &str, rule: Option<ProxyRule>) -> OpResult<()> {
    let uid = find(txn, name)?.uid;
    // Gateways check a token's user against the current rule. They cannot tell from which address the token was
    // obtained, or that the rule was removed in between.
    let old = roles(txn.state()).map_err(OpError::Broken)?;
    let ends_tokens = match (old.proxies.get(&uid), &rule) {
        (Some(old), Some(new)) => !networks::covers(&new.networks, &old.networks),
        (Some(_), None) => true,
        (None, _) => false,
    };
    if ends_tokens && level::of(txn)? >= FeatureLevel::V4 {
        super::revoke(txn, Role::User, &proxy_revocation_id(name), txn.time())?;
    }
    update(txn, |roles| match rule {
        None => drop(roles.proxies.remove(&uid)),
        Some(rule) => drop(roles.proxies.insert(uid, rule)),
    })
}

/// Withdraws the roles of a removed user, whose uid may be used again.
pub(super) fn forget(txn: &mut Txn<'_>, uid: Uid) -> OpResult<()> {
    update(txn, |roles| {
        roles.superusers.remove(&uid);
        roles.proxies.remove(&uid);
        for rule in roles.proxies.values_mut() {
            rule.users.retain(|user| *user != uid);
        }
    })
}
