//! `quarry bench rename`: measures the latency of a rename that involves one, two or three metadata shards.

use super::Bed;
use super::report::{Report, Work};
use anyhow::Result;
use quarry_admin::text::format::counted;
use quarry_command::parse::path::join;
use quarry_common::Code;
use quarry_common::ids::ShardId;
use quarry_common::wire::meta::RenameMode;

/// The directories that the files move through: the name of the figure, and the shard. The inodes stay in the first
/// shard, so the last move involves that and the shards of both directories.
const MOVES: [(&str, ShardId); 3] = [
    ("rename in one shard", ShardId::FIRST),
    ("rename across two shards", ShardId(1)),
    ("rename across three shards", ShardId(2)),
];

/// Options of `bench rename`.
#[derive(Debug, clap::Args)]
pub struct Rename {
    /// Number of files
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    count: u64,
}

fn name_of(number: u64) -> Vec<u8> {
    format!("f{number}").into_bytes()
}

impl Rename {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster errors.
    pub(crate) async fn run(&self, bed: &Bed<'_>) -> Result<Report> {
        let client = bed.client;
        let start = join(&bed.dir, b"start");
        let mut from = client
            .mkdir_in_shard(&start, 0o700, ShardId::FIRST)
            .await?
            .inode;
        for number in 0..self.count {
            client
                .create_in(from, &name_of(number), 0o600, true)
                .await?;
        }
        let mut figures = Vec::new();
        let mut notes = vec![bed.meter.note()];
        for (name, shard) in MOVES {
            let path = join(&bed.dir, format!("shard-{shard}").as_bytes());
            let to = match client.mkdir_in_shard(&path, 0o700, shard).await {
                Err(error) if error.code == Code::Invalid => {
                    notes.push(format!(
                        "the cluster has no shard {shard}: 'quarry shard add' adds one"
                    ));
                    break;
                }
                made => made?.inode,
            };
            let client = client.clone();
            let rename = move |_, number| {
                let client = client.clone();
                let name = name_of(number);
                async move {
                    let renamed =
                        client.rename_in((from, &name), (to, &name), RenameMode::NoReplace);
                    Ok(renamed.await?)
                }
            };
            let work = Work::Operations(self.count);
            figures.push(
                bed.meter
                    .drive(name, (1, self.count), work, None, rename)
                    .await?,
            );
            from = to;
        }
        Ok(Report {
            what: format!(
                "{}, renamed one at a time",
                counted(self.count, "file", "files")
            ),
            figures,
            limits: Vec::new(),
            notes,
        })
    }
}
