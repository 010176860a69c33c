//! The reply for the users and the quotas.

use super::names::name;
use quarry_client::{Client, QuotaStatus};
use quarry_common::wire::meta::account::Accounts;
use quarry_common::{Code, Result};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The users, and the quotas, in one reply.
const ROWS_MAX: usize = 500;

fn quota(status: &QuotaStatus) -> Value {
    json!({
        "path": name(&status.path),
        "bytes": status.bytes,
        "files": status.files,
        "bytes_limit": status.quota.bytes,
        "files_limit": status.quota.files,
        "percent": (100.0 * status.fill()).round(),
    })
}

/// All users and quotas for an admin, the fullest first. Others see themselves, and the quotas of their home directory.
pub async fn users(client: &Client, accounts: &Accounts) -> Result<Value> {
    let own = &client.file().user;
    let (all_users, quotas) = match client.all_quotas().await {
        Err(error) if error.code == Code::NotPermitted => (
            false,
            client.quotas(format!("/home/{own}").as_bytes()).await,
        ),
        quotas => (true, quotas),
    };
    let mut quotas = match quotas {
        Err(error)
            if matches!(
                error.code,
                Code::NotFound | Code::NotDirectory | Code::AccessDenied
            ) =>
        {
            Vec::new()
        }
        quotas => quotas?,
    };
    quotas.sort_by(|one, other| other.fill().total_cmp(&one.fill()));
    let homes = quotas
        .iter()
        .filter_map(|status| Some((status.path.strip_prefix(b"/home/")?, status)));
    let homes: BTreeMap<_, _> = homes.collect();
    let users = accounts
        .users
        .iter()
        .filter(|user| all_users || user.name == *own);
    let mut users =
        Vec::from_iter(users.map(|user| (user, homes.get(user.name.as_bytes()).copied())));
    let fill = |home: &Option<&QuotaStatus>| home.map_or(-1.0, QuotaStatus::fill);
    users.sort_by(|(_, one), (_, other)| fill(other).total_cmp(&fill(one)));
    let rows = users.iter().take(ROWS_MAX).map(|(user, home)| {
        let groups = user
            .gids
            .iter()
            .filter_map(|gid| Some(&accounts.group_of(*gid)?.name));
        json!({
            "name": user.name,
            "uid": user.uid,
            "groups": Vec::from_iter(groups),
            "admin": user.admin,
            "home": home.map(quota),
        })
    });
    Ok(json!({
        "all_users": all_users,
        "users": Vec::from_iter(rows),
        "user_count": users.len(),
        "quotas": Vec::from_iter(quotas.iter().take(ROWS_MAX).map(quota)),
        "quota_count": quotas.len(),
    }))
}
