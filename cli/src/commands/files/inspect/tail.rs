//! `quarry tail`: prints the end of files, and follows them as they grow.

use crate::context::Context;
use crate::error::{Failures, is_fatal};
use crate::files::excerpt::{Contents, Count, HeaderFlags, Headers, Unit, operands, parse_count};
use crate::files::glob::expand_at;
use crate::parse::at::At;
use crate::parse::path::RemotePath;
use crate::parse::value;
use anyhow::{Result, bail};
use quarry_client::Client;
use quarry_common::Code;
use quarry_common::ids::InodeId;
use quarry_common::note;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::ffi::OsString;
use std::time::Duration;

/// Print the last lines of files, and optionally what is appended to them
#[derive(Debug, clap::Args)]
#[command(args_override_self = true)]
pub struct Tail {
    /// Print N lines, or with +N everything from line N [default: 10]
    #[arg(short = 'n', long, value_name = "N", value_parser = parse_count, allow_hyphen_values = true)]
    lines: Option<Count>,
    /// Print SIZE bytes, or with +SIZE everything from that byte
    #[arg(short = 'c', long, value_name = "SIZE", value_parser = parse_count, allow_hyphen_values = true, overrides_with = "lines")]
    bytes: Option<Count>,
    /// Keep printing what is appended, even if the file is renamed
    #[arg(short, long, conflicts_with = "at")]
    follow: bool,
    /// Like -f, but wait for a missing file and switch to one that replaces it
    #[arg(short = 'F', long, conflicts_with = "at")]
    follow_name: bool,
    /// Time between checks for new data
    #[arg(short, long, value_name = "SECONDS", default_value = "0.5", value_parser = value::seconds)]
    sleep_interval: Duration,
    #[command(flatten)]
    headers: HeaderFlags,
    #[command(flatten)]
    at: At,
    /// Files in the cluster
    #[arg(required = true, value_name = "FILE", allow_negative_numbers = true)]
    paths: Vec<OsString>,
}

/// A file and the offset up to which it has been printed.
type Position = (InodeId, u64);

/// One operand that is being followed.
struct Followed<'a> {
    index: usize,
    path: &'a RemotePath,
    /// `None` while `-F` waits for the file.
    position: Option<Position>,
}

impl Tail {
    /// Runs the command.
    ///
    /// # Errors
    /// A file cannot be read, or standard output cannot be written.
    pub async fn run(self, context: &Context) -> Result<()> {
        let (unit, count, paths) = operands(self.lines, self.bytes, &self.paths)?;
        context
            .with_transfer_client(async |client| {
                let paths = expand_at(client, &self.at, &paths).await?;
                let mut printer = Printer {
                    context,
                    headers: Headers::new(self.headers, paths.len()),
                };
                let mut failures = Failures::new(context.command);
                let mut followed = Vec::new();
                for (index, path) in paths.iter().enumerate() {
                    let mut file = Followed {
                        index,
                        path,
                        position: None,
                    };
                    let printed = async {
                        let client = self.at.client(client, path).await?;
                        printer.last(&client, &mut file, unit, count).await
                    };
                    match printed.await {
                        Err(error) if is_fatal(&error) => return Err(error),
                        Err(error) => failures.report(&error),
                        Ok(()) => {}
                    }
                    if self.follow_name || (self.follow && file.position.is_some()) {
                        followed.push(file);
                    }
                }
                while !followed.is_empty() && !is_output_closed() {
                    tokio::time::sleep(self.sleep_interval).await;
                    for mut file in std::mem::take(&mut followed) {
                        match printer.appended(client, &mut file, self.follow_name).await {
                            Ok(()) => followed.push(file),
                            Err(error) if is_fatal(&error) => return Err(error),
                            Err(error) => failures.report(&error),
                        }
                    }
                }
                failures.end()
            })
            .await
    }
}

/// Whether the reader of a pipe is gone, which ends `tail -f FILE | grep -m1 WORD`.
fn is_output_closed() -> bool {
    let out = std::io::stdout();
    let mut watched = [PollFd::new(&out, PollFlags::empty())];
    poll(&mut watched, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}

struct Printer<'a> {
    context: &'a Context,
    headers: Headers,
}

impl Printer<'_> {
    async fn last(
        &mut self,
        client: &Client,
        file: &mut Followed<'_>,
        unit: Unit,
        count: Count,
    ) -> Result<()> {
        let attr = client.stat(file.path.bytes()).await?;
        let contents = Contents::open(client, attr, file.path.shown()).await?;
        let start = match count.sign {
            Some('+') => {
                contents
                    .end_of_first(unit, count.number.saturating_sub(1))
                    .await?
            }
            _ => contents.start_of_last(unit, count.number).await?,
        };
        self.print(file, &contents, start).await
    }

    async fn appended(
        &mut self,
        client: &Client,
        file: &mut Followed<'_>,
        by_name: bool,
    ) -> Result<()> {
        let shown = file.path.shown();
        // The name is looked up first, so that all of a rotated file is printed before its replacement.
        let named = if by_name { Some(client.stat(file.path.bytes()).await) } else { None };
        if let Some((inode, offset)) = file.position {
            match client.stat_inode(inode).await {
                Ok(attr) if attr.size == offset => {}
                Ok(attr) => {
                    let contents = Contents::open(client, attr, shown.clone()).await?;
                    let is_truncated = contents.attr.size < offset;
                    if is_truncated {
                        note!("quarry: tail: {shown}: file truncated");
                    }
                    self.print(file, &contents, if is_truncated { 0 } else { offset })
                        .await?;
                }
                Err(error) if is_gone(error.code) && by_name => {
                    // `named` may still be this file, so the next poll looks again.
                    file.position = None;
                    return Ok(());
                }
                Err(error) if is_gone(error.code) => {
                    bail!("{shown}: the file was removed or replaced: use -F to follow its name")
                }
                Err(error) => return Err(error.context(shown).into()),
            }
        }
        let Some(named) = named else {
            return Ok(());
        };
        match named {
            Ok(attr) if file.position.is_some_and(|(inode, _)| inode == attr.inode) => Ok(()),
            Ok(attr) => {
                note!("quarry: tail: {shown}: following the new file");
                let contents = Contents::open(client, attr, shown).await?;
                self.print(file, &contents, 0).await
            }
            Err(error) if is_gone(error.code) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    async fn print(
        &mut self,
        file: &mut Followed<'_>,
        contents: &Contents,
        start: u64,
    ) -> Result<()> {
        self.headers.show(self.context, file.index, file.path)?;
        let written = contents.print(start..contents.attr.size).await?;
        file.position = Some((contents.attr.inode, start + written));
        Ok(())
    }
}

fn is_gone(code: Code) -> bool {
    matches!(code, Code::NotFound | Code::NotDirectory | Code::Stale)
}
