//! `quarry find`: searches directory trees with the expressions of find(1).

mod condition;
mod expression;
mod search;

use super::ls::JsonList;
use crate::context::Context;
use crate::error::UsageError;
use crate::files::glob::expand_at;
use crate::files::owners::Owners;
use crate::parse::at::At;
use crate::parse::path::RemotePath;
use anyhow::Result;
use clap::{Args, FromArgMatches};
use condition::Condition;
use expression::{Action, Expression, Lookup, Query};
use quarry_client::{Client, WalkEntry};
use quarry_common::time::Nanos;
use search::Search;
use std::cmp::Ordering;
use std::ffi::OsString;
use std::path::PathBuf;

/// Search for files, with the expressions of find(1)
///
/// Example: quarry find /logs -name '*.log' -mtime +30 -delete
///
/// Tests (N is exactly N, +N is more and -N is less):
///   -name GLOB, -iname GLOB    the last name; the i forms ignore case
///   -path GLOB, -ipath GLOB    the whole path, where * also matches /
///   -lname GLOB, -ilname GLOB  the target of a symbolic link
///   -type f|d|l|p|s|c|b        the type, or a list such as f,l
///   -size N[c|k|M|G]           the size, rounded up; 512-byte blocks without a unit
///   -empty                     an empty file or directory
///   -mtime N, -mmin N          days or minutes since the last modification
///                              (also -atime, -amin, -ctime and -cmin)
///   -newer FILE                modified later than FILE in the cluster
///   -newermt TIME              modified after TIME, such as 2026-11-20 or 3h
///   -user NAME, -group NAME    the owner or group (also -uid N and -gid N)
///   -perm MODE|-MODE|/MODE     exactly, all or any of these permissions
///   -links N                   the number of hard links
///   -true, -false
///
/// Operators: ( EXPR ), ! or -not, -a or -and, -o or -or
/// Options:   -maxdepth N, -mindepth N, -depth
/// Actions:   -print (the default), -print0, -ls, -delete, -prune, -quit
#[derive(Debug, clap::Args)]
#[command(
    verbatim_doc_comment,
    override_usage = "quarry find [OPTIONS] [PATH]... [EXPRESSION]"
)]
pub struct Find {
    #[command(flatten)]
    at: At,
    /// Starting points in the cluster (default: /), followed by the expression
    #[arg(
        value_name = "PATH",
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    words: Vec<OsString>,
}

impl Find {
    /// Runs the command.
    ///
    /// # Errors
    /// The expression is invalid, or an entry could not be read or deleted.
    pub async fn run(mut self, context: &Context) -> Result<()> {
        let Query {
            mut paths,
            mut expression,
            settings,
        } = Query::parse(&self.words, Nanos::now())?;
        let Some(context) = &self.apply_flags(&settings.flags, context)? else {
            return Ok(());
        };
        if self.at.is_set() && settings.actions.contains(&Action::Delete) {
            return Err(UsageError::new(
                "-delete cannot be used with --at: snapshots are read-only",
            )
            .into());
        }
        if paths.is_empty() {
            paths.push("/".into());
        }
        let paths = RemotePath::parse_all(&paths)?;
        let mut json = JsonList::new(context.json);
        let done = context.with_client(async |client| {
            let owners = Owners::of(client).await?;
            look_up(&mut expression, client, &owners).await?;
            let paths = expand_at(client, &self.at, &paths).await?;
            let mut search = Search::new(context, &settings, &owners, &mut json);
            for path in &paths {
                match self.top(client, path).await {
                    Ok((client, top)) => search.tree(&client, top, &expression).await?,
                    Err(error) => search.fail(error)?,
                }
                if search.has_quit() {
                    break;
                }
            }
            search.end()
        });
        let done = Box::pin(done).await;
        json.end()?;
        done
    }

    /// Applies Quarry's own flags where they follow a path, because clap leaves those among the words. Returns `None`
    /// after printing the help text.
    fn apply_flags(&mut self, flags: &[OsString], context: &Context) -> Result<Option<Context>> {
        let command = Find::augment_args(clap::Command::new("quarry find").no_binary_name(true))
            .arg(clap::arg!(--json "Print machine-readable JSON"))
            .arg(
                clap::arg!(--cluster <FILE> "Client file")
                    .value_parser(clap::value_parser!(PathBuf)),
            );
        let matches = match command.try_get_matches_from(flags) {
            Ok(matches) => matches,
            Err(error) if error.use_stderr() => {
                let text = error.to_string();
                let first = text.lines().next().unwrap_or_default();
                return Err(UsageError::new(first.trim_start_matches("error: ")).into());
            }
            Err(help) => return Ok(help.print().map(|()| None)?),
        };
        let at = At::from_arg_matches(&matches)?;
        if at.is_set() {
            self.at = at;
        }
        let mut context = context.clone();
        context.json |= matches.get_flag("json");
        context.cluster = matches
            .get_one::<PathBuf>("cluster")
            .cloned()
            .or(context.cluster);
        Ok(Some(context))
    }

    async fn top(&self, client: &Client, path: &RemotePath) -> Result<(Client, WalkEntry)> {
        let client = self.at.client(client, path).await?;
        let top = WalkEntry::top(path.bytes(), client.lstat(path.bytes()).await?);
        Ok((client, top))
    }
}

/// Replaces the tests that name a file, user or group with conditions.
async fn look_up(expression: &mut Expression, client: &Client, owners: &Owners) -> Result<()> {
    let condition = match expression {
        Expression::All(terms) | Expression::Any(terms) => {
            for term in terms {
                Box::pin(look_up(term, client, owners)).await?;
            }
            return Ok(());
        }
        Expression::Not(inner) => return Box::pin(look_up(inner, client, owners)).await,
        Expression::Lookup(Lookup::Newer(clock, path)) => {
            let client = client.for_path(path.bytes()).await?;
            Condition::newer(*clock, client.lstat(path.bytes()).await?.mtime)
        }
        Expression::Lookup(Lookup::User(name)) => {
            let uid = name
                .parse()
                .or_else(|_| owners.user(name).map(|(uid, _)| uid.0))?;
            Condition::Number(|attr| attr.uid.0.into(), Ordering::Equal, uid.into())
        }
        Expression::Lookup(Lookup::Group(name)) => {
            let gid = name
                .parse()
                .or_else(|_| owners.group(name).map(|gid| gid.0))?;
            Condition::Number(|attr| attr.gid.0.into(), Ordering::Equal, gid.into())
        }
        _ => return Ok(()),
    };
    *expression = Expression::Holds(condition);
    Ok(())
}
