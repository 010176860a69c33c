//! `quarry watch`: prints the changes below a directory as they happen, and manages cursors.

use crate::commands::admin::access::user::{name, report};
use crate::commands::history::snapshot::diff;
use crate::context::{Context, connect, interruptible};
use crate::files::owners::Owners;
use crate::output::format::{local, rfc3339};
use crate::output::table::Table;
use crate::parse::path::{RemotePath, escaped, join, json_object};
use anyhow::Result;
use quarry_client::Cursor;
use quarry_client::{
    Batch, ChangeFeed, Client, ClientFile, Options, SNAPSHOT_FOLDER, WatchOptions,
};
use quarry_common::wire::meta::cursor::MACHINE_SEPARATOR;
use quarry_common::{Code, Kind, note};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::FileType;
use serde_json::json;
use std::ffi::OsString;
use std::io::{BufWriter, ErrorKind, Write, stdout};
use std::time::Duration;

/// The pause after a failed request.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The interval between checks of the pipe to the reader.
const PIPE_CHECK_EVERY: Duration = Duration::from_millis(20);

/// Print the changes below a directory as they happen
///
/// The lines are those of 'quarry snapshot diff': + created, - deleted, M modified,
/// R renamed. They can be applied in their order. Changes within a second, or during
/// a pause, may be merged. Only what you may list is shown. With --json, each
/// line is one object.
///
/// With --cursor, the cluster keeps your position: the same command continues there
/// after any pause or crash. A batch that was not written completely is repeated.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Watch {
    /// Directory in the cluster
    dir: OsString,
    /// Keep the position under this name, and continue from it
    #[arg(long, value_name = "NAME", value_parser = name)]
    cursor: Option<String>,
    /// With a new cursor, first print everything that exists as created
    #[arg(long)]
    existing: bool,
    /// Print the changes up to now, and exit
    #[arg(long, requires = "cursor")]
    once: bool,
    /// Delete the cursor if it is unused for this long, at most 30d [default: 7d]
    #[arg(long, value_name = "DURATION", value_parser = crate::parse::value::duration, requires = "cursor")]
    expire: Option<Duration>,
    /// List all cursors in and below the directory
    #[arg(long, conflicts_with_all = ["cursor", "existing"])]
    list: bool,
    /// Delete the cursor
    #[arg(long, requires = "cursor", conflicts_with_all = ["existing", "once", "expire"])]
    forget: bool,
    /// With --forget, the user or the machine whose cursor it is [default: your own]
    #[arg(long, value_name = "NAME", value_parser = name, requires = "forget")]
    user: Option<String>,
}

impl Watch {
    /// Runs the command.
    ///
    /// # Errors
    /// The cursor was lost, or a request fails for another reason than an outage.
    pub async fn run(self, context: &Context) -> Result<()> {
        let dir = &RemotePath::parse(&self.dir)?;
        if self.list {
            return context
                .with_client(async |client| list(context, client, dir).await)
                .await;
        } else if let (true, Some(name)) = (self.forget, &self.cursor) {
            return context
                .with_client(async |client| self.forget(context, client, dir, name).await)
                .await;
        }
        let found = ClientFile::find(context.cluster.as_deref())?;
        let client = interruptible(connect(found, Options::default())).await?;
        let mut options = WatchOptions::default();
        (options.cursor, options.existing, options.lifetime) =
            (self.cursor.clone(), self.existing, self.expire);
        let mut watcher =
            interruptible(async { Ok(client.watch_changes(dir.bytes(), options).await?) }).await?;
        if let Some(name) = &self.cursor
            && watcher.is_new()
            && !self.existing
        {
            note!("created cursor '{name}': it reports no earlier changes");
        }
        if !self.once {
            note!("watching {}", dir.shown());
        }
        let followed = interruptible(self.follow(context, &mut watcher, dir)).await;
        // A temporary cursor that stays expires.
        let closing = async { (watcher.close().await, client.close().await) };
        drop(tokio::time::timeout(5 * RETRY_AFTER, closing).await);
        followed
    }

    async fn follow(
        &self,
        context: &Context,
        watcher: &mut ChangeFeed,
        dir: &RemotePath,
    ) -> Result<()> {
        if self.once {
            while let Some(batch) = watcher.poll().await? {
                print(context, &batch, dir).await?;
                if !batch.is_repeated {
                    break;
                }
            }
            return Ok(watcher.acknowledge().await?);
        }
        let mut is_waiting = false;
        loop {
            let next = tokio::select! {
                next = watcher.next_batch() => next,
                closed = wait_for_reader(|| false) => return closed,
            };
            match next {
                Ok(batch) => {
                    print(context, &batch, dir).await?;
                    // A failure is repeated by the next call.
                    is_waiting = watcher.acknowledge().await.is_err();
                }
                Err(error)
                    if matches!(error.kind(), Kind::Retry | Kind::Unavailable)
                        || matches!(error.code, Code::UnknownOutcome | Code::SessionLost) =>
                {
                    if !std::mem::replace(&mut is_waiting, true) {
                        note!("quarry: watch: {error}; still trying");
                    }
                    tokio::time::sleep(RETRY_AFTER).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    async fn forget(
        &self,
        context: &Context,
        client: &Client,
        dir: &RemotePath,
        name: &str,
    ) -> Result<()> {
        let owners = Owners::of(client).await?;
        let mut stored = name.to_owned();
        let mut owner = None;
        if let Some(user) = &self.user {
            let mut all = client.cursors(dir.trimmed()).await?.into_iter();
            let is_meant = |one: &Cursor| one.name == name && one.machine.as_ref() == Some(user);
            owner = Some(match all.find(is_meant) {
                Some(cursor) => {
                    stored = format!("{name}{MACHINE_SEPARATOR}{user}");
                    cursor.uid
                }
                None => (user.parse()).or_else(|_| owners.user(user).map(|ids| ids.0))?,
            });
        }
        let existed = client.forget_cursor(dir.bytes(), &stored, owner).await?;
        let text = if existed {
            format!("deleted cursor {name}")
        } else {
            format!(
                "{} has no cursor {name}; a watcher can start one",
                dir.shown()
            )
        };
        report(context, &json!({ "name": name, "deleted": existed }), &text)
    }
}

/// Prints a batch, and returns once it is in a file on disk or has left the pipe.
async fn print(context: &Context, batch: &Batch, dir: &RemotePath) -> Result<()> {
    let snapshot = join(&join(dir.trimmed(), SNAPSHOT_FOLDER), &batch.snapshot.name);
    // A newline in a name must not look like another change.
    let escaping = Context {
        terminal: true,
        ..context.clone()
    };
    let mut out = BufWriter::new(stdout());
    for (index, change) in batch.changes.iter().enumerate() {
        if context.json {
            let mut value = json_object(&[("snapshot", &snapshot)], diff::value(change));
            (value["batch"], value["index"]) = (batch.number.into(), index.into());
            value["last"] = (index + 1 == batch.changes.len()).into();
            writeln!(out, "{value}")?;
        } else {
            diff::write_line(&escaping, &mut out, change)?;
        }
    }
    out.flush()?;
    match FileType::from_raw_mode(rustix::fs::fstat(stdout())?.st_mode) {
        FileType::RegularFile => Ok(rustix::fs::fdatasync(stdout())?),
        FileType::Fifo => {
            wait_for_reader(|| rustix::io::ioctl_fionread(stdout()).unwrap_or(0) == 0).await
        }
        _ => Ok(()),
    }
}

/// Waits for a condition, and fails with a broken pipe if the reader of standard output ends first.
async fn wait_for_reader(is_done: impl Fn() -> bool) -> Result<()> {
    let out = stdout();
    let mut pause = PIPE_CHECK_EVERY;
    loop {
        let mut polled = [PollFd::new(&out, PollFlags::empty())];
        let is_closed = rustix::event::poll(&mut polled, Some(&Timespec::default())) == Ok(1);
        if is_done() {
            return Ok(());
        } else if is_closed {
            return Err(std::io::Error::from(ErrorKind::BrokenPipe).into());
        }
        tokio::time::sleep(pause).await;
        pause = (2 * pause).min(RETRY_AFTER);
    }
}

async fn list(context: &Context, client: &Client, dir: &RemotePath) -> Result<()> {
    let owners = Owners::of(client).await?;
    let mut table = Table::new(&["directory", "user", "cursor", "position", "expires"], &[]);
    let mut all = Vec::new();
    for cursor in client.cursors(dir.trimmed()).await? {
        let user = owners
            .user_name(cursor.uid)
            .unwrap_or(cursor.uid.to_string());
        let fields = json!({
            "name": cursor.name,
            "uid": cursor.uid,
            "user": user,
            "machine": cursor.machine,
            "position": rfc3339(cursor.position),
            "expires_at": rfc3339(cursor.expires_at),
        });
        all.push(json_object(&[("dir", &cursor.dir)], fields));
        let [position, expires] = [cursor.position, cursor.expires_at].map(local);
        table.row(vec![
            escaped(&cursor.dir),
            cursor.machine.unwrap_or(user),
            cursor.name,
            position,
            expires,
        ]);
    }
    report(context, &all.into(), table.text().trim_end())
}
