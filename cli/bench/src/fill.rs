//! `quarry bench fill`: creates many files, keeps them, and measures access to a random sample.

use super::Bed;
use super::report::{Figure, Report, Work};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use quarry_admin::text::format::{counted, human};
use quarry_client::{Client, PublishOptions};
use quarry_command::parse::path::{RemotePath, join};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::Op;
use std::ffi::OsString;
use std::sync::Arc;

const FILES_PER_DIRECTORY: u64 = 1_000;

/// Empty files are created in lists of this length, so that ten million take minutes.
const FILES_PER_LIST: u64 = 100;

/// Lists in flight at a time.
const LISTS_IN_FLIGHT: u32 = 16;

/// Single operations in flight at a time.
const CALLERS: u32 = 128;

/// The largest file, in bytes. Every caller holds one in memory.
const SIZE_MAX: u64 = 1 << 20;

/// Options of `bench fill`.
#[derive(Debug, clap::Args)]
pub struct Fill {
    /// New directory in the cluster
    dir: OsString,
    /// Number of files, 1,000 per subdirectory
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    files: u64,
    /// Size of each file, at most 1M
    #[arg(long, default_value = "0", value_parser = parse_size)]
    size: u64,
    /// Number of random files to read afterwards, or to stat if they are empty
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    sample: u64,
}

fn parse_size(text: &str) -> Result<u64, String> {
    match quarry_command::parse::value::size(text)? {
        size @ 0..=SIZE_MAX => Ok(size),
        _ => Err("the size must be at most 1M: use 'quarry bench write' for large files".into()),
    }
}

/// File `number` is `root/dD/fNUMBER`, where D counts thousands.
#[derive(Clone)]
struct Tree {
    client: Client,
    root: Arc<[u8]>,
    dirs: Arc<[InodeId]>,
    files: u64,
    contents: Bytes,
}

impl Fill {
    /// Runs the command.
    ///
    /// # Errors
    /// The directory exists, or a request fails. The files that were created stay.
    pub(crate) async fn run(&self, bed: &Bed<'_>) -> Result<Report> {
        let root = RemotePath::parse(&self.dir)?;
        bed.client
            .mkdir(root.trimmed(), 0o755)
            .await
            .with_context(|| format!("cannot create the new directory {}", root.shown()))?;
        let mut dirs = Vec::new();
        for number in 0..self.files.div_ceil(FILES_PER_DIRECTORY) {
            let path = join(root.trimmed(), format!("d{number}").as_bytes());
            dirs.push(bed.client.mkdir(&path, 0o755).await?.inode);
        }
        let mut contents = vec![0; self.size as usize];
        rand::RngExt::fill(&mut rand::rng(), contents.as_mut_slice());
        let tree = Tree {
            client: bed.client.clone(),
            root: root.trimmed().into(),
            dirs: dirs.into(),
            files: self.files,
            contents: contents.into(),
        };
        let figures = match self.size {
            0 => self.empty_files(bed, tree).await?,
            _ => self.small_files(bed, tree).await?,
        };
        Ok(Report {
            what: format!(
                "{} of {}, kept in {}",
                counted(self.files, "file", "files"),
                human(self.size),
                root.shown()
            ),
            figures,
            limits: Vec::new(),
            notes: vec![bed.meter.note()],
        })
    }

    async fn empty_files(&self, bed: &Bed<'_>, tree: Tree) -> Result<Vec<Figure>> {
        let (all, sample) = (Work::Operations(self.files), Work::Operations(self.sample));
        let name = format!("create, {FILES_PER_LIST} per request");
        let lists = (LISTS_IN_FLIGHT, self.files.div_ceil(FILES_PER_LIST));
        let creator = tree.clone();
        let create = move |_, list| creator.clone().create(list);
        let created = bed.meter.drive(&name, lists, all, None, create).await?;
        let stat = move |_, _| tree.clone().stat_any();
        let amount = (CALLERS, self.sample);
        let found = bed
            .meter
            .drive("stat at random", amount, sample, None, stat)
            .await?;
        Ok(vec![created, found])
    }

    async fn small_files(&self, bed: &Bed<'_>, tree: Tree) -> Result<Vec<Figure>> {
        let (all, sample) = (Work::Operations(self.files), Work::Operations(self.sample));
        let writer = tree.clone();
        let write = move |_, number| writer.clone().write(number);
        let amount = (CALLERS, self.files);
        let written = bed.meter.drive("write", amount, all, None, write).await?;
        let read = move |_, _| tree.clone().read_any();
        let amount = (CALLERS, self.sample);
        let read = bed
            .meter
            .drive("read at random", amount, sample, None, read)
            .await?;
        Ok(vec![written, read])
    }
}

impl Tree {
    fn dir(&self, number: u64) -> InodeId {
        self.dirs[(number / FILES_PER_DIRECTORY) as usize]
    }

    fn path(&self, number: u64) -> Vec<u8> {
        let relative = format!("d{}/f{number}", number / FILES_PER_DIRECTORY);
        join(&self.root, relative.as_bytes())
    }

    async fn create(self, list: u64) -> Result<()> {
        let first = list * FILES_PER_LIST;
        let numbers = first..self.files.min(first + FILES_PER_LIST);
        let ops = numbers.map(|number| Op::Create {
            parent: self.dir(number),
            name: format!("f{number}").into_bytes(),
            mode: 0o644.into(),
            exclusive: true,
        });
        let op = Op::List {
            expectations: Vec::new(),
            ops: ops.collect(),
        };
        self.client.mutate(op).await?;
        Ok(())
    }

    async fn stat_any(self) -> Result<()> {
        let number = rand::random_range(0..self.files);
        let name = format!("f{number}");
        self.client
            .lookup(self.dir(number), name.as_bytes())
            .await?;
        Ok(())
    }

    async fn write(self, number: u64) -> Result<()> {
        let path = self.path(number);
        let options = PublishOptions::default();
        self.client
            .publish(&path, &self.contents[..], options)
            .await?;
        Ok(())
    }

    async fn read_any(self) -> Result<()> {
        let path = self.path(rand::random_range(0..self.files));
        let mut read = Vec::new();
        self.client.read_to(&path, &mut read, None, None).await?;
        ensure!(
            read == self.contents,
            "{} was changed during the benchmark",
            quarry_command::parse::path::escaped(&path)
        );
        Ok(())
    }
}
