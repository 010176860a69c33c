//! A year of scheduled backups, in which chunks are lost, the target vanishes, clocks jump, leaders change and the
//! directory is replaced. The target also gets foreign files and loses objects, the rule changes, and the cluster is
//! rebuilt. All clocks step by days between the runs.

mod disasters;
mod requests;
mod target;

use crate::cluster::Shape;
use crate::data::rot::{chunk_files, flip, records};
use crate::world::{World, eventually, lock, scripted};
use anyhow::{Context, Result, ensure};
use quarry_admin::status::ClusterReport;
use quarry_backup::format::entry::Node;
use quarry_backup::format::ids::BackupId;
use quarry_backup::format::manifest::Manifest;
use quarry_backup::repository::Repository;
use quarry_backup::repository::blobs::Blobs;
use quarry_backup::{create, restore, scheduled};
use quarry_client::{Client, ClientFile, Options, Piece, PublishOptions, Source};
use quarry_common::ids::{ShardId, Version};
use quarry_common::retention::Retention;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::backups::scheduled_time;
use quarry_common::wire::meta::{Plan, RenameMode, ScheduleChange, When};
use quarry_metaserver::serve::BACKUP_RUNNER;
use quarry_simulator::{Crash, Host};
use rand::seq::SliceRandom;
use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use target::{Outage, Target};
use tokio::time::sleep;

const RULES: [&str; 2] = ["2d,3w,6mo", "3d,2w,4mo"];
const DAY: i64 = 86_400;
const FILES: usize = 3;

/// This outlasts the longest delay before a backup is tried again.
const LIMIT: Duration = Duration::from_secs(700);

#[derive(Clone, Copy, Debug)]
enum Event {
    Write,
    Lose,
    /// Moves every file to another directory, readable or not.
    Move,
    Replace,
    Outage(Outage),
    Failover,
    ClocksJump,
    OneClockJumps,
    /// Adds foreign files to the target, or removes them.
    Litter,
    /// A pack vanishes, or is cut short.
    LoseObject,
    ChangeRule,
    Rebuild,
}

/// The files that a backup must have.
#[derive(Clone, Default)]
struct Tree {
    folder: &'static str,
    /// The last readable version of each file, and whether a lost one has replaced it.
    files: [(Vec<u8>, bool); FILES],
}

impl Tree {
    fn is_whole(&self) -> bool {
        self.files.iter().all(|(_, is_lost)| !is_lost)
    }
}

struct Year {
    world: Arc<World>,
    client: Client,
    target: Arc<Target>,
    repository: Arc<Repository>,
    /// The offset of all clocks in seconds.
    offset: i64,
    tree: Tree,
    /// Every snapshot that the schedule has backed up.
    history: BTreeMap<Version, Tree>,
    manual: Option<(BackupId, Tree)>,
    rule: &'static str,
    /// The client file that scheduled backups use.
    file: Arc<Mutex<ClientFile>>,
    /// The foreign files in the target.
    litter: Vec<String>,
    /// The number of clusters before this one.
    rebuilds: usize,
}

impl Year {
    async fn start(world: Arc<World>) -> Result<Year> {
        let target = Arc::new(Target::default());
        let file = Arc::new(Mutex::new(world.cluster.client_file("admin")));
        let repository = Arc::new(Repository::init(target.clone(), None).await?);
        let shared = (repository.clone(), file.clone());
        BACKUP_RUNNER.get_or_init(|| {
            Box::new(move |job| {
                let (repository, file) = (shared.0.clone(), lock(&shared.1).clone());
                Box::pin(async move {
                    let client = Client::connect_with(file, Options::default()).await?;
                    let outcome = Box::pin(scheduled::run(&repository, &client, &job)).await;
                    client.close().await.and(outcome)
                })
            })
        });
        let mut year = Year {
            client: world.cluster.admin().clone(),
            world,
            target,
            repository,
            // Each day's events happen around noon.
            offset: DAY / 2 - Nanos::now().parts().0 % DAY,
            tree: Tree {
                folder: "a",
                ..Tree::default()
            },
            history: BTreeMap::new(),
            manual: None,
            rule: RULES[0],
            file,
            litter: Vec::new(),
            rebuilds: 0,
        };
        year.build("/data", 0).await?;
        let (id, _) = create::create(
            &year.repository,
            &year.client,
            b"/data",
            None,
            &Arc::default(),
        )
        .await?;
        year.manual = Some((id, year.tree.clone()));
        year.add_schedule().await?;
        Ok(year)
    }

    fn plan(&self) -> Plan {
        Plan {
            when: When::Every(DAY as u32),
            keep: "last=2".into(),
            backup: Some("/target".into()),
            keep_backups: Some(self.rule.into()),
        }
    }

    async fn add_schedule(&self) -> Result<()> {
        self.client.add_schedule(b"/data", self.plan()).await?;
        Ok(())
    }

    /// Makes a directory with new versions of all files, of which the first `lost` are unreadable.
    async fn build(&mut self, top: &str, lost: usize) -> Result<()> {
        let shard = ShardId(self.world.number(0..2) as _);
        self.client
            .mkdir_in_shard(top.as_bytes(), 0o755, shard)
            .await?;
        for folder in ["a", "b"] {
            self.client
                .mkdir(format!("{top}/{folder}").as_bytes(), 0o755)
                .await?;
        }
        for file in 0..FILES {
            self.write(top, file, file < lost).await?;
        }
        Ok(())
    }

    /// Replaces a file, and may then damage its only replica.
    async fn write(&mut self, top: &str, file: usize, is_lost: bool) -> Result<()> {
        let (path, mut bytes) = (
            format!("{top}/{}/{file}", self.tree.folder),
            vec![0; 30_000],
        );
        rand::fill(&mut bytes[..]);
        Box::pin(
            self.client
                .publish(path.as_bytes(), &bytes[..], PublishOptions::default()),
        )
        .await?;
        self.tree.files[file].1 = is_lost;
        if !is_lost {
            self.tree.files[file].0 = bytes;
            return Ok(());
        }
        let server = self.world.cluster.dataservers()[0];
        let chunks = chunk_files(server)
            .into_iter()
            .map(|path| (path, 0..1 << 20));
        for (path, range) in records(server).into_iter().rev().chain(chunks) {
            let mut stored = vec![0; (range.end - range.start) as usize];
            let len = std::fs::File::open(&path)?.read_at(&mut stored, range.start)?;
            if let Some(at) = stored[..len]
                .windows(16)
                .position(|window| *window == bytes[..16])
            {
                return Ok(flip(&path, range.start + at as u64)?);
            }
        }
        anyhow::bail!("{path} is on no disk")
    }

    /// Steps all clocks, and returns the snapshot that the schedule takes for the new day.
    async fn pass(&mut self, days: i64) -> Version {
        self.offset += days * DAY;
        let servers = lock(&self.world.cluster.servers).clone();
        for host in servers.iter().map(|server| server.host).chain([Host::TEST]) {
            host.set_clock_offset(self.offset * 1_000);
        }
        let midnight = Nanos::from_parts(Nanos::now().parts().0 / DAY * DAY, 0);
        sleep(Duration::from_secs(6)).await;
        let taken = eventually(LIMIT, || async {
            let newest = self.client.snapshots(b"/data").await?.pop();
            newest
                .filter(|one| scheduled_time(&one.name) == Some(midnight))
                .context("no snapshot of today")
        });
        taken.await.at
    }

    /// The problems with backups and schedules that `quarry status` lists.
    async fn alarms(&self) -> Result<Vec<String>> {
        let mut all = ClusterReport::polled(&self.client)
            .await?
            .health()
            .conditions;
        all.retain(|one| {
            one.is_problem()
                && (one.kind() == "backup_overdue" || one.message().contains("the schedule of"))
        });
        Ok(all
            .iter()
            .map(|one| format!("{}: {}", one.kind(), one.message()))
            .collect())
    }

    async fn check_overdue(&self) -> Result<()> {
        let alarms = self.alarms().await?;
        ensure!(
            alarms.iter().any(|one| one.starts_with("backup_overdue")),
            "no backup is overdue: {alarms:?}"
        );
        Ok(())
    }

    async fn backups(&self) -> Result<BTreeMap<BackupId, Manifest>> {
        let all = self.repository.backups().await?.into_iter();
        all.map(|one| Ok((one.id, one.manifest?))).collect()
    }

    /// Waits for the backup of a snapshot and its prune.
    async fn await_backup(&self, snapshot: Version) {
        eventually(LIMIT, || async {
            ensure!(
                self.backups()
                    .await?
                    .values()
                    .any(|one| one.snapshot.at == snapshot),
                "no backup"
            );
            Ok(())
        })
        .await;
        sleep(Duration::from_secs(1)).await;
    }

    /// Checks the status and all that the rule promises, after the backup of a snapshot.
    async fn check(&mut self, snapshot: Version) -> Result<()> {
        self.await_backup(snapshot).await;
        eventually(Duration::from_secs(20), || async {
            if !self.tree.is_whole() {
                return self.check_overdue().await;
            }
            let alarms = self.alarms().await?;
            ensure!(alarms.is_empty(), "false alarms: {alarms:?}");
            Ok(())
        })
        .await;

        let (mut backups, blobs) = (
            self.backups().await?,
            Arc::new(Blobs::load(&self.repository).await?),
        );
        self.check_litter()?;
        if let Some((id, tree)) = &self.manual {
            let manifest = backups.remove(id).context("the manual backup is gone")?;
            check_files(&blobs, &manifest, tree).await?;
        }
        for manifest in backups.values() {
            let tree = self
                .history
                .entry(manifest.snapshot.at)
                .or_insert_with(|| self.tree.clone());
            check_files(&blobs, manifest, tree).await?;
        }
        let rule: Retention = self.rule.parse()?;
        let whole = self.history.iter().filter(|(_, tree)| tree.is_whole());
        for at in rule.kept(&Vec::from_iter(whole.map(|(at, _)| (*at, at.time())))) {
            let is_kept = backups.values().any(|one| one.snapshot.at == at);
            ensure!(
                is_kept,
                "the whole backup of {} is gone",
                at.time().timestamp()
            );
        }
        // The backups of a former schedule whose last rule was another one are left alone.
        let origin = |one: &Manifest| one.notes().and_then(|notes| notes.origin);
        let origins = backups.values().filter_map(origin);
        let last_rules = BTreeMap::from_iter(origins.map(|one| (one.number, one.keep)));
        let has_rule = |one: &Manifest| {
            let last = origin(one).and_then(|one| last_rules[&one.number].as_ref());
            last.is_none_or(|last| last.parse::<Retention>().is_ok_and(|last| last == rule))
        };
        for is_whole in [false, true] {
            let counts = |one: &&Manifest| {
                one.is_whole() == is_whole
                    && one.snapshot.at.time() <= Nanos::now()
                    && has_rule(one)
            };
            let origins = backups.values().filter(counts).map(origin);
            let origins = Vec::from_iter(origins);
            ensure!(
                origins.len() <= rule.count_max() + self.rebuilds,
                "backups pile up: {origins:?}"
            );
        }
        Ok(())
    }

    async fn replace_directory(&mut self) -> Result<()> {
        let (_, schedule) = self.client.schedules(Some(b"/data")).await?.remove(0);
        let old = format!("/old-{}", self.offset);
        self.build(&old, self.world.number(0..2) as usize).await?;
        self.client
            .rename(b"/data", old.as_bytes(), RenameMode::Exchange)
            .await?;
        let alarms = self.alarms().await?;
        ensure!(
            alarms.iter().any(|one| one.contains("/data was replaced")),
            "{alarms:?}"
        );
        self.client
            .change_schedule(&schedule, ScheduleChange::Remove)
            .await?;
        self.add_schedule().await
    }

    /// Kills each metaserver in turn, while a backup may be running.
    async fn change_leaders(&self) {
        for server in self.world.cluster.metaservers() {
            self.world.pause(0..1_200).await;
            server.host.crash(Crash::Kill);
            self.world.cluster.boot(server);
            eventually(LIMIT, || self.world.cluster.check_health()).await;
        }
    }

    async fn round(&mut self, event: Event) -> Result<()> {
        tracing::info!("day {}: {event:?}", self.offset / DAY);
        let chosen = self.world.number(0..FILES as u64) as usize;
        match event {
            Event::Lose => self.write("/data", chosen, true).await?,
            Event::Replace => self.replace_directory().await?,
            Event::Litter => self.toggle_litter(),
            Event::LoseObject => self.lose_object().await?,
            Event::ChangeRule => self.change_rule().await?,
            Event::Rebuild => self.rebuild().await?,
            Event::Move => {
                let from = self.tree.folder;
                self.tree.folder = if from == "a" { "b" } else { "a" };
                for file in 0..FILES {
                    let [from, to] =
                        [from, self.tree.folder].map(|folder| format!("/data/{folder}/{file}"));
                    self.client
                        .rename(from.as_bytes(), to.as_bytes(), RenameMode::NoReplace)
                        .await?;
                }
            }
            _ => {
                let lost = self.tree.files.iter().position(|(_, is_lost)| *is_lost);
                self.write("/data", lost.unwrap_or(chosen), false).await?;
            }
        }
        if let Event::Outage(outage) = event {
            *lock(&self.target.outage) = Some(outage);
        }
        let mut snapshot = self.pass(self.world.number(3..24) as i64).await;
        match event {
            Event::Outage(_) => {
                self.check_overdue().await?;
                sleep(Duration::from_secs(2)).await;
                *lock(&self.target.outage) = None;
            }
            Event::Failover => self.change_leaders().await,
            Event::ClocksJump => {
                self.check(snapshot).await?;
                snapshot = self.pass(-2).await;
            }
            Event::OneClockJumps => {
                let host = self
                    .world
                    .pick(&self.world.cluster.metaservers())
                    .expect("there are three")
                    .host;
                host.set_clock_offset((self.offset + 100 * DAY) * 1_000);
                sleep(Duration::from_secs(3)).await;
                host.set_clock_offset(self.offset * 1_000);
            }
            _ => {}
        }
        self.check(snapshot).await
    }
}

async fn check_files(blobs: &Arc<Blobs>, manifest: &Manifest, tree: &Tree) -> Result<()> {
    ensure!(
        manifest.is_whole() == tree.is_whole(),
        "wrongly marked: {:?}",
        manifest.unread
    );
    for (file, (expected, _)) in tree.files.iter().enumerate() {
        let entry = restore::find(
            blobs,
            &manifest.root,
            format!("/{}/{file}", tree.folder).as_bytes(),
        )
        .await?;
        let Node::File { contents, .. } = entry.node else {
            anyhow::bail!("{entry:?} is no file");
        };
        let (mut reader, mut found) = (blobs.file(&contents).await?, Vec::new());
        while let Some(Piece::Data(bytes)) = reader.next().await? {
            found.extend_from_slice(&bytes);
        }
        ensure!(
            found == *expected,
            "file {file} is not its last readable version"
        );
    }
    Ok(())
}

#[test]
fn a_year_of_schedules_keeps_what_its_rule_promises_and_reports_every_gap() {
    let shape = Shape {
        dataservers: 1,
        shards: 2,
        heartbeat_interval_ms: 230,
        out_after_seconds: 600,
        ..Shape::default()
    };
    scripted(shape, async |world| {
        let mut year = Box::pin(Year::start(world)).await.unwrap();
        let mut events = vec![
            Event::Move,
            Event::Replace,
            Event::Failover,
            Event::ClocksJump,
            Event::OneClockJumps,
            Event::Litter,
            Event::LoseObject,
            Event::ChangeRule,
            Event::Rebuild,
        ];
        events.extend([Outage::Gone, Outage::Hung].map(Event::Outage));
        events.extend([Event::Write, Event::Lose].repeat(3));
        while year.offset < 365 * DAY {
            events.shuffle(&mut rand::rng());
            for event in &events {
                Box::pin(year.round(*event)).await.unwrap();
            }
        }
    });
}

mod long {
    #[test]
    #[ignore = "slow: scripts/test.sh --long"]
    fn more_years_of_backups_pass() {
        let test =
            "backups::a_year_of_schedules_keeps_what_its_rule_promises_and_reports_every_gap";
        for seed in 2..=8 {
            let run = quarry_simulator::run_in_child(test, seed, "simulation=info");
            assert!(run.passed, "seed {seed}: {}", run.output);
        }
    }
}
