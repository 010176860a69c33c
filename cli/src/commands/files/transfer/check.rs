//! `quarry check`: compares a local tree with one in the cluster.

use crate::context::Context;
use crate::error::{Reported, report_one};
use crate::output::format::{counted, grouped, kind_word};
use crate::parse::at::At;
use crate::parse::exclude::Excludes;
use crate::parse::location::{Operand, with_clients};
use crate::parse::path::{RemotePath, json_object};
use anyhow::Result;
use quarry_client::{CheckEvent, CheckMismatch, CheckOptions, CheckReport};
use quarry_common::note;
use quarry_common::wire::meta::FileKind;
use serde_json::json;
use std::ffi::OsString;
use std::io::Write;

/// Compare a local tree with one in the cluster
///
/// Compares names, types, contents and link targets, but not modes, owners or times.
/// Prints each difference, and exits with 0 only if there is none.
///
/// REMOTE is a path in the cluster or a quarry:///path URL. If the first operand is a
/// URL, the operands are read as 'quarry sync' reads them.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Check {
    /// Compare the sizes of files instead of reading them
    #[arg(long)]
    size_only: bool,
    /// Ignore entries that only the second tree has
    #[arg(long)]
    one_way: bool,
    #[command(flatten)]
    excludes: Excludes,
    #[command(flatten)]
    at: At,
    /// The local file or directory
    local: OsString,
    /// The file or directory in the cluster
    remote: OsString,
}

impl Check {
    /// Runs the command.
    ///
    /// # Errors
    /// The trees differ, or they could not be compared completely.
    pub async fn run(self, context: &Context) -> Result<()> {
        let first = Operand::parse(&self.local)?;
        let second = if first.is_local() && !RemotePath::is_url(&self.remote) {
            Operand::Remote(RemotePath::parse(&self.remote)?)
        } else {
            Operand::parse(&self.remote)?
        };
        let mut options = CheckOptions::default();
        options.size_only = self.size_only;
        options.one_way = self.one_way;
        options.exclude = self.excludes.filter()?;
        let mut output = Output {
            context,
            sides: match (first.is_local(), second.is_local()) {
                (true, _) => ["local", "remote"],
                (false, true) => ["remote", "local"],
                (false, false) => ["first", "second"],
            },
            listed: 0,
            failure: None,
        };
        let done = with_clients(context, [&first, &second], async |client, other| {
            // The snapshot is that of the first path in the cluster.
            let live = At::default();
            let second_at = if first.is_local() { &self.at } else { &live };
            let first = first.locate(client, &self.at).await?;
            let second = second.locate(other, second_at).await?;
            let found = |event: CheckEvent<'_>| output.handle(event);
            Ok(quarry_client::check(&first, &second, &options, found).await?)
        });
        let done = Box::pin(done).await;
        if done.is_err() && context.json && output.listed > 0 {
            output.write(b"\n]}\n");
        }
        output.finish(&done?)
    }
}

/// The differences on standard output. A write error, even a closed pipe, must not turn the result into a success.
struct Output<'a> {
    context: &'a Context,
    sides: [&'static str; 2],
    listed: u64,
    failure: Option<std::io::Error>,
}

impl Output<'_> {
    fn handle(&mut self, event: CheckEvent<'_>) {
        let (path, mismatch) = match event {
            CheckEvent::Differs(path, mismatch) => (path, mismatch),
            CheckEvent::Failed(_, error) => {
                return report_one(self.context.command, &error.clone().into());
            }
        };
        let [first, second] = self.sides;
        let both = |one: String, other: String| format!(" ({first} {one}, {second} {other})");
        let slash = |kind| if kind == FileKind::Directory { "/" } else { "" }.to_owned();
        let (word, detail, mut fields) = match mismatch {
            CheckMismatch::Missing(kind) => (
                format!("only {first}"),
                slash(kind),
                json!({ "kind": kind_word(kind) }),
            ),
            CheckMismatch::Extra(kind) => (
                format!("only {second}"),
                slash(kind),
                json!({ "kind": kind_word(kind) }),
            ),
            CheckMismatch::Kind(one, other) => {
                let (one, other) = (kind_word(one), kind_word(other));
                (
                    "kind differs".into(),
                    both(one.into(), other.into()),
                    json!({ first: one, second: other }),
                )
            }
            CheckMismatch::Size(one, other) => (
                "size differs".into(),
                both(grouped(one), grouped(other)),
                json!({ first: one, second: other }),
            ),
            CheckMismatch::Contents => ("contents differ".into(), String::new(), json!({})),
            CheckMismatch::LinkTarget => ("target differs".into(), String::new(), json!({})),
        };
        let line = if self.context.json {
            let key = word
                .trim_end_matches(" differs")
                .trim_end_matches(" differ");
            fields["difference"] = key.replace(' ', "_").into();
            let head = if self.listed == 0 { "{\"differences\":[" } else { "," };
            format!("{head}\n{}", json_object(&[("path", path)], fields)).into_bytes()
        } else {
            [
                word.as_bytes(),
                b": ",
                &self.context.name(path),
                detail.as_bytes(),
                b"\n",
            ]
            .concat()
        };
        self.listed += 1;
        self.write(&line);
    }

    fn write(&mut self, bytes: &[u8]) {
        if self.failure.is_none() {
            let mut out = std::io::stdout();
            self.failure = out.write_all(bytes).and_then(|()| out.flush()).err();
        }
    }

    fn finish(mut self, report: &CheckReport) -> Result<()> {
        let is_equal = report.differences + report.failed == 0;
        if self.context.json {
            let totals = json!({
                "equal": is_equal,
                "matching": report.equal,
                "different": report.differences,
                "failed": report.failed,
            });
            let head = if self.listed == 0 { "{\"differences\":[]," } else { "\n]," };
            self.write(format!("{head}{}\n", &totals.to_string()[1..]).as_bytes());
        } else if self.context.terminal || !is_equal {
            let failed = match report.failed {
                0 => String::new(),
                failed => format!(", {} could not be compared", grouped(failed)),
            };
            let differences = counted(report.differences, "difference", "differences");
            note!(
                "{differences}, {}{failed}",
                counted(report.equal, "equal file", "equal files")
            );
        }
        match (is_equal, self.failure) {
            (false, _) => Err(Reported.into()),
            (true, Some(error)) => {
                Err(anyhow::Error::from(error).context("cannot write to standard output"))
            }
            (true, None) => Ok(()),
        }
    }
}
