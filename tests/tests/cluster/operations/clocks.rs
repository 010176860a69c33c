//! Wrong and stepping wall clocks, and the rotation of keys.

use anyhow::{Context, Result, ensure};
use quarry_client::{Client, ClientFile};
use quarry_common::time::Nanos;
use quarry_tests::clocks::FalseClock;
use quarry_tests::mounts::Mount;
use quarry_tests::processes::{Net, Processes};
use quarry_tests::releases::Release;
use quarry_tests::run::{ok, quarry, wait_until};
use std::fs;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use tokio::runtime::Runtime;

const HOUR: i64 = 3_600;
const DAY: i64 = 24 * HOUR;

/// The contents of test files: too long to be stored inline.
static DATA: [u8; 100_000] = [7; 100_000];

const SERVERS: [&str; 3] = ["metaserver-1", "dataserver-1", "dataserver-2"];

/// A cluster with short grace periods, and a client that has the real time.
struct Cluster {
    client: Client,
    runtime: Runtime,
    processes: Processes<'static>,
    clocks: Vec<FalseClock>,
    scratch: tempfile::TempDir,
}

fn start_on(processes: &mut Processes<'_>, server: &str, clock: &FalseClock) -> Result<()> {
    for (variable, value) in clock.variables() {
        processes.set(variable, value.leak());
    }
    processes.start(server)
}

impl Cluster {
    /// Starts a metaserver and two dataservers. `clock_of` gives the index of each one's clock, and the last of the
    /// four clocks is for clients.
    fn start(clock_of: [usize; 3]) -> Result<Cluster> {
        let servers: Vec<_> = SERVERS.into_iter().zip(clock_of).collect();
        Cluster::start_servers(quarry(), &servers)
    }

    /// Starts these servers, the metaservers first, each on the clock with its index.
    fn start_servers(program: PathBuf, servers: &[(&str, usize)]) -> Result<Cluster> {
        let scratch = tempfile::tempdir()?;
        let clock = |at| FalseClock::new(&scratch.path().join(format!("clock-{at}")));
        let clocks = (0..4).map(clock).collect::<Result<Vec<_>>>()?;
        let addresses = Processes::free_addresses(servers.len())?;
        let count = servers.partition_point(|(server, _)| server.starts_with("metaserver"));
        let mut processes = Processes::open(&scratch.path().join("cluster"), Net::Here);
        processes.keep_logs();
        processes.set_program(program);
        processes.create(&addresses[..count], &addresses[count..], &[])?;
        processes.set("QUARRY_DOOM_GRACE_SECONDS", "1");
        processes.set("QUARRY_SESSION_LEASE_SECONDS", "6");
        processes.set("QUARRY_COLLECT_EVERY_SECONDS", "1");
        for (server, clock) in servers {
            start_on(&mut processes, server, &clocks[*clock])?;
        }
        fs::write(scratch.path().join("data"), DATA)?;
        let runtime = Runtime::new()?;
        let file = ClientFile::load(&processes.client_file())?;
        Ok(Cluster {
            client: runtime.block_on(Client::connect(file))?,
            runtime,
            processes,
            clocks,
            scratch,
        })
    }

    /// A command that runs on the clients' clock.
    fn quarry(&self, args: &[&str]) -> Command {
        let mut command = self.processes.quarry(args);
        command.envs(self.clocks[3].variables());
        command.current_dir(self.scratch.path());
        command
    }

    fn put(&self, path: &str) -> Result<()> {
        ok(&mut self.quarry(&["put", "data", path])).map(drop)
    }

    fn check_contents(&self, path: &str) -> Result<()> {
        let read = ok(&mut self.quarry(&["cat", path]))?.stdout;
        ensure!(read == DATA, "{path} has other contents");
        Ok(())
    }

    /// By how many hours a new file is dated ahead of the real time.
    fn hours_ahead(&self) -> Result<i64> {
        let now = Nanos::now();
        let path = format!("/dated-{}", now.0);
        let create = self.client.create(path.as_bytes(), 0o644, false);
        let mtime = self.runtime.block_on(create)?.mtime;
        Ok((mtime.parts().0 - now.parts().0 + HOUR / 2).div_euclid(HOUR))
    }

    fn wait_for_date(&self, ahead: i64) -> Result<()> {
        wait_until("new files have the clocks' date", || {
            std::thread::sleep(Duration::from_millis(200));
            Ok(self.hours_ahead()? == ahead / HOUR)
        })
    }

    /// The warnings about clocks.
    fn warnings(&self) -> Result<Vec<String>> {
        let mut warnings = self.runtime.block_on(self.client.warnings())?;
        warnings.retain(|warning| warning.contains("NTP"));
        Ok(warnings)
    }

    fn wait_for_warning(&self, part: &str) -> Result<()> {
        wait_until(part, || {
            Ok(self.warnings()?.iter().any(|text| text.contains(part)))
        })
    }

    fn wait_for_chunks(&self, count: u64) -> Result<()> {
        wait_until(&format!("every disk has {count} chunks"), || {
            std::thread::sleep(Duration::from_millis(200));
            let status = self.runtime.block_on(self.client.status())?;
            let mut disks = status.servers.iter().flat_map(|server| &server.disks);
            Ok(disks.all(|disk| disk.report.chunks == count))
        })
    }

    /// Writes a file and deletes it with an undelete period of a second, and waits until its space is freed. The disks
    /// hold `others` chunks of other files.
    fn check_space_is_freed(&self, others: u64) -> Result<()> {
        self.processes.ok(["mkdir", "/brief"])?;
        self.processes
            .ok(["policy", "set", "/brief", "undelete=1s"])?;
        self.put("/brief/file")?;
        self.wait_for_chunks(others + 1)?;
        self.processes.ok(["rm", "/brief/file"])?;
        self.wait_for_chunks(others)
    }

    /// Steps all clocks that servers use.
    fn set_servers(&self, ahead: i64) -> Result<()> {
        let mut clocks = self.clocks[..3].iter();
        clocks.try_for_each(|clock| clock.set(ahead))
    }

    /// Sets the metaserver's clock 30 days ahead for `period`, during which dates must stay right. Afterwards nothing
    /// may be lost or stalled.
    fn check_jump_is_ignored(&self, period: Duration) -> Result<()> {
        self.put("/deleted")?;
        self.processes.ok(["rm", "/deleted"])?;
        let clock = &self.clocks[0];
        clock.set(30 * DAY)?;
        std::thread::scope(|scope| -> Result<()> {
            // A slow request must not prolong the jump, because the cluster follows one that lasts.
            let jump = scope.spawn(move || {
                std::thread::sleep(period);
                clock.set(0)
            });
            while !jump.is_finished() {
                assert_eq!(self.hours_ahead()?, 0);
                std::thread::sleep(Duration::from_millis(100));
            }
            jump.join().expect("it returns errors")
        })?;
        assert_eq!(self.hours_ahead()?, 0);
        self.check_space_is_freed(1)?;
        self.processes.ok(["undelete", "/deleted"])?;
        self.check_contents("/deleted")?;
        assert_eq!(self.warnings()?, [""; 0]);
        Ok(())
    }

    fn signing_key(&self) -> Result<u32> {
        Ok(self.runtime.block_on(self.client.key_status())?.signing.0)
    }
}

mod long {
    use super::*;

    #[test]
    fn an_upload_and_an_open_file_outlast_a_rotation_of_the_keys() -> Result<()> {
        let cluster = Cluster::start([0; 3])?;
        let mount = Mount::new(
            cluster.quarry(&["mount"]),
            &cluster.scratch.path().join("m"),
        )?;
        let mut file = fs::File::create(mount.at("open"))?;
        let mut upload = cluster.quarry(&["put", "-", "/uploaded"]);
        let mut upload = upload.stdin(std::process::Stdio::piped()).spawn()?;
        let mut input = upload.stdin.take().context("a pipe was asked for")?;
        // More than a chunk, so that the upload holds a receipt with the old keys.
        (0..700).try_for_each(|_| input.write_all(&DATA))?;
        let mut rotation = cluster.quarry(&["keys", "rotate"]).spawn()?;
        let mut written = 0;
        while rotation.try_wait()?.is_none() {
            file.write_all(&DATA)?;
            file.sync_all()?;
            written += DATA.len();
            std::thread::sleep(Duration::from_millis(200));
        }
        let keys = ok(&mut cluster.quarry(&["keys", "status", "--json"]))?.stdout;
        let keys: serde_json::Value = serde_json::from_slice(&keys)?;
        assert_eq!(keys["signing_key"], 2);
        assert_eq!(keys["accepted_keys"], serde_json::json!([1, 2]));
        drop((input, file));
        ensure!(upload.wait()?.success(), "the upload failed");
        for (path, len) in [("/open", written), ("/uploaded", 700 * DATA.len())] {
            let read = ok(&mut cluster.quarry(&["cat", path]))?.stdout;
            ensure!(read == vec![DATA[0]; len], "{path} has other contents");
        }
        mount.end()
    }

    #[test]
    fn a_leader_whose_clock_stays_wrong_is_outvoted_and_reported() -> Result<()> {
        let mut cluster = Cluster::start([0, 1, 2])?;
        cluster.check_jump_is_ignored(Duration::from_secs(10))?;
        cluster.processes.ok(["rm", "/deleted"])?;
        cluster.clocks[0].set(30 * DAY)?;
        cluster.wait_for_warning("is 30 days ahead of the other servers")?;
        let status = cluster.quarry(&["status"]).output()?.stdout;
        let status = String::from_utf8(status)?;
        ensure!(status.contains("the clock of metaserver 1"), "{status}");
        ensure!(!status.contains("all is well"), "{status}");

        // It also starts and is elected with that clock.
        cluster.processes.kill("metaserver-1")?;
        start_on(&mut cluster.processes, "metaserver-1", &cluster.clocks[0])?;
        cluster.put("/later")?;
        assert_eq!(cluster.hours_ahead()?, 0);
        cluster.processes.ok(["undelete", "/deleted"])?;
        cluster.check_contents("/deleted")
    }

    #[test]
    fn a_cluster_whose_clocks_were_all_ahead_returns_to_the_real_date() -> Result<()> {
        let cluster = Cluster::start([0; 3])?;
        for ahead in [30 * DAY, 0] {
            cluster.set_servers(ahead)?;
            cluster.wait_for_date(ahead)?;
        }
        cluster.wait_for_warning("versions 30 days ahead")?;
        cluster.check_space_is_freed(0)
    }

    #[test]
    fn a_cluster_that_the_first_release_left_ahead_frees_space_and_regains_the_date() -> Result<()>
    {
        let mut cluster =
            Cluster::start_servers(Release::V0_1.binary()?, &SERVERS.map(|server| (server, 0)))?;
        for ahead in [30 * DAY, 0] {
            cluster.set_servers(ahead)?;
            assert_eq!(cluster.hours_ahead()?, 30 * 24);
        }
        cluster.processes.kill_all(&SERVERS)?;
        cluster.processes.set_program(quarry());
        cluster.processes.start_several(&SERVERS)?;
        cluster.check_space_is_freed(0)?;
        cluster.wait_for_warning("quarry upgrade finalize")?;
        cluster.processes.ok(["upgrade", "finalize"])?;
        cluster.wait_for_date(0)
    }

    #[test]
    fn a_follower_with_a_wrong_clock_keeps_the_date_when_it_is_elected() -> Result<()> {
        let servers = [
            ("metaserver-1", 0),
            ("metaserver-2", 0),
            ("metaserver-3", 1),
            ("dataserver-1", 0),
        ];
        let mut cluster = Cluster::start_servers(quarry(), &servers)?;
        cluster.clocks[1].set(30 * DAY)?;
        cluster.wait_for_warning("the clock of metaserver 3")?;
        for _ in 0..30 {
            assert_eq!(cluster.hours_ahead()?, 0);
            let leader = cluster.runtime.block_on(cluster.client.status())?.leader;
            let log = fs::read_to_string(cluster.processes.folder("metaserver-3").join("log"))?;
            // It leads only until the first report of a follower.
            if log.contains("this machine's clock is wrong: handing over") {
                assert_eq!(cluster.hours_ahead()?, 0);
                return cluster.wait_for_warning("the clock of metaserver 3");
            }
            if leader.0 == 3 {
                std::thread::sleep(Duration::from_secs(1));
                continue;
            }
            let leader = format!("metaserver-{leader}");
            cluster.processes.kill(&leader)?;
            assert_eq!(cluster.hours_ahead()?, 0);
            start_on(&mut cluster.processes, &leader, &cluster.clocks[0])?;
        }
        anyhow::bail!("metaserver 3 was never elected")
    }

    #[test]
    fn a_mount_serves_while_all_clocks_step_by_days_and_the_keys_rotate() -> Result<()> {
        let cluster = Cluster::start([3; 3])?;
        let mount = Mount::new(
            cluster.quarry(&["mount"]),
            &cluster.scratch.path().join("m"),
        )?;
        let mut log = fs::File::create(mount.at("log"))?;
        // Each block is read once, so the kernel has not cached it.
        fs::write(cluster.scratch.path().join("large"), vec![7; 40 << 20])?;
        ok(&mut cluster.quarry(&["put", "large", "/large"]))?;
        let large = fs::File::open(mount.at("large"))?;
        for step in 1..=10 {
            cluster.clocks[3].set(step * 3 * DAY)?;
            log.write_all(&DATA)?;
            log.sync_all()?;
            let mut block = [0; 4096];
            large.read_exact_at(&mut block, (step as u64 - 1) << 22)?;
            assert_eq!(block, [7; 4096]);
            std::thread::sleep(Duration::from_secs(1));
        }
        cluster.wait_for_date(30 * DAY)?;
        wait_until("the keys rotate", || Ok(cluster.signing_key()? > 1))?;
        assert_eq!(cluster.warnings()?, [""; 0]);
        drop((log, large));
        let read = ok(&mut cluster.quarry(&["cat", "/log"]))?.stdout;
        ensure!(read == DATA.repeat(10), "the log has other contents");
        mount.end()
    }

    #[test]
    fn a_client_or_dataserver_with_a_wrong_clock_works_or_blames_the_clock() -> Result<()> {
        let cluster = Cluster::start([0, 1, 2])?;
        cluster.clocks[3].set(30 * HOUR)?;
        cluster.clocks[1].set(5 * HOUR)?;
        cluster.put("/a")?;
        cluster.wait_for_warning("is 5 hours ahead of the other servers")?;

        // The certificates are not valid yet by this clock, but open connections stay.
        cluster.clocks[1].set(-5 * HOUR)?;
        cluster.wait_for_warning("new connections to dataserver 1")?;
        cluster.check_contents("/a")?;

        // By this clock every capability has expired.
        cluster.clocks[1].set(30 * HOUR)?;
        cluster.check_contents("/a")?;
        let said = format!("{:#}", cluster.put("/b").unwrap_err());
        ensure!(said.contains("clock") && said.contains("NTP"), "{said}");
        cluster.clocks[1].set(0)?;
        cluster.put("/b")?;
        cluster.check_contents("/b")
    }
}
