//! `quarry touch`: creates empty files and sets times.

use crate::commands::for_each;
use crate::context::Context;
use crate::files::glob::expand;
use crate::os::umask::new_mode;
use crate::parse::path::RemotePath;
use crate::parse::value;
use anyhow::Result;
use clap::ArgAction;
use quarry_client::Client;
use quarry_common::Code;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{SetAttr, SetTime};
use std::ffi::OsString;

/// Set the times of files, and create those that are missing
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true, args_override_self = true)]
pub struct Touch {
    /// Change only the access time
    #[arg(short = 'a')]
    access: bool,
    /// Change only the modification time
    #[arg(short = 'm')]
    modification: bool,
    /// Do not create missing files
    #[arg(short = 'c', long)]
    no_create: bool,
    /// Change a symbolic link instead of its target
    #[arg(short = 'h', long)]
    no_dereference: bool,
    /// Use this time instead of now, such as '2026-11-20 10:00' or '3 days ago'
    #[arg(short, long, value_name = "TIME", value_parser = value::any_time, allow_hyphen_values = true, group = "time")]
    date: Option<Nanos>,
    #[arg(help = "Use this local time, written as [[CC]YY]MMDDhhmm[.ss]")]
    #[arg(short = 't', value_name = "STAMP", value_parser = parse_stamp, group = "time")]
    stamp: Option<Nanos>,
    /// Use the times of this file in the cluster
    #[arg(short, long, value_name = "FILE", group = "time")]
    reference: Option<OsString>,
    /// Print help
    #[arg(long, action = ArgAction::Help)]
    help: Option<bool>,
    /// Files in the cluster
    #[arg(required = true, value_name = "FILE")]
    paths: Vec<OsString>,
}

/// Parses the format of POSIX, in which the years 69 to 99 are of the 20th century.
fn parse_stamp(text: &str) -> Result<Nanos, String> {
    let (digits, seconds) = text.split_once('.').unwrap_or((text, "00"));
    let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let (year, rest) = match digits.len() {
        _ if !is_number(digits) || !is_number(seconds) || seconds.len() != 2 => None,
        8 => Some((jiff::ZonedDateTime::now().year().to_string(), digits)),
        10 if digits >= "69" => Some((format!("19{}", &digits[..2]), &digits[2..])),
        10 => Some((format!("20{}", &digits[..2]), &digits[2..])),
        12 => Some((digits[..4].to_owned(), &digits[4..])),
        _ => None,
    }
    .ok_or("expected [[CC]YY]MMDDhhmm[.ss], such as 202611201000")?;
    let [month, day, hour, minute] = [0, 2, 4, 6].map(|at| &rest[at..at + 2]);
    value::any_time(&format!("{year}-{month}-{day}T{hour}:{minute}:{seconds}"))
}

impl Touch {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        let reference = self.reference.as_ref().map(RemotePath::parse).transpose()?;
        context
            .with_client(async |client| {
                let given = self.date.or(self.stamp).map_or(SetTime::Now, SetTime::To);
                let (atime, mtime) = match &reference {
                    Some(path) => {
                        let attr = if self.no_dereference {
                            client.lstat(path.bytes()).await?
                        } else {
                            client.stat(path.bytes()).await?
                        };
                        (SetTime::To(attr.atime), SetTime::To(attr.mtime))
                    }
                    None => (given, given),
                };
                let set = SetAttr {
                    atime: (self.access || !self.modification).then_some(atime),
                    mtime: (self.modification || !self.access).then_some(mtime),
                    ..SetAttr::default()
                };
                let paths = expand(client, &paths).await?;
                for_each(context, &paths, async |path| {
                    self.touch(client, path, &set).await
                })
                .await
            })
            .await
    }

    async fn touch(&self, client: &Client, path: &RemotePath, set: &SetAttr) -> Result<()> {
        match client
            .set_attr(path.bytes(), !self.no_dereference, set.clone())
            .await
        {
            Err(error) if error.code == Code::NotFound && self.no_create => Ok(()),
            Err(error) if error.code == Code::NotFound && !self.no_dereference => {
                client.create(path.bytes(), new_mode(0o666), false).await?;
                Ok(client
                    .set_attr(path.bytes(), true, set.clone())
                    .await
                    .map(drop)?)
            }
            done => Ok(done.map(drop)?),
        }
    }
}
