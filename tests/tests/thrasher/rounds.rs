//! The rounds of faults. A round starts without waiting for the repairs after the previous one.

use crate::faults::{self, DriveFault};
use crate::frontends::{Frontends, MOUNTS};
use crate::{Thrasher, admin};
use anyhow::{Context, Result, ensure};
use quarry_tests::drill::Fault;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use std::ops::Range;
use std::time::{Duration, Instant};

#[derive(Clone, Copy, Debug)]
pub enum Round {
    /// A metaserver and a dataserver are killed, paused or partitioned, and the mounts are taken over.
    Servers,
    /// A drive hangs while a metaserver fails.
    HungDrive,
    /// A drive dies and is replaced by an empty one.
    LostDrive,
    /// One drive or all of them fill up.
    FullDrives,
    /// All servers lose power, sometimes during a rebuild.
    PowerCut,
    /// So many servers stop that data cannot be read.
    Outage,
    /// All gateways and mounts are killed.
    Frontends,
    /// The processes that serve the mounts are killed, and their supervisors replace them.
    MountCrash,
    /// All metaservers are destroyed, and restored from the archive.
    Restore,
    /// The mirror completes several rounds, between which files cross its border.
    Border,
    /// The tree fails over to the standby, changes there, and fails back.
    Failover,
}

impl Round {
    /// These are played in random order, again and again.
    const DECK: [Round; 10] = [
        Round::Servers,
        Round::Servers,
        Round::HungDrive,
        Round::LostDrive,
        Round::FullDrives,
        Round::PowerCut,
        Round::Outage,
        Round::Frontends,
        Round::MountCrash,
        Round::Restore,
    ];

    /// A run of the default length has no time for these.
    const SLOW: [Round; 2] = [Round::Border, Round::Failover];

    /// The rounds that `QUARRY_THRASH_ROUNDS` names, or else the default ones.
    pub fn deck(with_slow: bool) -> Result<Vec<Round>> {
        let all = [&Round::DECK[..], &Round::SLOW].concat();
        let Ok(names) = std::env::var("QUARRY_THRASH_ROUNDS") else {
            return Ok(if with_slow { all } else { Round::DECK.to_vec() });
        };
        let named = |name: &str| {
            let round = all
                .iter()
                .copied()
                .find(|round| format!("{round:?}") == name);
            round.with_context(|| format!("'{name}' is not one of {all:?}"))
        };
        names.split(',').map(named).collect()
    }

    /// Whether operations may fail. Wrong results are never allowed.
    fn allows_errors(self) -> bool {
        !matches!(
            self,
            Round::Servers | Round::HungDrive | Round::LostDrive | Round::Border | Round::Failover
        )
    }
}

impl Thrasher<'_> {
    /// Plays shuffled decks of these rounds beside the mirror, which fails after each deck and at the end.
    pub fn play_for(&mut self, duration: Duration, rounds: &[Round]) -> Result<()> {
        let end = Instant::now() + duration;
        loop {
            let mut deck = rounds.to_vec();
            deck.retain(|round| self.can_play(*round));
            deck.shuffle(&mut self.drill.random);
            for round in deck.into_iter().rev().take_while(|_| Instant::now() < end) {
                self.standby.keep_running(self.drill)?;
                self.play(round)?;
                if let Some(soak) = &mut self.soak {
                    soak.sample(self.drill)?;
                    self.drill.trim_drives()?;
                }
            }
            self.fail_the_mirror()?;
            if Instant::now() >= end {
                return Ok(());
            }
            self.standby.verify(self.drill)?;
        }
    }

    pub fn play(&mut self, round: Round) -> Result<()> {
        self.drill.say(&format!("round: {round:?}"));
        if let Round::LostDrive = round {
            // Data that lacks replicas already need not survive it.
            self.drill.wait_until_clean()?;
        }
        if round.allows_errors() {
            self.workers.ask(&format!("tolerate {round:?}"))?;
        } else if matches!(round, Round::Servers | Round::HungDrive | Round::LostDrive) {
            self.workers.announce_hidden_fault()?;
        }
        let undo = self.start_maintenance()?;
        match round {
            Round::Servers => {
                let fault = faults::of_a_dataserver(self.drill);
                self.during(&fault, |this| {
                    for mount in this.restartable_mounts() {
                        Frontends::take_over(this.drill, mount)?;
                    }
                    this.fail_a_metaserver()
                })?;
            }
            Round::HungDrive => {
                let drives = faults::drives(self.drill)?;
                let hung =
                    DriveFault::hang(drives.choose(&mut self.drill.random).context("no drive")?)?;
                self.drill.say(&format!("{hung:?}"));
                self.fail_a_metaserver()?;
            }
            Round::LostDrive => self.replace_a_drive()?,
            Round::FullDrives => self.fill_drives()?,
            Round::PowerCut => self.cut_power()?,
            Round::Outage => self.stop_too_many()?,
            Round::Frontends => {
                self.sleep(0.5..3.0);
                self.frontends = Frontends::default();
                self.frontends = Frontends::start(self.drill)?;
            }
            Round::MountCrash => {
                for mount in self.restartable_mounts() {
                    self.sleep(0.0..1.0);
                    self.frontends.crash(self.drill, mount)?;
                }
            }
            Round::Restore => self.restore()?,
            Round::Border => self.cross_the_border()?,
            Round::Failover => self.fail_over_and_back()?,
        }
        if let Some(undo) = undo {
            self.try_command(&undo)?;
        }
        if round.allows_errors() {
            self.wait_until_writable()?;
        }
        if matches!(round, Round::Restore | Round::Outage | Round::PowerCut) {
            // These can end the mount's session.
            Frontends::acknowledge_losses(self.drill, "writeback")?;
        }
        self.workers.ask("progress")?;
        let is_restored = matches!(round, Round::Restore);
        self.replica
            .ask(if is_restored { "restored" } else { "crash" })?;
        self.border.ask("cross").map(drop)
    }

    fn restartable_mounts(&self) -> Vec<&'static str> {
        let names = MOUNTS.into_iter().map(|(name, _)| name);
        names.filter(|name| !self.spares(name)).collect()
    }

    pub fn sleep(&mut self, seconds: Range<f64>) {
        std::thread::sleep(Duration::from_secs_f64(
            self.drill.random.random_range(seconds),
        ));
    }

    fn during(
        &mut self,
        fault: &Fault,
        action: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let fault = self.soften(fault);
        let injected = self.drill.inject(&fault)?;
        action(self)?;
        self.drill.heal(&fault, injected)
    }

    pub fn inject_for(&mut self, fault: &Fault, seconds: Range<f64>) -> Result<()> {
        self.during(fault, |this| {
            this.sleep(seconds);
            Ok(())
        })
    }

    fn fail_a_metaserver(&mut self) -> Result<()> {
        self.sleep(0.0..7.0);
        let fault = faults::of_a_metaserver(self.drill);
        self.inject_for(&fault, 0.5..8.0)
    }

    fn replace_a_drive(&mut self) -> Result<()> {
        let mut servers = self.drill.dataservers();
        servers.retain(|server| !self.spares(server));
        let drill = &mut *self.drill;
        let server = servers.choose(&mut drill.random).context("no dataserver")?;
        let disks = drill.disks_of(server);
        let disk = disks.choose(&mut drill.random).context("no disk")?;
        drill.say(&format!("{} is lost", disk.display()));
        drill.cluster.kill(server)?;
        let lost = std::fs::read_link(disk)?;
        drill.install_drive(disk)?;
        // The old drive stays mounted, and a soak loses dozens.
        std::fs::remove_dir_all(lost)?;
        drill
            .cluster
            .start_with(server, &[&format!("--replace-disk={}", disk.display())])
    }

    fn fill_drives(&mut self) -> Result<()> {
        let drives = faults::drives(self.drill)?;
        let random = &mut self.drill.random;
        let count = if random.random_ratio(1, 3) { 1 } else { drives.len() };
        let percent = [93, 97, 100][random.random_range(0..3)];
        let chosen = drives.sample(random, count);
        let full = chosen
            .map(|drive| DriveFault::fill(drive, percent))
            .collect::<Result<Vec<_>>>()?;
        self.drill
            .say(&format!("{} drives are {percent}% full", full.len()));
        self.sleep(6.0..24.0);
        Ok(())
    }

    fn cut_power(&mut self) -> Result<()> {
        if self.drill.random.random() {
            let all = self.drill.dataservers();
            let victim = all
                .choose(&mut self.drill.random)
                .context("no dataserver")?;
            self.drill.cluster.kill(victim)?;
            self.drill.say(&format!("SIGKILL of {victim}"));
            self.sleep(5.0..11.0);
        }
        self.sleep(0.5..3.0);
        self.drill.cut_power()
    }

    /// Lasts longer than a session's lease, and long enough for `health.py` to judge the cluster's verdict.
    fn stop_too_many(&mut self) -> Result<()> {
        let servers = if self.drill.random.random_ratio(1, 3) {
            self.drill.metaservers().split_off(1)
        } else {
            self.drill.dataservers()
        };
        let fault = if self.drill.random.random() {
            Fault::Killed(servers)
        } else {
            Fault::Paused(servers)
        };
        self.inject_for(&fault, 18.0..20.0)
    }

    /// Starts work that runs during a round. Returns the command that ends it, if it needs one.
    fn start_maintenance(&mut self) -> Result<Option<String>> {
        let disks = admin::json(self.drill, "disk list")?;
        let disk = disks
            .as_array()
            .and_then(|disks| disks.choose(&mut self.drill.random));
        let disk = &disk.context("no disk")?["disk"];
        let pools = self.drill.status()?.pools;
        let (pool, layout, _) = pools.choose(&mut self.drill.random).context("no pool")?;
        let (start, undo) = match self.drill.random.random_range(0..12) {
            0..4 => (
                format!("disk drain {disk}"),
                Some(format!("disk undrain {disk}")),
            ),
            4 => ("scrub start".into(), None),
            5 => ("keys rotate".into(), None),
            6 => ("fsck --repair".into(), None),
            7 if layout.pg_count < 512 => (format!("pg split --pool {pool}"), None),
            _ => return Ok(None),
        };
        self.try_command(&start)?;
        Ok(undo)
    }

    /// Runs a command that the cluster may refuse in its present state.
    fn try_command(&self, words: &str) -> Result<()> {
        let output = admin::command(self.drill, "root", words).output()?;
        ensure!(
            matches!(output.status.code(), Some(0 | 1)),
            "quarry {words}: {output:?}"
        );
        let message = String::from_utf8_lossy(&output.stderr);
        self.drill.say(&format!(
            "quarry {words}: {} {}",
            output.status,
            message.trim()
        ));
        Ok(())
    }

    /// Waits until the leader knows that all disks are up and have space.
    fn wait_until_writable(&self) -> Result<()> {
        admin::eventually(|| {
            let disks = admin::json(self.drill, "disk list")?;
            let writable = disks.as_array().context("no disks")?.iter().filter(|disk| {
                disk["up"] == true
                    && disk["free"].as_u64() > disk["total"].as_u64().map(|total| total / 10)
            });
            let installed = self.shape.dataservers * self.shape.disks.count();
            ensure!(
                writable.count() == installed,
                "disks are not writable: {disks}"
            );
            Ok(())
        })
    }
}
