//! An idle mount sends nothing, and is coherent from its next call on.

use crate::mounts::caching::old_kernel::InUse;
use crate::mounts::mounted;
use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::Sandbox;
use quarry_tests::mounts::Mount;
use quarry_tests::run::{tool, wait_until};
use rustix::fs::{FlockOperation, flock};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Longer than the interval of keep-alives, and as long as 25 pings.
const WINDOW: Duration = Duration::from_secs(5);

/// Counts the UDP datagrams that a mount sends, in the test's network namespace.
struct Datagrams(String);

impl Datagrams {
    fn of(mount: &Mount) -> Result<Datagrams> {
        let pid = mount.pid().context("the mount has ended")?;
        let sockets = tool("ss", ["-uanpH"])?;
        let own = sockets
            .lines()
            .filter(|line| line.contains(&format!("pid={pid},")));
        let ports: Vec<&str> = own
            .filter_map(|line| line.split_whitespace().nth(3)?.rsplit(':').next())
            .collect();
        let (table, ports) = (format!("mount{pid}"), ports.join(", "));
        let rules = format!(
            "add table inet {table}; add chain inet {table} sent {{ type filter hook output priority 0; }}; \
             add rule inet {table} sent udp sport {{ {ports} }} counter"
        );
        tool("nft", [rules])?;
        Ok(Datagrams(table))
    }

    fn count(&self) -> Result<u64> {
        let listing = tool("nft", ["list", "table", "inet", &self.0])?;
        let mut words = listing
            .split_whitespace()
            .skip_while(|word| *word != "packets");
        Ok(words.nth(1).context("no counter")?.parse()?)
    }
}

/// The datagrams that each mount sends during the next [`WINDOW`].
fn sent(mounts: &[Datagrams; 3]) -> Result<[u64; 3]> {
    let counts = || {
        mounts
            .iter()
            .map(Datagrams::count)
            .collect::<Result<Vec<_>>>()
    };
    let before = counts()?;
    sleep(WINDOW);
    let after = counts()?;
    let sent = [0, 1, 2].map(|mount| after[mount] - before[mount]);
    println!("datagrams in {WINDOW:?} from the idle, locking and reading mounts: {sent:?}");
    Ok(sent)
}

fn mode(mount: &Mount, name: &str) -> Result<u32> {
    Ok(mount.at(name).metadata()?.mode() & 0o777)
}

#[test]
fn an_idle_mount_is_silent_and_stays_coherent() -> Result<()> {
    let it = Sandbox::start(1)?;
    let at = |name: &str| it.scratch.path().join(name);
    let mount = |name: &str| mounted(&it.dev, &at(name), &[]);
    let (idle, locking) = (mount("idle")?, mount("locking")?);
    let (reading, other) = (mount("reading")?, mount("other")?);
    let in_use = InUse::new(idle.at("busy"), &at("local"))?;
    fs::create_dir(idle.at("dir"))?;
    fs::write(idle.at("dir/file"), "old")?;
    fs::write(idle.at("dir/gone"), "")?;
    let lock = File::create(locking.at("lock"))?;
    flock(&lock, FlockOperation::LockExclusive)?;
    let reader = File::open(reading.at("dir/file"))?;
    let read = || -> Result<[u8; 3]> {
        let mut bytes = [0; 3];
        reader.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    };
    ensure!(&read()? == b"old");
    // Fill each of the kernel's caches.
    ensure!(fs::read(idle.at("dir/file"))? == b"old" && !idle.at("dir/new").exists());
    ensure!(fs::read_dir(idle.at("dir"))?.count() == 2 && mode(&idle, "dir/file")? != 0o600);

    let counters = [
        Datagrams::of(&idle)?,
        Datagrams::of(&locking)?,
        Datagrams::of(&reading)?,
    ];
    ensure!(sent(&counters)?[0] > 0, "nothing is counted");
    wait_until("the idle mount is silent", || {
        let [idle, locking, _] = sent(&counters)?;
        // The holder of a lock keeps its session and its keep-alives.
        Ok(idle == 0 && (1..20).contains(&locking))
    })?;

    // The root's attributes are served without the stream, and so must not be cached.
    for bits in [0o711, 0o755] {
        fs::set_permissions(other.path(), Permissions::from_mode(bits))?;
        ensure!(mode(&idle, "")? == bits);
    }
    fs::write(other.at("dir/file"), "new")?;
    fs::rename(other.at("dir/gone"), other.at("dir/new"))?;
    fs::set_permissions(other.at("dir/file"), Permissions::from_mode(0o600))?;
    ensure!(&read()? == b"new");
    ensure!(!idle.at("dir/gone").exists() && idle.at("dir/new").exists());
    ensure!(mode(&idle, "dir/file")? == 0o600 && fs::read(idle.at("dir/file"))? == b"new");
    in_use.check("an idle period")?;

    // The mount writes in a new session, and receives invalidations again.
    let data = vec![7; 100_000];
    fs::write(idle.at("dir/file"), &data)?;
    ensure!(fs::read(other.at("dir/file"))? == data);
    let file = File::open(idle.at("dir/file"))?;
    for bits in 0o640..0o650 {
        fs::set_permissions(other.at("dir/file"), Permissions::from_mode(bits))?;
        ensure!(file.metadata()?.mode() & 0o777 == bits);
    }

    // An idle mount keeps its lock, and loses it long before its session's lease ends if it dies.
    let waiter = File::open(other.at("lock"))?;
    let try_lock = || flock(&waiter, FlockOperation::NonBlockingLockExclusive).is_ok();
    ensure!(!try_lock());
    locking.kill()?;
    let killed_at = Instant::now();
    flock(&waiter, FlockOperation::LockExclusive)?;
    ensure!(killed_at.elapsed() < Duration::from_secs(40));

    drop((lock, reader, file, waiter));
    in_use.end()?;
    for mount in [idle, reading, other] {
        mount.end()?;
    }
    it.end()
}
