//! `quarry policy`: shows and sets a directory's undelete period, its redundancy and the placement of its
//! subdirectories.

use crate::context::Context;
use crate::error::UsageError;
use crate::output::format::exactly;
use crate::parse::path::{RemotePath, json_object};
use crate::parse::value::whole_seconds;
use anyhow::Result;
use clap::Subcommand;
use quarry_client::{Client, Placement};
use quarry_common::Code;
use quarry_common::erasure::Scheme;
use quarry_common::typed::clean;
use quarry_common::wire::meta::convert::RedundancyPolicy;
use serde_json::{Value, json};
use std::ffi::OsString;

/// The age at which data is converted if `after` is not given: seven days.
const DEFAULT_AFTER_SECONDS: u32 = 7 * 24 * 3_600;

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
    ///
    /// redundancy=6+3 after=7d converts data to erasure coding seven days after it was written, which is the default age.
    /// A pool with that scheme must exist (see 'quarry pool'). redundancy=replicas converts nothing more, and
    /// redundancy=inherit uses the policy of the parent directory. Neither converts data back: see 'quarry convert'.
    Set {
        /// Directory in the cluster that you own
        dir: OsString,
        /// Policy to set, such as undelete=7d, placement=spread or redundancy=6+3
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
    Redundancy(Redundancy),
    /// Seconds.
    After(u32),
}

/// The value of `redundancy=`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Redundancy {
    Inherit,
    Replicas,
    Erasure(Scheme),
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
        ("redundancy", "inherit") => Ok(Setting::Redundancy(Redundancy::Inherit)),
        ("redundancy", "replicas") => Ok(Setting::Redundancy(Redundancy::Replicas)),
        ("redundancy", scheme) => match scheme.parse::<Scheme>() {
            Ok(scheme) => Ok(Setting::Redundancy(Redundancy::Erasure(scheme))),
            Err(error) => Err(format!(
                "{error} (redundancy also takes replicas and inherit)"
            )),
        },
        ("after", _) => whole_seconds(value).map(Setting::After),
        _ => Err(
            "expected undelete=DURATION, placement=spread, redundancy=K+M or after=DURATION".into(),
        ),
    }
}

/// Combines `redundancy=` and `after=`. `Some(None)` removes the directory's policy.
fn redundancy_policy(
    redundancy: Option<Redundancy>,
    after: Option<u32>,
) -> Result<Option<Option<RedundancyPolicy>>> {
    Ok(match (redundancy, after) {
        (Some(Redundancy::Erasure(scheme)), after) => Some(Some(RedundancyPolicy::Erasure {
            scheme,
            after_seconds: after.unwrap_or(DEFAULT_AFTER_SECONDS),
        })),
        (_, Some(_)) => {
            let text = "after needs a scheme in the same command, such as redundancy=6+3 after=7d";
            return Err(UsageError::new(text).into());
        }
        (Some(Redundancy::Replicas), None) => Some(Some(RedundancyPolicy::Replicas)),
        (Some(Redundancy::Inherit), None) => Some(None),
        (None, None) => None,
    })
}

/// A redundancy policy as `policy set` takes it.
pub(in crate::commands) fn redundancy_text(policy: RedundancyPolicy) -> String {
    match policy {
        RedundancyPolicy::Replicas => "redundancy=replicas".into(),
        RedundancyPolicy::Erasure {
            scheme,
            after_seconds,
        } => format!("redundancy={scheme} after={}", exactly(after_seconds)),
    }
}

/// Adds a redundancy policy to a JSON object.
pub(in crate::commands) fn redundancy_json(policy: RedundancyPolicy, fields: &mut Value) {
    match policy {
        RedundancyPolicy::Replicas => fields["redundancy"] = json!("replicas"),
        RedundancyPolicy::Erasure {
            scheme,
            after_seconds,
        } => {
            fields["redundancy"] = json!(scheme.to_string());
            fields["after_seconds"] = json!(after_seconds);
        }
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
    let mut undelete = None;
    let mut placement = None;
    let mut redundancy = None;
    let mut after = None;
    for setting in settings {
        let (name, is_repeated) = match *setting {
            Setting::Undelete(seconds) => ("undelete", undelete.replace(seconds).is_some()),
            Setting::Placement(value) => ("placement", placement.replace(value).is_some()),
            Setting::Redundancy(value) => ("redundancy", redundancy.replace(value).is_some()),
            Setting::After(seconds) => ("after", after.replace(seconds).is_some()),
        };
        if is_repeated {
            return Err(UsageError::new(format!("{name} can be given only once")).into());
        }
    }
    let redundancy = redundancy_policy(redundancy, after)?;
    let apply = async |client: &Client| {
        // First, because it is the most likely to be refused.
        if let Some(policy) = redundancy {
            client.set_redundancy(dir.bytes(), policy).await?;
        }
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
        let redundancy = match client.redundancy(dir.bytes()).await {
            // Servers of the first release have no such policy.
            Err(error) if error.code == Code::NotSupported => None,
            redundancy => redundancy?,
        };
        Ok((inode, policy, is_spread, redundancy))
    };
    let (inode, policy, is_spread, redundancy) = context.with_client(ask).await?;
    let is_own = policy.undelete_from == inode;
    if context.json {
        let mut fields = json!({
            "undelete_seconds": policy.undelete,
            "undelete_inherited": !is_own,
        });
        if is_spread {
            fields["placement"] = json!("spread");
        }
        if let Some(found) = redundancy {
            redundancy_json(found.policy, &mut fields);
            fields["redundancy_inherited"] = json!(found.dir != inode);
        }
        return context.print_json(&json_object(&[("path", dir.bytes())], fields));
    }
    let origin = |is_own: bool| if is_own { "" } else { "  (inherited)" };
    let inherited = origin(is_own);
    let redundancy = redundancy.map_or(String::new(), |found| {
        let text = redundancy_text(found.policy);
        format!("{text}{}\n", origin(found.dir == inode))
    });
    let placement = if is_spread { "placement=spread\n" } else { "" };
    context.print(&format!(
        "undelete={}{inherited}\n{placement}{redundancy}",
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
            "redundancy=3",
            "redundancy=6+1",
            "after=soon",
        ] {
            assert!(setting(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_age_belongs_to_a_scheme() {
        let scheme = Redundancy::Erasure(Scheme::new(6, 3).unwrap());
        assert_eq!(setting("redundancy=6+3"), Ok(Setting::Redundancy(scheme)));
        assert_eq!(setting("after=0"), Ok(Setting::After(0)));
        let shown = |redundancy, after| {
            let policy = redundancy_policy(Some(redundancy), after).unwrap().unwrap();
            policy.map(redundancy_text)
        };
        assert_eq!(shown(scheme, None).unwrap(), "redundancy=6+3 after=7d");
        assert_eq!(shown(scheme, Some(90)).unwrap(), "redundancy=6+3 after=90s");
        assert_eq!(
            shown(Redundancy::Replicas, None).unwrap(),
            "redundancy=replicas"
        );
        assert_eq!(shown(Redundancy::Inherit, None), None);
        for redundancy in [None, Some(Redundancy::Replicas), Some(Redundancy::Inherit)] {
            assert!(redundancy_policy(redundancy, Some(90)).is_err());
        }
    }
}
