//! Names the users whose requests congest a server. The leader shows other users only to admins.

use super::Section;
use crate::text::format::counted;
use quarry_client::Client;
use quarry_common::wire::meta::AdminOp;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::workers::{BUSIEST_USERS_MAX, BusyUser, WorkersOp, WorkersReply};
use quarry_common::{Error, Result};
use serde_json::json;
use std::cmp::Reverse;

/// Fetches the section of the status.
pub(crate) async fn status_section(client: &Client) -> Result<Section> {
    match client
        .admin(AdminOp::Workers(WorkersOp::BusiestUsers))
        .await?
    {
        AdminReply::Workers(WorkersReply::BusiestUsers(users)) => Ok(section(users)),
        _ => Err(Error::malformed("expected a list of the busiest users")),
    }
}

fn section(mut users: Vec<BusyUser>) -> Section {
    let rows = users.iter().map(|user| {
        json!({
            "role": user.role.to_string(),
            "server": user.server,
            "user": user.name,
            "uid": user.load.uid,
            "backlog_percent": user.load.percent,
        })
    });
    let mut section = Section {
        json: vec![("busiest_users", rows.collect())],
        ..Section::default()
    };
    users.sort_by_key(|user| (user.load.uid, Reverse(user.load.percent)));
    let mut by_user: Vec<_> = users
        .chunk_by(|one, next| one.load.uid == next.load.uid)
        .collect();
    by_user.sort_by_key(|rows| Reverse((rows[0].load.percent, rows.len())));
    let named: Vec<_> = by_user
        .into_iter()
        .take(BUSIEST_USERS_MAX)
        .map(describe)
        .collect();
    if !named.is_empty() {
        section.lines.push(("busiest users", named.join(", ")));
    }
    section
}

/// Describes one user's rows, of which the first has the largest load.
fn describe(rows: &[BusyUser]) -> String {
    let BusyUser {
        role,
        server,
        name,
        load,
    } = &rows[0];
    let name = match name {
        Some(name) => name.escape_debug().to_string(),
        None => format!("uid {}", load.uid),
    };
    let others = match rows.len() as u64 - 1 {
        0 => String::new(),
        more => format!(
            "; also on {}",
            counted(more, "other server", "other servers")
        ),
    };
    format!(
        "{name} ({}% of the backlog of {role} {server}{others})",
        load.percent
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::{ServerId, Uid};
    use quarry_common::wire::meta::servers::ServerRole;
    use quarry_common::wire::meta::workers::UserLoad;

    #[test]
    fn a_user_is_named_once_however_many_servers_it_congests() {
        let row = |server, uid, percent| BusyUser {
            role: ServerRole::Dataserver,
            server: ServerId(server),
            name: (uid == 9).then(|| "anna".to_owned()),
            load: UserLoad {
                uid: Uid(uid),
                percent,
            },
        };
        let rows = (1..500).map(|server| row(server, 9, 80));
        let found = section(rows.chain([row(500, 9, 90), row(500, 7, 10)]).collect());
        assert_eq!(
            found.lines[0].1,
            "anna (90% of the backlog of dataserver 500; also on 499 other servers), \
             uid 7 (10% of the backlog of dataserver 500)"
        );
        assert_eq!(found.json[0].1[499]["user"], "anna");
        assert!(section(Vec::new()).lines.is_empty());
    }
}
