//! `quarry sessions`: lists the cluster's clients, and evicts one.

use crate::context::Context;
use crate::output::format::{counted, joined, rfc3339};
use crate::output::table::Table;
use crate::parse::path::json_object;
use anyhow::Result;
use clap::Subcommand;
use quarry_client::{Client, ClientInfo, Eviction, escaped};
use quarry_common::ids::InodeId;
use quarry_common::locks::{END, LockKind, LockMode};
use quarry_common::note;
use quarry_common::wire::meta::Lock;
use quarry_common::wire::meta::clients::{ClientTag, Remote};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The locks and open files that the text shows for each client without `--all`.
const FILES_SHOWN: usize = 10;

type Paths = BTreeMap<InodeId, Vec<u8>>;

/// List clients with their open files and locks, or evict one
///
/// An admin sees all clients, and other users see their own. Locks are current. Open files are those that the client
/// reported when it last renewed its session, which it does every 10 s. A '?' is a value that it has not reported.
#[derive(Debug, clap::Args)]
pub struct Sessions {
    #[command(subcommand)]
    action: Option<Action>,
    /// Show all locks and open files, instead of 10 for each client
    #[arg(short, long)]
    all: bool,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the clients (the default)
    #[command(alias = "ls")]
    List {
        /// Show all locks and open files, instead of 10 for each client
        #[arg(short, long)]
        all: bool,
    },
    /// End a client's sessions and release its locks
    ///
    /// Only an admin may do this. The client loses its uncommitted writes to locked files, and the changes that a
    /// write-back mount has not committed. It can connect again: 'quarry user revoke' keeps a user out.
    Evict {
        /// The client's ID, from the list or from the message about a lock
        id: ClientTag,
    },
}

impl Sessions {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster errors.
    pub async fn run(self, context: &Context) -> Result<()> {
        match self.action {
            None => list(context, self.all).await,
            Some(Action::List { all }) => list(context, all || self.all).await,
            Some(Action::Evict { id }) => evict(context, id).await,
        }
    }
}

async fn list(context: &Context, all: bool) -> Result<()> {
    let limit = if all || context.json { usize::MAX } else { FILES_SHOWN };
    let ask = async |client: &Client| {
        let clients = client.list_clients().await?;
        let shown = clients
            .iter()
            .flat_map(|one| files(one).into_iter().take(limit));
        let paths = client
            .visible_paths(shown.map(|(inode, _)| inode).collect())
            .await?;
        Ok((clients, paths))
    };
    let (mut clients, paths) = context.with_client(ask).await?;
    clients.sort_by_cached_key(|client| (machine(client), client.user.clone()));
    if context.json {
        let clients = clients.iter().map(|client| client_json(client, &paths));
        return context.print_json(&clients.collect::<Value>());
    }
    if clients.is_empty() {
        return context.print("no clients\n");
    }
    context.print(&(clients_text(&clients) + &files_text(&clients, &paths, limit)))?;
    if clients.iter().any(|client| client.remote.is_none()) {
        note!(
            "the leader has changed, and the clients without a machine have not reported to the new one yet"
        );
    }
    Ok(())
}

async fn evict(context: &Context, id: ClientTag) -> Result<()> {
    let ask = async |client: &Client| Ok(client.evict(id).await?);
    let Eviction {
        client,
        unidentified,
    } = context.with_client(ask).await?;
    if !unidentified.is_empty() {
        note!(
            "these sessions of the same user have been silent since a leader change, and may belong to the same client: {}",
            joined(&unidentified)
        );
    }
    let sessions = client.sessions.len() as u64;
    let locks = client.locks().count() as u64;
    if context.json {
        return context.print_json(&json!({
            "id": client.id.to_string(),
            "machine": machine(&client),
            "user": client.user,
            "sessions_ended": sessions,
            "locks_released": locks,
        }));
    }
    let on = machine(&client).map_or_else(String::new, |machine| format!(" on {machine}"));
    let who = format!("client {} of user '{}'{on}", client.id, client.user);
    context.print(&match sessions {
        0 => format!("{who} has no session and no locks\n"),
        _ => format!(
            "evicted {who}, and released {}\n",
            counted(locks, "lock", "locks")
        ),
    })
}

fn machine(client: &ClientInfo) -> Option<String> {
    client.remote.as_ref().map(Remote::machine)
}

/// A client's locks, followed by its other open files.
fn files(client: &ClientInfo) -> Vec<(InodeId, Option<Lock>)> {
    let locked: BTreeSet<InodeId> = client.locks().map(|(inode, _)| *inode).collect();
    let locks = client.locks().map(|(inode, lock)| (*inode, Some(*lock)));
    let open = client.open_files().into_iter().flatten();
    let open = open.filter(|inode| !locked.contains(inode));
    locks.chain(open.map(|inode| (inode, None))).collect()
}

fn mode(lock: &Lock) -> &'static str {
    match lock.mode {
        LockMode::Shared => "shared",
        LockMode::Exclusive => "exclusive",
    }
}

fn clients_text(clients: &[ClientInfo]) -> String {
    let head = [
        "ID", "MACHINE", "USER", "VERSION", "PROGRAM", "PID", "ADDRESS", "RENEWED", "OPEN", "LOCKS",
    ];
    let mut table = Table::new(&head, &[5, 7, 8, 9]);
    for client in clients {
        let remote = client.remote.as_ref();
        let origin = remote.and_then(|remote| remote.origin.as_ref());
        let renewed = if client.sessions.is_empty() {
            Some("no session".to_owned())
        } else {
            client
                .silent_for()
                .map(|time| format!("{}s ago", time.as_secs()))
        };
        let cells = [
            Some(client.id.to_string()),
            machine(client),
            Some(client.user.clone()),
            remote.map(|remote| remote.version.clone()),
            origin.map(|origin| origin.program.clone()),
            origin.map(|origin| origin.pid.to_string()),
            remote.map(|remote| remote.address.clone()),
            renewed,
            client.open_files().map(|open| open.len().to_string()),
            Some(client.locks().count().to_string()),
        ];
        table.row(
            cells
                .map(|cell| escaped(cell.as_deref().unwrap_or("?").as_bytes()))
                .into(),
        );
    }
    table.text()
}

fn lock_text(lock: &Lock) -> String {
    let mode = mode(lock);
    let start = lock.start;
    match (lock.kind, lock.end) {
        (LockKind::Whole, _) => format!("{mode} lock"),
        (LockKind::Ranges, END) => format!("{mode} lock from byte {start}"),
        (LockKind::Ranges, end) => format!("{mode} lock on bytes {start}-{}", end - 1),
    }
}

fn files_text(clients: &[ClientInfo], paths: &Paths, limit: usize) -> String {
    let mut table = Table::new(&["ID", "HOLDS", "PID", "PATH"], &[2]);
    let mut is_empty = true;
    for client in clients {
        let id = client.id.to_string();
        let files = files(client);
        is_empty &= files.is_empty();
        for (inode, lock) in files.iter().take(limit) {
            let unnamed = || format!("(inode {}, without a visible name)", inode.0);
            table.row(vec![
                id.clone(),
                lock.as_ref()
                    .map_or_else(|| "open file".to_owned(), lock_text),
                lock.map_or_else(String::new, |lock| lock.pid.to_string()),
                paths.get(inode).map_or_else(unnamed, |path| escaped(path)),
            ]);
        }
        if files.len() > limit {
            table.row(vec![id, format!("{} more (--all)", files.len() - limit)]);
        }
    }
    if is_empty { String::new() } else { format!("\n{}", table.text()) }
}

fn client_json(client: &ClientInfo, paths: &Paths) -> Value {
    let file = |inode: &InodeId| match paths.get(inode) {
        Some(path) => json_object(&[("path", path)], json!({ "inode": inode.0 })),
        None => json!({ "inode": inode.0, "path": null }),
    };
    let lock = |(inode, lock): &(InodeId, Lock)| {
        let mut object = file(inode);
        object["kind"] = json!(match lock.kind {
            LockKind::Whole => "flock",
            LockKind::Ranges => "fcntl",
        });
        object["mode"] = json!(mode(lock));
        object["start"] = json!(lock.start);
        object["length"] = json!((lock.end != END).then(|| lock.end - lock.start));
        object["pid"] = json!(lock.pid);
        object
    };
    // Session ids are strings, because those of further shards exceed the integers of most JSON readers.
    let sessions = client.sessions.iter().map(|one| {
        json!({ "shard": one.session.shard().0, "session": one.session.to_string(), "opened": rfc3339(one.opened) })
    });
    let remote = client.remote.as_ref();
    let origin = remote.and_then(|remote| remote.origin.as_ref());
    json!({
        "id": client.id.to_string(),
        "machine": machine(client),
        "user": client.user,
        "version": remote.map(|remote| &remote.version),
        "program": origin.map(|origin| &origin.program),
        "pid": origin.map(|origin| origin.pid),
        "address": remote.map(|remote| &remote.address),
        "renewed_seconds_ago": client.silent_for().map(|time| time.as_secs()),
        "sessions": sessions.collect::<Value>(),
        "open_files": client.open_files().map(|open| open.iter().map(file).collect::<Value>()),
        "locks": client.locks().map(lock).collect::<Value>(),
    })
}
