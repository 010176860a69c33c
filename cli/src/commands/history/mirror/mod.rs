//! `quarry mirror`: keeps a copy of a directory of another cluster, and takes over from it.

mod run;
mod status;
mod verify;

use crate::commands::files::transfer::sync::report_event;
use crate::context::Context;
use crate::parse::path::{RemotePath, escaped, json_object};
use anyhow::Result;
use clap::Subcommand;
use quarry_client::{Client, Transfer, TreeOptions, mirror};
use serde_json::json;
use std::ffi::OsString;
use std::sync::Arc;

/// Keep a read-only copy of a directory in a second cluster, and fail over to it
#[derive(Debug, clap::Args)]
pub struct Mirror {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Run(run::Run),
    /// List the mirrors to and from this cluster, with their lag
    Status {
        /// Show only the mirrors of this directory
        dir: Option<OsString>,
    },
    Verify(verify::Verify),
    /// Stop a mirror, and make its target writable
    ///
    /// The directory returns to its newest complete snapshot. The source is not
    /// contacted, so make sure that its clients have stopped writing.
    #[command(verbatim_doc_comment)]
    Promote {
        /// The mirror's directory in this cluster
        target_dir: OsString,
        /// Resume the schedules that ran here before the failover, to complete a failback
        #[arg(long)]
        resume_schedules: bool,
    },
    /// Delete this cluster's record and snapshots of a mirror that has ended
    ///
    /// The files stay. The mirror cannot continue or fail back afterwards without a
    /// full copy.
    #[command(verbatim_doc_comment)]
    Forget {
        /// The source, a promoted target, or the target of an incomplete first copy
        dir: OsString,
        /// The mirror, if the directory has several
        #[arg(long, value_parser = id)]
        id: Option<u64>,
    },
}

fn id(typed: &str) -> Result<u64, &'static str> {
    u64::from_str_radix(typed.trim(), 16).map_err(|_| "expected an id from 'quarry mirror status'")
}

impl Mirror {
    /// Runs the command.
    ///
    /// # Errors
    /// The mirror is refused, or a request to either cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        match self.action {
            Action::Run(run) => Box::pin(run.run(context)).await,
            Action::Verify(verify) => Box::pin(verify.run(context)).await,
            Action::Status { dir } => {
                let dir = dir.as_ref().map(RemotePath::parse).transpose()?;
                context
                    .ask(async |client| status::print(context, client, dir).await)
                    .await
            }
            Action::Promote {
                target_dir,
                resume_schedules,
            } => {
                let dir = RemotePath::parse(&target_dir)?;
                context
                    .with_client(async |client| {
                        promote(context, client, dir.trimmed(), resume_schedules).await
                    })
                    .await
            }
            Action::Forget { dir, id } => {
                let dir = RemotePath::parse(&dir)?;
                context
                    .with_client(
                        async |client| Ok(mirror::forget(client, dir.trimmed(), id).await?),
                    )
                    .await?;
                if context.json {
                    context.print_json(&json_object(&[("path", dir.trimmed())], json!({})))
                } else {
                    Ok(())
                }
            }
        }
    }
}

async fn promote(context: &Context, client: &Client, dir: &[u8], resume: bool) -> Result<()> {
    let transfer = Transfer::new(TreeOptions::default(), Arc::default())
        .with_listener(|event| report_event("mirror", event));
    let snapshot = mirror::promote(client, dir, &Arc::new(transfer), resume).await?;
    let name = snapshot.map(|snapshot| escaped(&snapshot.name));
    if context.json {
        return context.print_json(&json_object(&[("path", dir)], json!({ "snapshot": name })));
    }
    let state = name.map_or("is unchanged".to_owned(), |name| {
        format!("equals the snapshot {name}")
    });
    context.print(&format!("{} is writable, and {state}\n", escaped(dir)))
}
