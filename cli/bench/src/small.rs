//! `quarry bench small`: measures writes and reads of small files.

use super::report::{Report, Work};
use super::{Bed, Callers, parse_positive};
use anyhow::{Result, ensure};
use quarry_admin::text::format::{counted, human};
use quarry_client::PublishOptions;
use quarry_command::parse::path::join;
use std::sync::Arc;

/// Options of `bench small`.
#[derive(Debug, clap::Args)]
pub struct Small {
    /// Number of files
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    files: u64,
    /// Size of each file
    #[arg(long, default_value = "4K", value_parser = parse_positive)]
    size: u64,
    /// Number of clients, each with its own connections and session
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
    clients: u32,
    /// Concurrent files per client
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u32).range(1..=1024))]
    callers: u32,
}

impl Small {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster and local disk errors.
    pub(crate) async fn run(&self, bed: &Bed<'_>) -> Result<Report> {
        let limits = bed.limits(64 << 20).await?;
        let callers = Callers {
            clients: self.clients,
            each: self.callers,
        };
        let clients = bed.clients(callers.clients).await?;
        for caller in 0..callers.count() {
            bed.client
                .mkdir(&join(&bed.dir, format!("d{caller}").as_bytes()), 0o700)
                .await?;
        }
        let mut data = vec![0; usize::try_from(self.size)?];
        rand::RngExt::fill(&mut rand::rng(), data.as_mut_slice());
        let data = Arc::new(data);
        let path = {
            let dir = Arc::new(bed.dir.clone());
            let directories = u64::from(callers.count());
            move |number: u64| {
                join(
                    &dir,
                    format!("d{}/f{number}", number % directories).as_bytes(),
                )
            }
        };
        let amount = (callers.count(), self.files);
        let work = Work::Operations(self.files);
        let writers = clients.clone();
        let path_of = path.clone();
        let write = move |caller, number| {
            let client = writers.of(caller).clone();
            let data = data.clone();
            let path = path_of(number);
            async move {
                client
                    .publish(&path, data.as_slice(), PublishOptions::default())
                    .await?;
                Ok(())
            }
        };
        let written = bed
            .meter
            .drive("write", amount, work, Some(limits.syncs), write)
            .await?;
        let readers = clients.clone();
        let size = self.size;
        let read = move |caller, number| {
            let client = readers.of(caller).clone();
            let path = path(number);
            async move {
                let len = client
                    .read_to(&path, &mut tokio::io::sink(), None, None)
                    .await?;
                ensure!(len == size, "short read: got {len} of {size} bytes");
                Ok(())
            }
        };
        let read = bed.meter.drive("read", amount, work, None, read).await?;
        clients.close().await?;
        Ok(Report {
            what: format!(
                "{} of {}, {}, {}",
                counted(self.files, "file", "files"),
                human(self.size),
                callers.text(),
                counted(bed.replicas as u64, "copy", "copies")
            ),
            figures: vec![written, read],
            limits: limits.list(bed.replicas),
            notes: vec![
                "best here: local appends of 4 KiB, each synced before the next; many files that share a sync can be faster".into(),
                bed.meter.note(),
            ],
        })
    }
}
