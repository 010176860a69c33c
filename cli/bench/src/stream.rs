//! `quarry bench write` and `quarry bench read`: measure throughput with large files.

use super::report::{Figure, Report, Work};
use super::{Bed, parse_positive};
use anyhow::{Result, ensure};
use bytes::Bytes;
use quarry_admin::text::format::{counted, human};
use quarry_client::transport::quic::Quic;
use quarry_client::transport::tcp::ReadTransport;
use quarry_client::{Client, Options, PublishOptions};
use quarry_command::parse::path::join;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as Task, Poll};
use tokio::io::{AsyncRead, ReadBuf};

/// The length of the random pattern that a file repeats. It exceeds the CPU caches, so that it
/// costs as much to read as real data.
const PATTERN_LEN: usize = 32 << 20;

/// Options of `bench write` and `bench read`.
#[derive(Debug, clap::Args)]
pub struct Stream {
    /// Total size, such as 512M or 4G
    #[arg(long, default_value = "1G", value_parser = parse_positive)]
    size: u64,
    /// Number of files to divide the total size among [default: one per writer]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    files: Option<u32>,
    /// Number of files transferred concurrently
    #[arg(long, visible_alias = "readers", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    writers: u32,
}

impl Stream {
    /// `bench write`.
    ///
    /// # Errors
    /// Cluster and local disk errors.
    pub(crate) async fn write(&self, bed: &Bed<'_>) -> Result<Report> {
        let limits = bed.limits(self.size).await?;
        let best = limits.write / bed.replicas as f64;
        let figure = self.write_files(bed, Some(best)).await?;
        Ok(Report {
            what: self.what("write", bed),
            figures: vec![figure],
            limits: limits.list(bed.replicas),
            notes: vec![
                "best here: the sequential write of the same bytes, shared by all copies".into(),
                bed.meter.note(),
                "p50, p99, max: a whole file, until all replicas are synced and the file is published"
                    .into(),
            ],
        })
    }

    /// `bench read`.
    ///
    /// # Errors
    /// Cluster and local disk errors.
    pub(crate) async fn read(&self, bed: &Bed<'_>) -> Result<Report> {
        let limits = bed.limits(self.size).await?;
        self.write_files(bed, None).await?;
        let best = Some(limits.cached_read);
        let options = || Options {
            same_host_reads: false,
            ..Options::default()
        };
        let file = bed.client.file();
        let quic = Quic::new(file)?.with_read_transport(ReadTransport::Quic);
        let over_quic = Client::connect_over(Arc::new(quic), file.clone(), options()).await?;
        let first = self.read_files(bed, &over_quic, "read over QUIC, first time", None);
        let mut figures = vec![first.await?];
        let cached = self.read_files(bed, &over_quic, "read over QUIC, cached", best);
        figures.push(cached.await?);
        over_quic.close().await?;

        // The first pass caches the local replicas, which may not be those that were read so far.
        let name = "read on this host, cached";
        self.read_files(bed, bed.client, "read on this host", None)
            .await?;
        let before = bed.client.same_host_len();
        let on_host = self.read_files(bed, bed.client, name, best).await?;
        let note = match bed.client.same_host_len() - before {
            0 => "read on this host: no dataserver runs here, so all data came over the network"
                .into(),
            len => {
                figures.push(on_host);
                format!(
                    "read on this host: {} was read directly from the chunk files",
                    human(len)
                )
            }
        };

        let remote = Client::connect_with(file.clone(), options()).await?;
        self.read_files(bed, &remote, "read over the network", None)
            .await?;
        let cached = self.read_files(bed, &remote, "read over the network, cached", best);
        figures.push(cached.await?);
        remote.close().await?;
        Ok(Report {
            what: self.what("read", bed),
            figures,
            limits: limits.list(bed.replicas),
            notes: vec![
                "best here: reading a local file from the page cache, without network and encryption".into(),
                note,
                "read over the network: as on other machines, over TCP where its port answers, else QUIC".into(),
                bed.meter.note(),
                "p50, p99, max: a whole file".into(),
            ],
        })
    }

    fn files(&self) -> u64 {
        u64::from(self.files.unwrap_or(self.writers))
    }

    /// The last file gets the remainder.
    fn len_of(&self, number: u64) -> u64 {
        let each = self.size / self.files();
        if number + 1 == self.files() { self.size - each * number } else { each }
    }

    fn what(&self, verb: &str, bed: &Bed<'_>) -> String {
        format!(
            "{verb} {} in {}, {} at a time, {}",
            human(self.size),
            counted(self.files(), "file", "files"),
            self.writers,
            counted(bed.replicas as u64, "copy", "copies")
        )
    }

    async fn write_files(&self, bed: &Bed<'_>, best: Option<f64>) -> Result<Figure> {
        let mut pattern = vec![0; PATTERN_LEN];
        rand::RngExt::fill(&mut rand::rng(), pattern.as_mut_slice());
        let pattern = Bytes::from(pattern);
        let client = bed.client.clone();
        let dir = Arc::new(bed.dir.clone());
        let lens: Arc<Vec<u64>> = Arc::new(
            (0..self.files())
                .map(|number| self.len_of(number))
                .collect(),
        );
        let operation = move |_, number: u64| {
            let client = client.clone();
            let dir = dir.clone();
            let pattern = pattern.clone();
            let len = lens[number as usize];
            async move {
                let path = join(&dir, format!("f{number}").as_bytes());
                let source = Pattern {
                    at: (number as usize * 4097) % pattern.len(),
                    pattern,
                    left: len,
                };
                let attr = client
                    .publish(&path, source, PublishOptions::default())
                    .await?;
                ensure!(
                    attr.size == len,
                    "wrote {len} bytes, but the stored file has {}",
                    attr.size
                );
                Ok(())
            }
        };
        let work = Work::Bytes(self.size);
        bed.meter
            .drive("write", (self.writers, self.files()), work, best, operation)
            .await
    }

    async fn read_files(
        &self,
        bed: &Bed<'_>,
        client: &Client,
        name: &str,
        best: Option<f64>,
    ) -> Result<Figure> {
        let client = client.clone();
        let dir = Arc::new(bed.dir.clone());
        let lens: Arc<Vec<u64>> = Arc::new(
            (0..self.files())
                .map(|number| self.len_of(number))
                .collect(),
        );
        let operation = move |_, number: u64| {
            let client = client.clone();
            let dir = dir.clone();
            let len = lens[number as usize];
            async move {
                let path = join(&dir, format!("f{number}").as_bytes());
                let read = client
                    .read_to(&path, &mut tokio::io::sink(), None, None)
                    .await?;
                ensure!(read == len, "short read: got {read} of {len} bytes");
                Ok(())
            }
        };
        let work = Work::Bytes(self.size);
        bed.meter
            .drive(name, (self.writers, self.files()), work, best, operation)
            .await
    }
}

/// A stream of random bytes that repeat.
struct Pattern {
    pattern: Bytes,
    at: usize,
    left: u64,
}

impl AsyncRead for Pattern {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Task<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        while self.left > 0 && buffer.remaining() > 0 {
            let run = (self.pattern.len() - self.at).min(buffer.remaining());
            let run = usize::try_from(self.left).unwrap_or(usize::MAX).min(run);
            buffer.put_slice(&self.pattern[self.at..self.at + run]);
            self.at = (self.at + run) % self.pattern.len();
            self.left -= run as u64;
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;

    #[tokio::test]
    async fn a_pattern_repeats_up_to_its_length() {
        let pattern = Bytes::from_static(b"abc");
        let mut source = Pattern {
            pattern,
            at: 1,
            left: 7,
        };
        let mut read = String::new();
        source.read_to_string(&mut read).await.unwrap();
        assert_eq!(read, "bcabcab");
    }

    #[test]
    fn file_lengths_add_up_to_the_size() {
        let stream = Stream {
            size: 1000,
            files: Some(3),
            writers: 2,
        };
        assert_eq!(
            (0..3).map(|number| stream.len_of(number)).sum::<u64>(),
            1000
        );
    }
}
