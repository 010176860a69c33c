//! `quarry head`: prints the start of files.

use crate::commands::for_each;
use crate::context::Context;
use crate::files::excerpt::{Contents, Count, HeaderFlags, Headers, operands, parse_count};
use crate::files::glob::expand_at;
use crate::parse::at::At;
use anyhow::Result;
use std::ffi::OsString;

/// Print the first lines of files
#[derive(Debug, clap::Args)]
#[command(args_override_self = true)]
pub struct Head {
    /// Print N lines, or with -N all but the last N [default: 10]
    #[arg(short = 'n', long, value_name = "N", value_parser = parse_count, allow_hyphen_values = true)]
    lines: Option<Count>,
    /// Print SIZE bytes, or with -SIZE all but the last SIZE
    #[arg(short = 'c', long, value_name = "SIZE", value_parser = parse_count, allow_hyphen_values = true, overrides_with = "lines")]
    bytes: Option<Count>,
    #[command(flatten)]
    headers: HeaderFlags,
    #[command(flatten)]
    at: At,
    /// Files in the cluster
    #[arg(required = true, value_name = "FILE", allow_negative_numbers = true)]
    paths: Vec<OsString>,
}

impl Head {
    /// Runs the command.
    ///
    /// # Errors
    /// A file cannot be read, or standard output cannot be written.
    pub async fn run(self, context: &Context) -> Result<()> {
        let (unit, count, paths) = operands(self.lines, self.bytes, &self.paths)?;
        context
            .with_client(async |client| {
                let paths = expand_at(client, &self.at, &paths).await?;
                let mut headers = Headers::new(self.headers, paths.len());
                let mut index = 0;
                for_each(context, &paths, async |path| {
                    index += 1;
                    let client = self.at.client(client, path).await?;
                    let attr = client.stat(path.bytes()).await?;
                    let contents = Contents::open(&client, attr, path.shown()).await?;
                    let end = match count.sign {
                        Some('-') => contents.start_of_last(unit, count.number).await?,
                        _ => contents.end_of_first(unit, count.number).await?,
                    };
                    headers.show(context, index, path)?;
                    contents.print(0..end).await.map(drop)
                })
                .await
            })
            .await
    }
}
