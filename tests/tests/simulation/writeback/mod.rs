//! Write-back under faults: two mounts with two users each, whose programs work at the same time.
//!
//! Even seeds have only faults that must lose nothing. Odd ones also outlast the lease, and crash whole machines.

mod history;
mod mount;
mod programs;

use self::history::{Actor, Call, Contents, Effect, History};
use self::mount::{Calls, Memory, Mount, contents_of};
use self::programs::Program;
use crate::cluster::{Machine, Shape};
use crate::scripts::full::disks::{MIB, leave};
use crate::world::{World, block_on, eventually, lock, set_hook, within};
use anyhow::{Result, ensure};
use quarry_client::{Client, ClientFile, Options, PublishOptions};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Snapshot, Touched};
use quarry_simulator::{Crash, now, run_in_child};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::sleep;

const SIMULATION: &str = "writeback::faults_keep_a_prefix_and_all_that_was_synced";

const UIDS: [u32; 2] = [1001, 1002];
const MINUTE: Duration = Duration::from_secs(60);

/// The length of the old files that are not empty.
const OLD_LEN: u64 = 2_000;

/// What the programs share.
struct Run {
    world: Arc<World>,
    may_lose: bool,
    history: Mutex<History>,
    /// The old directories, each with its mount and its user. Those without a user are for both.
    dirs: Vec<(usize, Option<u32>, InodeId)>,
    /// The old files that no program has used yet, by directory and length.
    old: Mutex<OldFiles>,
    /// The client file of all processes. A session belongs to one certificate.
    file: ClientFile,
    lock: InodeId,
    lists: InodeId,
}

type OldFiles = BTreeMap<(InodeId, u64), Vec<(String, InodeId)>>;

/// The current process of a mount.
struct Process {
    machine: Machine,
    mount: Arc<Mount>,
    programs: Vec<JoinHandle<()>>,
}

async fn mkdir(admin: &Client, parent: InodeId, name: &str, mode: u16) -> Result<InodeId> {
    Ok((admin.mkdir_in(parent, name.as_bytes(), mode).await?).inode)
}

async fn old_file(admin: &Client, dir: InodeId, name: &str, len: u64) -> Result<InodeId> {
    let (file, attr) = (admin.make_shared(dir, Some(name.as_bytes()), 0o666.into())).await?;
    (file.write_at(0, contents_of(attr.inode, len).into())).await?;
    file.sync().await?;
    Ok(attr.inode)
}

impl Run {
    async fn prepare(world: Arc<World>, may_lose: bool) -> Result<(Run, InodeId)> {
        let admin = world.cluster.admin();
        let top = mkdir(admin, InodeId::ROOT, "top", 0o777).await?;
        let (mut dirs, mut old) = (Vec::new(), OldFiles::new());
        for mount in 0..2 {
            // A sticky directory is never adopted.
            let kinds = UIDS.map(|uid| (Some(uid), 0o777)).into_iter();
            for (uid, mode) in kinds.chain([(None, 0o777), (None, 0o1777)]) {
                let dir = mkdir(admin, top, &format!("d{}", dirs.len()), mode).await?;
                dirs.push((mount, uid, dir));
                for (number, len) in [0, 0, OLD_LEN, OLD_LEN, OLD_LEN].into_iter().enumerate() {
                    if mode == 0o777 || len == 0 {
                        let name = format!("old{number}");
                        let inode = old_file(admin, dir, &name, len).await?;
                        old.entry((dir, len)).or_default().push((name, inode));
                    }
                }
            }
        }
        let lists = mkdir(admin, InodeId::ROOT, "lists", 0o777).await?;
        Box::pin(admin.publish(b"/lists/list", &b""[..], PublishOptions::default())).await?;
        let run = Run {
            lock: old_file(admin, InodeId::ROOT, "lock", 0).await?,
            lists,
            file: world.cluster.client_file("admin"),
            may_lose,
            history: Mutex::default(),
            dirs,
            old: Mutex::new(old),
            world: world.clone(),
        };
        Ok((run, top))
    }

    fn dirs_of(&self, actor: Actor) -> Vec<InodeId> {
        let own = (self.dirs.iter()).filter(|(mount, uid, _)| {
            *mount == actor.mount && uid.is_none_or(|it| it == actor.uid)
        });
        own.map(|(.., dir)| *dir).collect()
    }

    fn take_old(&self, dir: InodeId, len: u64) -> Option<(String, InodeId)> {
        lock(&self.old).get_mut(&(dir, len))?.pop()
    }

    /// The latest of the wanted calls that gave a name to an inode.
    fn last_name(
        &self,
        is_wanted: impl Fn(&Call) -> bool,
    ) -> Option<(Call, InodeId, String, InodeId)> {
        let history = lock(&self.history);
        let mut wanted = history.calls.iter().rev().filter(|call| is_wanted(call));
        wanted.find_map(|call| match &call.effect {
            Effect::Named(dir, name, inode) => Some((call.clone(), *dir, name.clone(), *inode)),
            _ => None,
        })
    }

    fn add_break(&self, actor: Actor) {
        let mut history = lock(&self.history);
        let tick = history.tick();
        history.breaks.push((actor, tick));
    }

    fn handle_acknowledged(&self, actor: Actor) {
        self.world.count("losses");
        self.add_break(actor);
        if !self.may_lose {
            lock(&self.history).violate("kept work", format!("{actor:?} has lost changes"));
        }
    }

    /// Starts a process on a host of its own.
    fn launch(&self, memory: Arc<Memory>) -> (Machine, JoinHandle<Mount>) {
        let machine = Machine::new(&format!("mount-{}", lock(&self.history).tick()));
        let options = Options {
            meta_deadline: Duration::from_secs(8),
            ..Options::default()
        };
        let file = self.file.clone();
        let delay = Duration::from_millis(self.world.pick(&[100, 100, 2_000]).unwrap());
        let starting = machine.spawn(async move {
            let connect = || Client::connect_with(file.clone(), options.clone());
            let client = eventually(MINUTE, connect).await;
            Box::pin(Mount::start(client, delay, memory)).await.unwrap()
        });
        (machine, starting)
    }

    /// Replaces a process that crashes, sometimes at the second attempt. The supervisor keeps the ports of a dead process
    /// open, so it only falls silent.
    async fn restart(self: &Arc<Self>, index: usize, process: &mut Process) {
        self.world.count("process-crashes");
        process.machine.host.pause(1_000 * MINUTE);
        let memory = process.mount.memory.clone();
        if self.world.chance(40) {
            let (machine, _starting) = self.launch(memory.clone());
            self.world.pause(0..15).await;
            machine.host.pause(1_000 * MINUTE);
        }
        *process = self.start(index, memory).await;
    }

    async fn start(self: &Arc<Self>, index: usize, memory: Arc<Memory>) -> Process {
        let (machine, starting) = self.launch(memory);
        let mount = Arc::new(starting.await.unwrap());
        let uids = UIDS.into_iter().chain(UIDS).chain([UIDS[0]]);
        let programs = uids.map(|uid| Program {
            run: self.clone(),
            actor: Actor { mount: index, uid },
            calls: Calls::new(mount.clone(), uid),
            reading: Vec::new(),
        });
        let programs = programs.map(|program| machine.spawn(Box::pin(program.work())));
        Process {
            programs: programs.collect(),
            machine,
            mount,
        }
    }

    /// Injects one fault, and returns when it is over.
    async fn inject(self: &Arc<Self>, processes: &mut [Process; 2]) -> Result<()> {
        let (world, index) = (&self.world, self.world.number(0..2) as usize);
        let (host, cluster) = (processes[index].machine.host, &world.cluster);
        let is_long = self.may_lose && world.chance(40);
        let duration = world.millis(if is_long { 11_000..16_000 } else { 500..5_000 });
        let announce = |fault| {
            tracing::info!("fault: {fault} for {duration:?}, mount {index}");
            world.count(fault);
        };
        match world.number(0..8) {
            0 | 1 => {
                announce("full-disks");
                leave(world, -MIB)?;
                let freeing = async {
                    sleep(2 * duration).await;
                    leave(world, 300 * MIB)
                };
                let crashing = async {
                    if world.chance(25) {
                        sleep(duration).await;
                        self.restart(index, &mut processes[index]).await;
                    }
                };
                tokio::join!(freeing, crashing).0?;
            }
            2 => {
                announce("hung-dataservers");
                let server = world.pick(&cluster.dataservers()).unwrap();
                server.host.pause(duration);
                sleep(duration).await;
            }
            3 | 4 => {
                announce("partitions");
                let (sends, reaches_leader) = (world.chance(40), world.chance(25));
                for server in lock(&cluster.servers).clone() {
                    if !(server.is_metaserver && reaches_leader) {
                        server.host.cut(host, duration);
                        host.cut(server.host, if sends { Duration::ZERO } else { duration });
                    }
                }
                sleep(duration).await;
            }
            5 => {
                announce("failovers");
                let server = world.pick(&cluster.metaservers()).unwrap();
                server.host.crash(Crash::PowerCut);
                sleep(duration / 3).await;
                cluster.boot(server);
            }
            _ if is_long => {
                announce("machine-crashes");
                host.crash(Crash::PowerCut);
                for uid in UIDS {
                    self.add_break(Actor { mount: index, uid });
                }
                processes[index] = self.start(index, Arc::default()).await;
            }
            _ => self.restart(index, &mut processes[index]).await,
        }
        Ok(())
    }

    /// Takes snapshots, and compares the first with the live tree, until the faults are over.
    async fn observe(&self, first: &Snapshot) {
        let admin = self.world.cluster.admin();
        while self.world.has_faults() {
            self.world.pause(3_000..12_000).await;
            let last = self.last_name(|_| true);
            let tick = lock(&self.history).tick();
            let name = format!("s{tick}");
            if self.world.chance(50) {
                if admin.take_snapshot(b"/top", name.as_bytes()).await.is_ok() {
                    lock(&self.history).snapshots.push((name, tick));
                }
            } else if let Some((call, dir, name, _)) = last
                && let Ok((touched, None)) = admin.touched(first, None, None).await
                && self.dirs.iter().any(|old| old.2 == dir)
                && !touched.contains(&Touched::Name(dir, name.into()))
            {
                lock(&self.history).unseen.push(("diff", call));
            }
        }
    }

    async fn end(self: &Arc<Self>, index: usize, process: Process) {
        for program in process.programs {
            within(3 * MINUTE, "a program", program).await.unwrap();
        }
        let run = self.clone();
        let ending = process.machine.spawn(async move {
            eventually(3 * MINUTE, || process.mount.cache.return_all()).await;
            for uid in UIDS {
                if Calls::new(process.mount.clone(), uid).acknowledge() {
                    run.handle_acknowledged(Actor { mount: index, uid });
                }
            }
        });
        ending.await.unwrap();
    }

    async fn check(&self, top: InodeId) -> Result<()> {
        let admin = self.world.cluster.admin();
        let snapshots = lock(&self.history).snapshots.clone();
        for (name, tick) in snapshots {
            let path = format!("/top/.snapshot/{name}");
            let contents = Contents::read(&admin.for_path(path.as_bytes()).await?, top).await?;
            lock(&self.history).check_snapshot(&contents, tick);
        }
        let contents = eventually(MINUTE, || Contents::read(admin, top)).await;
        for (inode, (.., attr)) in &contents.0 {
            if attr.kind == quarry_common::wire::meta::FileKind::File && attr.size > 0 {
                let data = admin.shared_file(attr)?.read_at(0, 1 << 20).await?.concat();
                let is_intact = data == contents_of(*inode, attr.size);
                ensure!(is_intact, "inode {inode} has wrong data");
            }
        }
        let mut list = Vec::new();
        Box::pin(admin.read_to(b"/lists/list", &mut list, None, None)).await?;
        let list = String::from_utf8(list)?;
        let mut history = lock(&self.history);
        history.check_final(&contents);
        // A lock does not fence a rename once its lease has expired.
        let is_lost = |word: &&String| !list.split_whitespace().any(|it| it == *word);
        if let Some(word) = history.listed.iter().find(is_lost).cloned()
            && !self.may_lose
        {
            history.violate("locks", format!("the update {word} is lost"));
        }
        let violations = history.violations.iter();
        let lines = violations.map(|(rule, text)| format!("\nbroken rule '{rule}': {text}"));
        let text = String::from_iter(lines);
        ensure!(text.is_empty(), text);
        println!(
            "{} calls, {:?}",
            history.calls.len(),
            lock(&self.world.counts)
        );
        Ok(())
    }
}

async fn simulate(seed: u64) -> Result<()> {
    let may_lose = seed % 2 == 1;
    if seed % 4 < 2 {
        set_hook("EAGER_ADOPTION", "1");
    }
    let shape = Shape {
        metaservers: if seed.is_multiple_of(5) { 3 } else { 1 },
        dataservers: 2,
        session_lease_seconds: if may_lose { 10 } else { 60 },
        out_after_seconds: 600,
        ..Shape::default()
    };
    let world = World::start(shape).await;
    let (run, top) = Box::pin(Run::prepare(world.clone(), may_lose)).await?;
    let run = Arc::new(run);
    let admin = world.cluster.admin();
    let first = admin.take_snapshot(b"/top", b"first").await?;
    world.set_faults(true);
    let mut processes = [
        run.start(0, Arc::default()).await,
        run.start(1, Arc::default()).await,
    ];
    let end = now() + Duration::from_secs(30);
    let injecting = async {
        while now() < end {
            world.pause(500..4_000).await;
            world.fault_ahead.notify_waiters();
            let longest = world.pick(&[10, 150, 2_000]).unwrap();
            world.pause(0..longest).await;
            Box::pin(run.inject(&mut processes)).await.unwrap();
        }
        world.set_faults(false);
        world.fault_ahead.notify_waiters();
    };
    tokio::join!(Box::pin(injecting), Box::pin(run.observe(&first)));
    for (index, process) in processes.into_iter().enumerate() {
        run.end(index, process).await;
    }
    Box::pin(run.check(top)).await
}

fn check_seeds(seeds: impl Iterator<Item = u64>) {
    for seed in seeds {
        let run = run_in_child(SIMULATION, seed, "simulation=info");
        assert!(run.passed, "{}\nseed {seed} has failed", run.output);
    }
}

#[test]
fn faults_keep_a_prefix_and_all_that_was_synced() {
    quarry_simulator::run(|seed| block_on(async { Box::pin(simulate(seed)).await.unwrap() }));
    check_seeds(1..=6);
}

mod long {
    #[test]
    #[ignore = "slow: scripts/test.sh --long"]
    fn the_first_250_seeds_pass() {
        super::check_seeds(7..=250);
    }

    #[test]
    #[ignore = "slow: scripts/test.sh --long"]
    fn another_250_seeds_pass() {
        super::check_seeds(251..=500);
    }
}
