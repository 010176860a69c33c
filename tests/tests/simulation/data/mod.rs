//! The data workload: clients change files through every write path and read each other's, while one disk rots.

mod checks;
mod erasure;
mod files;
mod model;
pub mod rot;
mod scripts;
mod stalls;
mod writer;

use crate::cluster::{Machine, Server};
use crate::world::{World, lock};
use files::{CHUNK_FILE, Files, SEGMENT};
use quarry_client::Options;
use quarry_common::wire::meta::{PLACEMENT_SPREAD, PLACEMENT_XATTR, XattrMode};
use quarry_simulator::Crash;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use writer::Writer;

pub const COVERAGE: &[(&str, u64)] = &[
    ("data-changes", 150),
    ("data-reads", 150),
    ("data-clones", 3),
    ("data-snapshots", 3),
    ("data-staged-writes", 1),
    ("data-client-crashes", 1),
    ("data-receipts-of-an-old-epoch", 3),
    ("data-uploads-that-outlast-a-collection", 2),
    ("data-rot-in-segments", 2),
    ("data-rot-in-chunk-files", 2),
];

/// The file to which all clients append.
const LOG: &str = "/0/log";

pub struct Workload {
    admin: Files,
    dirs: Vec<String>,
    clients: usize,
    rotten: Option<Server>,
    has_erasure: bool,
    /// The clients that have outlived the faults.
    survivors: Vec<(Machine, Writer)>,
}

/// A client at work.
struct Running {
    machine: Machine,
    changing: Arc<Notify>,
    task: JoinHandle<Writer>,
}

impl Workload {
    pub async fn prepare(world: &Arc<World>) -> Workload {
        let (servers, clients) = (world.cluster.dataservers(), world.number(2..4) as usize);
        let workload = Workload {
            admin: Files::new(world),
            dirs: (0..clients)
                .map(|number| format!("/{number}"))
                .chain([erasure::DIR.to_owned()])
                .collect(),
            clients,
            rotten: world.pick(&servers).filter(|_| world.chance(65)),
            has_erasure: servers.len() >= erasure::scheme().fragments() && world.chance(40),
            survivors: Vec::new(),
        };
        Box::pin(workload.populate())
            .await
            .expect("cannot prepare the files");
        workload
    }

    async fn populate(&self) -> anyhow::Result<()> {
        let Files { world, client, .. } = &self.admin;
        client
            .set_xattr(b"/", PLACEMENT_XATTR, PLACEMENT_SPREAD, XattrMode::Set)
            .await?;
        for dir in &self.dirs {
            client.mkdir(dir.as_bytes(), 0o755).await?;
            client
                .set_undelete(dir.as_bytes(), world.pick(&[0, 0, 5]))
                .await?;
        }
        client.create(LOG.as_bytes(), 0o644, true).await?;
        if world.chance(30) {
            let (len, writes) = world
                .pick(&[(SEGMENT, 1), (CHUNK_FILE, 1), (CHUNK_FILE, 3)])
                .unwrap();
            Box::pin(checks::cut_power_after_write(
                &self.admin,
                "/0/first",
                len,
                writes,
            ))
            .await?;
        }
        if self.has_erasure {
            Box::pin(erasure::prepare(&self.admin)).await?;
        }
        Ok(())
    }

    pub async fn run(&mut self) {
        let rot = async {
            if let Some(server) = self.rotten {
                rot::run(&self.admin.world, server).await;
            }
        };
        let erasure = async {
            if self.has_erasure {
                erasure::run(&self.admin).await;
            }
        };
        let (survivors, (), ()) = tokio::join!(
            Box::pin(self.run_clients()),
            Box::pin(rot),
            Box::pin(erasure)
        );
        self.survivors = survivors;
    }

    async fn start_client(&self, number: usize, crashes: u32) -> Running {
        let world = &self.admin.world;
        let deadline = Duration::from_secs(if world.chance(25) { 4 } else { 60 });
        let options = Options {
            meta_deadline: deadline,
            data_deadline: deadline,
            ..Options::default()
        };
        let (machine, client) = world
            .cluster
            .add_client(&format!("client-{number}-{crashes}"), options)
            .await;
        let files = Files {
            client,
            changing: Arc::default(),
            ..self.admin.clone()
        };
        let (changing, dir, rotten) = (
            files.changing.clone(),
            self.dirs[number].clone(),
            self.rotten.map(|server| server.id),
        );
        let task = machine.spawn(Box::pin(async move {
            let mut writer = Writer::new(files.clone(), dir.clone());
            tokio::join!(writer.run(), stalls::run(&files, &dir, rotten));
            writer
        }));
        Running {
            machine,
            changing,
            task,
        }
    }

    /// Runs the clients until the faults end. The first one sometimes crashes in a change, and is replaced.
    async fn run_clients(&self) -> Vec<(Machine, Writer)> {
        let (world, mut running, mut crashes) = (&self.admin.world, Vec::new(), 0);
        for number in 0..self.clients {
            running.push(self.start_client(number, crashes).await);
        }
        while world.has_faults() {
            let change =
                tokio::time::timeout(Duration::from_secs(3), running[0].changing.notified());
            if change.await.is_err() || !world.chance(4) {
                continue;
            }
            world.pause(0..8).await;
            let host = running[0].machine.host;
            tracing::info!("the first client crashes");
            lock(&world.cluster.client_hosts).retain(|other| *other != host);
            host.crash(if world.chance(50) { Crash::Kill } else { Crash::PowerCut });
            world.count("data-client-crashes");
            crashes += 1;
            let successor = self.start_client(0, crashes).await;
            // A crashed process runs no destructors.
            std::mem::forget(std::mem::replace(&mut running[0], successor));
        }
        let mut survivors = Vec::new();
        for Running { machine, task, .. } in running {
            survivors.push((machine, task.await.unwrap()));
        }
        survivors
    }

    pub async fn check(self) {
        let (admin, world) = (&self.admin, &self.admin.world);
        for (machine, mut writer) in self.survivors {
            let last = machine.spawn(async move {
                Box::pin(writer.step())
                    .await
                    .expect("a change fails without faults");
                // Garbage must be collected even though the session lives on.
                std::mem::forget(writer);
            });
            last.await.unwrap();
        }
        if self.has_erasure {
            erasure::wait_converted(admin).await;
            world.count("data-conversions");
        }
        // Only the rotten disk is scrubbed, and the reads come later, because both would repair what a bug has lost.
        if let Some(server) = self.rotten {
            rot::start_scrub(world, server)
                .await
                .expect("cannot start a scrub");
            world.pause(5_000..6_000).await;
        }
        checks::wait_redundant(world, None).await;
        admin.read_all().await;
        let log = admin.contents(LOG).await.expect("the log is unreadable");
        lock(&admin.model).check_log(&log);
        Box::pin(checks::collect_everything(world, &self.dirs))
            .await
            .expect("cannot delete the files");
    }
}
