//! `quarry convert`: shows and paces the conversion to erasure coding, and converts data back.

use crate::commands::files::attributes::policy::{redundancy_json, redundancy_text};
use crate::context::Context;
use crate::output::format::{counted, human};
use crate::parse::path::{RemotePath, escaped, json_object};
use anyhow::{Result, bail};
use clap::{Subcommand, ValueEnum};
use quarry_client::Client;
use quarry_common::note;
use quarry_common::wire::meta::convert::{ConvertState, ConvertStatus, DirectoryPolicy, Skipped};
use serde_json::{Value, json};
use std::ffi::OsString;
use std::time::Duration;

/// The interval between checks while waiting.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// Show the progress of erasure coding, or convert data back to replicas
///
/// Cold data is converted in the background once its directory has a policy: see 'quarry policy set'.
///
/// With --to replicas, the files below DIR are converted back. DIR gets the policy redundancy=replicas, and the
/// directories below it lose their own redundancy policies. Only an admin may do this.
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    override_usage = "quarry convert status\n       quarry convert pace <PERCENT>\n       quarry convert <DIR> --to replicas [--wait]"
)]
pub struct Convert {
    #[command(subcommand)]
    action: Option<Action>,
    /// Directory in the cluster
    #[arg(required = true)]
    dir: Option<OsString>,
    /// The form to convert it to. Only a policy converts to erasure coding
    #[arg(long, required = true, value_name = "FORM")]
    to: Option<Form>,
    /// Wait until all of it is converted
    #[arg(long)]
    wait: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Form {
    /// Whole copies
    Replicas,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the policies, the progress, the space saved and the data that is skipped
    Status,
    /// Set how fast data is converted while clients are active
    ///
    /// A disk under heavy client load converts data for this share of the time. The share grows as its load falls, up
    /// to full speed without clients. A higher pace finishes sooner and slows clients more. The default is 10%, and 0
    /// pauses conversion.
    Pace {
        /// From 0 to 100, with or without '%'
        #[arg(value_parser = parse_pace)]
        percent: u8,
    },
}

fn parse_pace(text: &str) -> Result<u8, &'static str> {
    let text = text.trim();
    let number = text.strip_suffix('%').unwrap_or(text).trim_end();
    let percent = number.parse().ok().filter(|percent| *percent <= 100);
    percent.ok_or("the pace must be a whole percentage from 0 to 100")
}

impl Convert {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster errors; with `--wait`, conversion is paused.
    pub async fn run(self, context: &Context) -> Result<()> {
        match (self.action, self.dir, self.to) {
            (Some(Action::Pace { percent }), ..) => set_pace(context, percent).await,
            (None, Some(dir), Some(Form::Replicas)) => {
                to_replicas(context, &RemotePath::parse(&dir)?, self.wait).await
            }
            _ => status(context).await,
        }
    }
}

async fn set_pace(context: &Context, percent: u8) -> Result<()> {
    let set = async |client: &Client| Ok(client.set_convert_pace(percent).await?);
    context.ask(set).await?;
    if context.json {
        context.print_json(&json!({ "pace_percent": percent }))
    } else {
        context.print(&(pace_text(percent) + "\n"))
    }
}

fn pace_text(percent: u8) -> String {
    match percent {
        0 => "conversion is paused: 'quarry convert pace 10' continues it".into(),
        _ => format!("conversion takes {percent}% of the time on busy disks, and more on others"),
    }
}

async fn to_replicas(context: &Context, dir: &RemotePath, wait: bool) -> Result<()> {
    let convert = async |client: &Client| {
        client.convert_to_replicas(dir.bytes()).await?;
        if wait {
            wait_for_replicas(client, dir).await?;
        }
        Ok(())
    };
    context.with_transfer_client(convert).await?;
    if context.json {
        let fields = json!({ "to": "replicas", "done": wait });
        return context.print_json(&json_object(&[("path", dir.bytes())], fields));
    }
    context.print(&if wait {
        format!("{} is stored as replicas\n", dir.shown())
    } else {
        format!(
            "converting {} to replicas: 'quarry convert status' shows the progress\n",
            dir.shown()
        )
    })
}

/// Waits until the request is done. The servers retry every failure, so those are only shown.
async fn wait_for_replicas(client: &Client, dir: &RemotePath) -> Result<()> {
    let inode = client.stat(dir.bytes()).await?.inode;
    let mut reported = None;
    loop {
        let status = client.convert_status().await?;
        if !status.converting_back.contains(&inode) {
            return Ok(());
        }
        if matches!(status.state, ConvertState::Paused | ConvertState::Held) {
            bail!("{}: {}", dir.shown(), state_text(&status));
        }
        if let Some(error) = status
            .last_error
            .filter(|new| reported.as_ref() != Some(new))
        {
            note!("retrying after an error: {error}");
            reported = Some(error);
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

/// A policy with the path of its directory.
type Listed = (Vec<u8>, DirectoryPolicy);

async fn status(context: &Context) -> Result<()> {
    let ask = async |client: &Client| {
        let status = client.convert_status().await?;
        let mut listed: Vec<Listed> = Vec::new();
        for policy in &status.policies {
            listed.extend(
                client
                    .policy_path(policy)
                    .await?
                    .map(|path| (path, *policy)),
            );
        }
        listed.sort_by(|a, b| a.0.cmp(&b.0));
        Ok((status, client.convert_skipped().await?, listed))
    };
    let (status, skipped, listed) = Box::pin(context.ask(ask)).await?;
    if context.json {
        context.print_json(&to_json(&status, skipped, &listed))
    } else {
        context.print(&to_text(&status, skipped, &listed))
    }
}

fn state_text(status: &ConvertStatus) -> String {
    match status.state {
        ConvertState::Idle => "idle".into(),
        ConvertState::Converting if status.due_bytes == 0 => "looking for data to convert".into(),
        ConvertState::Converting => format!("converting, about {} left", human(status.due_bytes)),
        ConvertState::Paused => pace_text(0),
        ConvertState::Held => "conversion waits for 'quarry metaserver confirm-restore'".into(),
    }
}

/// One line for each reason that applies.
fn skipped_lines(skipped: Option<Skipped>) -> Vec<String> {
    let Some(skipped) = skipped else {
        return vec!["not counted yet".into()];
    };
    let reasons = [
        (skipped.small_files, "in files below 4 MiB"),
        (
            skipped.shared_chunks,
            "in short chunks that are shared: combining would duplicate them",
        ),
        (
            skipped.isolated_chunks,
            "in isolated short chunks: fragments would take more space",
        ),
    ];
    let applying = reasons.into_iter().filter(|(bytes, _)| *bytes > 0);
    applying
        .map(|(bytes, why)| format!("{} {why}", human(bytes)))
        .collect()
}

fn to_text(status: &ConvertStatus, skipped: Option<Skipped>, listed: &[Listed]) -> String {
    let converted = format!(
        "{} in {}, stored in {}",
        human(status.converted_bytes),
        counted(status.converted_chunks, "chunk", "chunks"),
        human(status.fragment_bytes)
    );
    let mut lines = vec![
        ("state", state_text(status)),
        ("converted", converted),
        ("saved", human(status.saved_bytes)),
    ];
    if status.waiting_bytes > 0 {
        let waiting = human(status.waiting_bytes);
        lines.push(("waiting", format!("{waiting} is too young or still in use")));
    }
    lines.extend(
        skipped_lines(skipped)
            .into_iter()
            .map(|line| ("skipped", line)),
    );
    if status.failed_chunks > 0 {
        let failed = counted(status.failed_chunks, "chunk", "chunks");
        lines.push(("failed", format!("{failed}, which the next pass retries")));
    }
    lines.extend(status.last_error.clone().map(|error| ("error", error)));
    if status.pace_percent > 0 {
        lines.push(("pace", pace_text(status.pace_percent)));
    }
    for (path, policy) in listed {
        let mut line = format!("{}  {}", escaped(path), redundancy_text(policy.policy));
        if status.converting_back.contains(&policy.dir) {
            line.push_str("  (converting back)");
        }
        lines.push(("policy", line));
    }
    if status.policies.is_empty() {
        let hint = "none: set one with 'quarry policy set DIR redundancy=6+3 after=7d'";
        lines.push(("policy", hint.into()));
    }
    let line = |(name, text): &(&str, String)| format!("{name:<10} {text}\n");
    lines.iter().map(line).collect()
}

fn to_json(status: &ConvertStatus, skipped: Option<Skipped>, listed: &[Listed]) -> Value {
    let policy = |(path, policy): &Listed| {
        let mut fields = json!({ "converting_back": status.converting_back.contains(&policy.dir) });
        redundancy_json(policy.policy, &mut fields);
        json_object(&[("path", path.as_slice())], fields)
    };
    json!({
        "state": match status.state {
            ConvertState::Idle => "idle",
            ConvertState::Converting => "converting",
            ConvertState::Paused => "paused",
            ConvertState::Held => "held",
        },
        "pace_percent": status.pace_percent,
        "converted_chunks": status.converted_chunks,
        "converted_bytes": status.converted_bytes,
        "fragment_bytes": status.fragment_bytes,
        "saved_bytes": status.saved_bytes,
        "due_bytes": status.due_bytes,
        "waiting_bytes": status.waiting_bytes,
        "skipped_bytes": skipped.map(Skipped::total),
        "skipped": skipped.map(|skipped| Value::from_iter(skipped.by_reason())),
        "failed_chunks": status.failed_chunks,
        "last_error": status.last_error,
        "policies": listed.iter().map(policy).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use crate::args::Arguments;
    use clap::Parser;

    #[test]
    fn a_directory_needs_a_form_and_a_pace_is_a_percentage() {
        let parses = |line: &str| {
            let words = ["quarry", "convert"].into_iter();
            Arguments::try_parse_from(words.chain(line.split_whitespace())).is_ok()
        };
        for good in [
            "status",
            "status --json",
            "pace 0",
            "pace 100%",
            "/a --to replicas",
            "--to replicas /a --wait",
        ] {
            assert!(parses(good), "{good}");
        }
        for bad in ["", "/a", "--to replicas", "/a --to 6+3", "pace 101", "pace"] {
            assert!(!parses(bad), "{bad}");
        }
    }
}
