//! `quarry backup`: commands that manage backups outside the cluster.

mod choice;
mod create;
mod drill;
mod dry_run;
mod find;
mod init;
mod list;
mod passwd;
pub mod password;
pub mod place;
mod prompt;
mod prune;
mod restore;
mod scheduled;
mod selection;
mod verify;

use crate::context::Context;
use anyhow::Result;
use clap::Subcommand;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;

/// Manage backups outside the cluster
///
/// TARGET is a backup repository: a local directory, s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER, or
/// quarry://CLUSTER/DIR. Object store credentials come from each service's usual environment variables, such as
/// AWS_ACCESS_KEY_ID. quarry://CLUSTER/DIR is a directory in the cluster whose client file is quarry/CLUSTER.toml in
/// the XDG config directory.
///
/// TARGET:ID selects one backup. A unique prefix of the id is enough.
#[derive(Debug, clap::Args)]
pub struct Backup {
    /// Exit when the pipe on standard error has no reader, so that a scheduled backup does not outlive its metaserver
    #[arg(long, hide = true)]
    while_heard: bool,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Init(init::Init),
    Create(create::Create),
    List(list::List),
    Show(list::Show),
    Find(find::Find),
    Restore(restore::Restore),
    Verify(verify::Verify),
    Drill(drill::Drill),
    Forget(prune::Forget),
    Prune(prune::Prune),
    #[command(aliases = ["password", "change-password"])]
    Passwd(passwd::Passwd),
    #[command(hide = true)]
    Scheduled(scheduled::Scheduled),
}

impl Backup {
    /// Runs the command.
    ///
    /// # Errors
    /// Repository and cluster errors.
    pub async fn run(self, context: &Context) -> Result<()> {
        if self.while_heard {
            std::thread::spawn(end_when_unheard);
        }
        match self.action {
            Action::Init(init) => init.run(context).await,
            Action::Create(create) => create.run(context).await,
            Action::List(list) => list.run(context).await,
            Action::Show(show) => show.run(context).await,
            Action::Find(find) => find.run(context).await,
            Action::Restore(restore) => restore.run(context).await,
            Action::Verify(verify) => verify.run(context).await,
            Action::Drill(drill) => drill.run(context).await,
            Action::Forget(forget) => forget.run(context).await,
            Action::Prune(prune) => prune.run(context).await,
            Action::Passwd(passwd) => passwd.run(context).await,
            Action::Scheduled(job) => job.run(context).await,
        }
    }
}

/// Exits the process when the pipe on standard error loses its reader. The effect is that of any other interruption.
fn end_when_unheard() {
    let stderr = std::io::stderr();
    // poll(2) reports a closed pipe even when no events are requested.
    let mut pipe = [PollFd::new(&stderr, PollFlags::empty())];
    loop {
        match poll(&mut pipe, None) {
            Err(Errno::INTR) => {}
            Err(_) => return,
            Ok(_) => std::process::exit(1),
        }
    }
}
