//! `quarry bench meta`: measures metadata operations on empty files.

use super::report::{Figure, Report, Work};
use super::{Bed, Callers, Clients};
use anyhow::Result;
use quarry_admin::text::format::counted;
use quarry_client::Placement;
use quarry_command::parse::path::join;
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::wire::meta::{Op, RenameMode, SetAttr};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Options of `bench meta`.
#[derive(Debug, clap::Args)]
pub struct Meta {
    /// Number of clients, each with its own connection and session; a comma-separated list runs one round per number
    #[arg(long, value_delimiter = ',', default_value = "1,32,128", value_parser = clap::value_parser!(u32).range(1..=1024))]
    clients: Vec<u32>,
    /// Concurrent operations per client, over its single connection
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
    callers: u32,
    /// Files per round; a round with one client and one caller uses a tenth of this
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    count: u64,
    /// Spread the callers' directories over all metadata shards
    #[arg(long)]
    spread: bool,
}

/// The directories of a round, one for each caller.
#[derive(Clone)]
struct Round {
    clients: Clients,
    dirs: Arc<Vec<InodeId>>,
}

impl Meta {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster and local disk errors.
    pub(crate) async fn run(&self, bed: &Bed<'_>) -> Result<Report> {
        let limits = bed.limits(64 << 20).await?;
        let mut figures = Vec::new();
        for (round, clients) in self.clients.iter().enumerate() {
            let dir = join(&bed.dir, format!("r{round}").as_bytes());
            let callers = Callers {
                clients: *clients,
                each: self.callers,
            };
            figures.extend(self.round(bed, &dir, callers, limits.syncs).await?);
        }
        Ok(Report {
            what: format!("{}, without data", counted(self.count, "file", "files")),
            figures,
            limits: limits.list(bed.replicas),
            notes: vec![
                "best here: local appends of 4 KiB, each synced before the next; commands that share a sync can be faster".into(),
                bed.meter.note(),
            ],
        })
    }

    async fn round(
        &self,
        bed: &Bed<'_>,
        dir: &[u8],
        callers: Callers,
        syncs: f64,
    ) -> Result<Vec<Figure>> {
        bed.client.mkdir(dir, 0o700).await?;
        if self.spread {
            bed.client.set_placement(dir, Placement::Spread).await?;
        }
        let mut dirs = Vec::new();
        for caller in 0..callers.count() {
            let path = join(dir, format!("d{caller}").as_bytes());
            dirs.push(bed.client.mkdir(&path, 0o700).await?.inode);
        }
        let round = Round {
            clients: bed.clients(callers.clients).await?,
            dirs: Arc::new(dirs),
        };
        if self.spread {
            round.open_sessions(callers.clients).await?;
        }
        let count = if callers.count() == 1 { self.count.div_ceil(10) } else { self.count };
        let amount = (callers.count(), count);
        let work = Work::Operations(count);
        let name = |word: &str| format!("{word}, {}", callers.text());
        let clients = round.clients.clone();
        let create = round.clone();
        let stat = round.clone();
        let rename = round.clone();
        let remove = round;
        let figures = vec![
            bed.meter
                .drive(
                    &name("create"),
                    amount,
                    work,
                    Some(syncs),
                    move |caller, number| create.clone().create(caller, number),
                )
                .await?,
            bed.meter
                .drive(&name("stat"), amount, work, None, move |caller, number| {
                    stat.clone().stat(caller, number)
                })
                .await?,
            bed.meter
                .drive(
                    &name("rename"),
                    amount,
                    work,
                    Some(syncs),
                    move |caller, number| rename.clone().rename(caller, number),
                )
                .await?,
            bed.meter
                .drive(
                    &name("remove"),
                    amount,
                    work,
                    Some(syncs),
                    move |caller, number| remove.clone().remove(caller, number),
                )
                .await?,
        ];
        clients.close().await?;
        Ok(figures)
    }
}

impl Round {
    /// Lets every client find the leader of every shard and open a session there, which it does only once.
    async fn open_sessions(&self, clients: u32) -> Result<()> {
        let by_shard: BTreeMap<ShardId, InodeId> =
            self.dirs.iter().map(|dir| (dir.shard(), *dir)).collect();
        for number in 0..clients {
            let client = self.clients.of(number);
            for dir in by_shard.values() {
                client.set_attr_inode(*dir, SetAttr::default()).await?;
            }
        }
        Ok(())
    }

    fn dir(&self, number: u64) -> InodeId {
        self.dirs[(number % self.dirs.len() as u64) as usize]
    }

    async fn create(self, caller: u32, number: u64) -> Result<()> {
        let op = Op::Create {
            parent: self.dir(number),
            name: format!("f{number}").into_bytes(),
            mode: 0o600.into(),
            exclusive: true,
        };
        Ok(self.clients.of(caller).mutate(op).await.map(drop)?)
    }

    async fn stat(self, caller: u32, number: u64) -> Result<()> {
        let name = format!("f{number}");
        Ok(self
            .clients
            .of(caller)
            .lookup(self.dir(number), name.as_bytes())
            .await
            .map(drop)?)
    }

    async fn rename(self, caller: u32, number: u64) -> Result<()> {
        let op = Op::Rename {
            from: self.dir(number),
            from_name: format!("f{number}").into_bytes(),
            to: self.dir(number),
            to_name: format!("g{number}").into_bytes(),
            mode: RenameMode::Replace,
        };
        Ok(self.clients.of(caller).mutate(op).await.map(drop)?)
    }

    async fn remove(self, caller: u32, number: u64) -> Result<()> {
        let op = Op::Unlink {
            parent: self.dir(number),
            name: format!("g{number}").into_bytes(),
        };
        Ok(self.clients.of(caller).mutate(op).await.map(drop)?)
    }
}
