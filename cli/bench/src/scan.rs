//! `quarry bench scan`: measures reads of files that already exist.

use super::Bed;
use super::report::{Report, Work};
use anyhow::{Context as _, Result};
use quarry_admin::text::format::{counted, human};
use quarry_client::{Client, Options};
use quarry_command::parse::path::RemotePath;
use std::ffi::OsString;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Options of `bench scan`.
#[derive(Debug, clap::Args)]
pub struct Scan {
    /// Files in the cluster; name a file twice to read it twice
    #[arg(required = true, value_name = "FILE")]
    paths: Vec<OsString>,
    /// Number of files read concurrently
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    readers: u32,
    /// Read over the network, also from dataservers on this machine
    #[arg(long)]
    network: bool,
}

impl Scan {
    /// Runs the command.
    ///
    /// # Errors
    /// A file cannot be read.
    pub(crate) async fn run(&self, bed: &Bed<'_>) -> Result<Report> {
        if !self.network {
            return self.read(bed, bed.client).await;
        }
        let options = Options {
            same_host_reads: false,
            ..Options::default()
        };
        let remote = Client::connect_with(bed.client.file().clone(), options).await?;
        let report = self.read(bed, &remote).await;
        remote.close().await?;
        report
    }

    async fn read(&self, bed: &Bed<'_>, reader: &Client) -> Result<Report> {
        let paths = Arc::new(RemotePath::parse_all(&self.paths)?);
        let count = paths.len() as u64;
        let total = Arc::new(AtomicU64::new(0));
        let client = reader.clone();
        let sum = total.clone();
        let read = move |_, number: u64| {
            let client = client.clone();
            let paths = paths.clone();
            let sum = sum.clone();
            async move {
                let path = &paths[number as usize];
                let len = client
                    .read_to(path.bytes(), &mut tokio::io::sink(), None, None)
                    .await
                    .with_context(|| format!("cannot read {}", path.shown()))?;
                sum.fetch_add(len, Ordering::Relaxed);
                Ok(())
            }
        };
        let mut figure = bed
            .meter
            .drive("read", (self.readers, count), Work::Bytes(0), None, read)
            .await?;
        let total = total.load(Ordering::Relaxed);
        figure.work = Work::Bytes(total);
        Ok(Report {
            what: format!(
                "read {} in {}, {} at a time",
                human(total),
                counted(count, "file", "files"),
                self.readers
            ),
            figures: vec![figure],
            limits: Vec::new(),
            notes: vec![
                format!(
                    "{} was read directly from chunk files on this host",
                    human(reader.same_host_len())
                ),
                bed.meter.note(),
                "p50, p99, max: a whole file".into(),
            ],
        })
    }
}
