//! Formats users for `quarry user list`, `quarry user show` and `quarry whoami`.

use crate::output::format::{local, local_rounded_up, rfc3339};
use crate::output::table::Table;
use quarry_common::identity::Role;
use quarry_common::ids::Gid;
use quarry_common::wire::meta::User;
use quarry_common::wire::meta::account::{ADMIN_GROUP, Accounts, GATEWAY_GROUP};
use quarry_common::{Code, Error};
use serde_json::{Value, json};

/// The user with that name.
///
/// # Errors
/// `NotFound`, which mentions a removed user of that name.
pub fn find<'a>(accounts: &'a Accounts, name: &str) -> Result<&'a User, Error> {
    accounts.user(name).ok_or_else(|| {
        let removed = accounts
            .removed_users
            .iter()
            .filter(|user| user.name == name);
        let text = match removed.max_by_key(|user| user.at) {
            Some(user) => format!(
                "user '{name}' (uid {}) was removed at {}: 'quarry user add {name}' adds it again",
                user.uid,
                local(user.at)
            ),
            None => format!(
                "there is no user '{}': 'quarry user list' lists them",
                name.escape_debug()
            ),
        };
        Error::new(Code::NotFound, text)
    })
}

fn role(accounts: &Accounts, user: &User) -> Option<&'static str> {
    if user.admin {
        Some("admin")
    } else {
        accounts.is_gateway(&user.name).then_some("gateway")
    }
}

/// The names of a user's groups, including the built-in ones.
fn group_names<'a>(accounts: &'a Accounts, user: &User) -> Vec<&'a str> {
    let named = user.gids.iter().filter_map(|gid| accounts.group_of(*gid));
    let mut names: Vec<&str> = named.map(|group| group.name.as_str()).collect();
    names.extend(user.admin.then_some(ADMIN_GROUP));
    names.extend(accounts.is_gateway(&user.name).then_some(GATEWAY_GROUP));
    names
}

/// All users as a table.
pub fn table(accounts: &Accounts) -> String {
    let mut table = Table::new(&["name", "uid", "gids", ""], &[1]);
    for user in &accounts.users {
        let gids: Vec<String> = user.gids.iter().map(Gid::to_string).collect();
        table.row(vec![
            user.name.clone(),
            user.uid.to_string(),
            gids.join(","),
            role(accounts, user).unwrap_or_default().into(),
        ]);
    }
    table.text()
}

/// One user, with a labelled line for each fact, followed by the lines in `more`.
pub fn details(accounts: &Accounts, user: &User, more: &[(&str, String)]) -> String {
    let group = |gid: &Gid| match accounts.group_of(*gid) {
        Some(group) => format!("{} ({gid})", group.name),
        None => gid.to_string(),
    };
    let groups: Vec<String> = user.gids.iter().map(group).collect();
    let mut lines = vec![
        ("user", user.name.clone()),
        ("uid", user.uid.to_string()),
        ("groups", groups.join(", ")),
        ("role", role(accounts, user).unwrap_or("user").to_owned()),
    ];
    if let Some(until) = accounts.revocations.get(Role::User, &user.name) {
        let until = local_rounded_up(until);
        lines.push(("revoked", format!("client files issued up to {until}")));
    }
    let line = |(label, value): &(&str, String)| format!("{:<9}{value}\n", format!("{label}:"));
    lines.iter().chain(more).map(line).collect()
}

/// One user as JSON.
pub fn json(accounts: &Accounts, user: &User) -> Value {
    json!({
        "name": user.name,
        "uid": user.uid,
        "gids": user.gids,
        "admin": user.admin,
        "gateway": accounts.is_gateway(&user.name),
        "groups": group_names(accounts, user),
        "revoked_until": accounts.revocations.get(Role::User, &user.name).map(rfc3339),
    })
}
