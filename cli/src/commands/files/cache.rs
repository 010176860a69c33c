//! `quarry cache warm`: fills the local disk cache that mounts and libraries read from.

use crate::context::Context;
use crate::error::{Failures, UsageError};
use crate::files::glob::expand_at;
use crate::files::walk::walk;
use crate::parse::at::At;
use crate::parse::path::RemotePath;
use anyhow::{Context as _, Result};
use quarry_client::{CacheSpace, Client, ClientFile, Options};
use quarry_common::size::format_size;
use quarry_common::wire::meta::{Attr, FileKind};
use quarry_mount::CacheDir;
use serde_json::json;
use std::ffi::OsString;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

/// The files that are read at once.
const JOBS: usize = 16;

/// The block size of a local disk. A cache file takes one block more than its data, of which it has up to 256.
const BLOCK: u64 = 4_096;
const FILE_LEN: u64 = 256 * BLOCK;

/// Manage the cache of file data on a local disk
#[derive(Debug, clap::Args)]
pub struct Cache {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Read files into the cache, in place of the least recently used data
    ///
    /// Run it as the user who mounts, with the mount's --cache-dir. Whatever exceeds
    /// the size of the cache, or would fill its disk, is left out.
    #[command(verbatim_doc_comment)]
    Warm {
        /// Cache directory [default size: 1/10 of its file system]
        #[arg(long, value_name = "DIR[:SIZE]")]
        cache_dir: OsString,
        #[command(flatten)]
        at: At,
        /// Files or directories in the cluster
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<OsString>,
    },
}

struct Warming {
    /// The data and the cache files that still fit.
    free: CacheSpace,
    left_out: u64,
    reads: JoinSet<quarry_common::Result<u64>>,
    failures: Failures,
}

impl Warming {
    async fn add(&mut self, client: &Client, path: &[u8], attr: &Attr) {
        if attr.kind != FileKind::File || attr.stored == 0 {
            return;
        }
        let CacheSpace { bytes, files } = self.free;
        let fitting = bytes.min(files.saturating_mul(FILE_LEN));
        let len = if attr.stored <= fitting { attr.size } else { fitting };
        self.left_out += attr.stored.saturating_sub(fitting);
        self.free = CacheSpace {
            bytes: bytes.saturating_sub(attr.stored.next_multiple_of(BLOCK) + BLOCK),
            files: files.saturating_sub(attr.stored.div_ceil(FILE_LEN)),
        };
        if len > 0 {
            self.wait_until(JOBS - 1).await;
            let client = client.clone();
            let path = path.to_vec();
            self.reads.spawn(async move {
                client
                    .read_to(&path, &mut tokio::io::sink(), Some(0..len), None)
                    .await
            });
        }
    }

    async fn wait_until(&mut self, running: usize) {
        while self.reads.len() > running {
            if let Some(Ok(Err(error))) = self.reads.join_next().await {
                self.failures.report(&error.into());
            }
        }
    }
}

impl Cache {
    /// Runs the command.
    ///
    /// # Errors
    /// A file cannot be read, or the cache cannot be written.
    pub async fn run(self, context: &Context) -> Result<()> {
        let Action::Warm {
            cache_dir,
            at,
            paths,
        } = self.action;
        let paths = RemotePath::parse_all(&paths)?;
        let cache = CacheDir::try_parse(&cache_dir).map_err(UsageError::new)?;
        let size = cache
            .size()
            .with_context(|| format!("cache directory {}", cache.dir.display()))?;
        let options = Options {
            disk_cache: Some((cache.dir, size)),
            access_times: false,
            ..Options::default()
        };
        let warming = Mutex::new(Warming {
            free: CacheSpace::default(),
            left_out: 0,
            reads: JoinSet::new(),
            failures: Failures::new(context.command),
        });
        let warm = async |client: &Client| {
            let mut free = client.warm_disk_cache().await?;
            free.bytes -= free.bytes / 256;
            warming.lock().await.free = free;
            let paths = expand_at(client, &at, &paths).await?;
            let walked = crate::commands::for_each(context, &paths, async |path| {
                let client = at.client(client, path).await?;
                let add = async |path: &[u8], attr: &Attr| {
                    warming.lock().await.add(&client, path, attr).await;
                    Ok(())
                };
                match client.stat(path.bytes()).await? {
                    dir if dir.kind == FileKind::Directory => {
                        walk(context, &client, path.bytes(), dir.inode, &add).await
                    }
                    file => add(path.bytes(), &file).await,
                }
            })
            .await;
            warming.lock().await.wait_until(0).await;
            walked.map(|()| client.disk_cache_stats())
        };
        let stats = context
            .with_client_of(ClientFile::find(context.cluster.as_deref())?, options, warm)
            .await?;
        let Warming {
            left_out, failures, ..
        } = warming.into_inner();
        failures.end()?;
        if context.json {
            return context.print_json(&json!({ "fetched_bytes": stats.miss_bytes, "present_bytes": stats.hit_bytes, "left_out_bytes": left_out }));
        }
        let [fetched, present, left_out] =
            [stats.miss_bytes, stats.hit_bytes, left_out].map(format_size);
        context.print(&format!(
            "{fetched} fetched, {present} already cached, {left_out} did not fit\n"
        ))
    }
}
