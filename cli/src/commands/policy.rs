//! `quarry policy`: shows and sets the policies that a directory passes on to its descendants.

use crate::context::Context;
use crate::error::UsageError;
use crate::output::format::exactly;
use crate::parse::path::{RemotePath, json_object};
use crate::parse::value::whole_seconds;
use anyhow::Result;
use clap::Subcommand;
use quarry_client::Client;
use quarry_common::typed::clean;
use serde_json::json;
use std::ffi::OsString;

/// Show or set the policies of a directory tree
#[derive(Debug, clap::Args)]
pub struct Policy {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the policies in effect for a directory
    Get {
        /// Directory in the cluster
        dir: OsString,
    },
    /// Set a policy for a directory and the descendants that do not override it
    ///
    /// undelete=7d keeps files deleted from now on restorable for seven days (see 'quarry undelete'). undelete=0 turns
    /// undelete off. undelete=inherit uses the policy of the parent directory.
    Set {
        /// Directory in the cluster that you own
        dir: OsString,
        /// Policy to set, such as undelete=7d
        #[arg(required = true, value_name = "NAME=VALUE", value_parser = undelete)]
        settings: Vec<Undelete>,
    },
}

/// Seconds, or nothing for what is inherited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Undelete(Option<u32>);

fn undelete(typed: &str) -> std::result::Result<Undelete, String> {
    let setting = typed.split_once('=');
    let Some((_, value)) = setting.filter(|(name, _)| clean(name).eq_ignore_ascii_case("undelete"))
    else {
        return Err("expected undelete=DURATION, the only policy".into());
    };
    match clean(value).to_ascii_lowercase().as_str() {
        "inherit" => Ok(Undelete(None)),
        "off" => Ok(Undelete(Some(0))),
        _ => match whole_seconds(value) {
            Ok(seconds) => Ok(Undelete(Some(seconds))),
            Err(error) => Err(format!("{error} (undelete also takes 0 and inherit)")),
        },
    }
}

impl Policy {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster errors.
    pub async fn run(self, context: &Context) -> Result<()> {
        match self.action {
            Action::Get { dir } => get(context, &RemotePath::parse(&dir)?).await,
            Action::Set { dir, settings } => {
                let dir = RemotePath::parse(&dir)?;
                let [Undelete(seconds)] = settings[..] else {
                    return Err(UsageError::new("undelete can be given only once").into());
                };
                let set =
                    async |client: &Client| Ok(client.set_undelete(dir.bytes(), seconds).await?);
                context.with_client(set).await
            }
        }
    }
}

async fn get(context: &Context, dir: &RemotePath) -> Result<()> {
    let ask = async |client: &Client| {
        let inode = client.stat(dir.bytes()).await?.inode;
        Ok((inode, client.policy(dir.bytes()).await?))
    };
    let (inode, policy) = context.with_client(ask).await?;
    let is_own = policy.undelete_from == inode;
    if context.json {
        let fields = json!({
            "undelete_seconds": policy.undelete,
            "undelete_inherited": !is_own,
        });
        return context.print_json(&json_object(&[("path", dir.bytes())], fields));
    }
    let inherited = if is_own { "" } else { "  (inherited)" };
    context.print(&format!(
        "undelete={}{inherited}\n",
        exactly(policy.undelete)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_set_as_it_is_shown() {
        for (typed, seconds) in [("7d", 604_800), ("36h", 129_600), ("90s", 90), ("0", 0)] {
            let set = undelete(&format!("undelete={typed}")).unwrap();
            assert_eq!(set, Undelete(Some(seconds)), "{typed}");
            assert_eq!(exactly(seconds), typed);
        }
        assert_eq!(undelete("undelete=inherit"), Ok(Undelete(None)));
        for wrong in [
            "undelete",
            "undelete=",
            "undelete=-1d",
            "undelete=soon",
            "undelete=7",
            "undelete=0.5s",
            "undelete=200y",
            "replicas=3",
        ] {
            assert!(undelete(wrong).is_err(), "{wrong}");
        }
    }
}
