//! `quarry policy`: shows and sets a directory's undelete period and the placement of its subdirectories.

use crate::context::Context;
use crate::error::UsageError;
use crate::output::format::exactly;
use crate::parse::path::{RemotePath, json_object};
use crate::parse::value::whole_seconds;
use anyhow::Result;
use clap::Subcommand;
use quarry_client::{Client, Placement};
use quarry_common::Code;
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
    ///
    /// placement=spread creates the directory's new direct subdirectories in all metadata shards in turn, and is not
    /// inherited. placement=local, the default, creates them in the directory's own shard.
    Set {
        /// Directory in the cluster that you own
        dir: OsString,
        /// Policy to set, such as undelete=7d or placement=spread
        #[arg(required = true, value_name = "NAME=VALUE", value_parser = setting)]
        settings: Vec<Setting>,
    },
}

/// One `NAME=VALUE` argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Setting {
    /// Seconds, or `None` to inherit.
    Undelete(Option<u32>),
    Placement(Placement),
}

fn setting(typed: &str) -> std::result::Result<Setting, String> {
    let (name, value) = typed.split_once('=').unwrap_or_default();
    let word = |text| clean(text).to_ascii_lowercase();
    match (word(name).as_str(), word(value).as_str()) {
        ("undelete", "inherit") => Ok(Setting::Undelete(None)),
        ("undelete", "off") => Ok(Setting::Undelete(Some(0))),
        ("undelete", _) => match whole_seconds(value) {
            Ok(seconds) => Ok(Setting::Undelete(Some(seconds))),
            Err(error) => Err(format!("{error} (undelete also takes 0 and inherit)")),
        },
        ("placement", "spread") => Ok(Setting::Placement(Placement::Spread)),
        ("placement", "local") => Ok(Setting::Placement(Placement::Local)),
        ("placement", _) => Err("expected placement=spread or placement=local".into()),
        _ => Err("expected undelete=DURATION or placement=spread".into()),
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
                set(context, &RemotePath::parse(&dir)?, &settings).await
            }
        }
    }
}

async fn set(context: &Context, dir: &RemotePath, settings: &[Setting]) -> Result<()> {
    let (mut undelete, mut placement) = (None, None);
    for setting in settings {
        let (name, is_repeated) = match *setting {
            Setting::Undelete(seconds) => ("undelete", undelete.replace(seconds).is_some()),
            Setting::Placement(value) => ("placement", placement.replace(value).is_some()),
        };
        if is_repeated {
            return Err(UsageError::new(format!("{name} can be given only once")).into());
        }
    }
    let apply = async |client: &Client| {
        if let Some(seconds) = undelete {
            client.set_undelete(dir.bytes(), seconds).await?;
        }
        if let Some(placement) = placement {
            client.set_placement(dir.bytes(), placement).await?;
        }
        Ok(())
    };
    context.with_client(apply).await
}

async fn get(context: &Context, dir: &RemotePath) -> Result<()> {
    let ask = async |client: &Client| {
        let inode = client.stat(dir.bytes()).await?.inode;
        let policy = client.policy(dir.bytes()).await?;
        let is_spread = match client.placement(dir.bytes()).await {
            // Unlike the undelete period, the placement is visible only to those who may read the directory.
            Err(error) if error.code == Code::AccessDenied => false,
            placement => placement? == Placement::Spread,
        };
        Ok((inode, policy, is_spread))
    };
    let (inode, policy, is_spread) = context.with_client(ask).await?;
    let is_own = policy.undelete_from == inode;
    if context.json {
        let mut fields = json!({
            "undelete_seconds": policy.undelete,
            "undelete_inherited": !is_own,
        });
        if is_spread {
            fields["placement"] = json!("spread");
        }
        return context.print_json(&json_object(&[("path", dir.bytes())], fields));
    }
    let inherited = if is_own { "" } else { "  (inherited)" };
    let placement = if is_spread { "placement=spread\n" } else { "" };
    context.print(&format!(
        "undelete={}{inherited}\n{placement}",
        exactly(policy.undelete)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_is_set_as_it_is_shown() {
        for (typed, seconds) in [("7d", 604_800), ("36h", 129_600), ("90s", 90), ("0", 0)] {
            let set = setting(&format!("undelete={typed}")).unwrap();
            assert_eq!(set, Setting::Undelete(Some(seconds)), "{typed}");
            assert_eq!(exactly(seconds), typed);
        }
        assert_eq!(setting("undelete=inherit"), Ok(Setting::Undelete(None)));
        assert_eq!(
            setting("Placement=Spread"),
            Ok(Setting::Placement(Placement::Spread))
        );
        assert_eq!(
            setting("placement=local"),
            Ok(Setting::Placement(Placement::Local))
        );
        for wrong in [
            "undelete",
            "undelete=",
            "undelete=-1d",
            "undelete=soon",
            "undelete=7",
            "undelete=0.5s",
            "undelete=200y",
            "placement",
            "placement=everywhere",
            "replicas=3",
        ] {
            assert!(setting(wrong).is_err(), "{wrong}");
        }
    }
}
