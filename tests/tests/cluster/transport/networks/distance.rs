//! Metaservers that are far apart, behind relays that delay every datagram.

use super::{METASERVERS, isolate, put_and_get};
use anyhow::{Context, Result, ensure};
use quarry_client::{Client, ClientFile, Place};
use quarry_tests::mounts::Mount;
use quarry_tests::processes::{Net, Processes};
use quarry_tests::run::wait_until;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::{File, Permissions};
use std::io::Write;
use std::net::{SocketAddr, UdpSocket};
use std::ops::RangeInclusive;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

/// The ports on which the metaservers listen. Each advertises its relay, 100 ports lower.
const PORTS: RangeInclusive<u16> = 7511..=7513;

/// Sends datagrams from a socket to an address, in order and after a delay.
struct Line(Sender<(Instant, Vec<u8>)>);

impl Line {
    fn new(socket: UdpSocket, to: SocketAddr, delay: Duration) -> Line {
        let (queue, queued) = channel::<(Instant, Vec<u8>)>();
        std::thread::spawn(move || {
            for (at, datagram) in queued {
                std::thread::sleep(delay.saturating_sub(at.elapsed()));
                let _lost = socket.send_to(&datagram, to);
            }
        });
        Line(queue)
    }

    fn send(&self, datagram: &[u8]) -> Result<()> {
        Ok(self.0.send((Instant::now(), datagram.to_vec()))?)
    }
}

/// Relays between the callers of `outside` and `server`, with a one-way `delay`.
fn relay(outside: &UdpSocket, server: SocketAddr, delay: Duration) -> Result<()> {
    let mut lines = HashMap::new();
    let mut buffer = vec![0; 1 << 16];
    loop {
        let (len, from) = outside.recv_from(&mut buffer)?;
        let line = match lines.entry(from) {
            Entry::Occupied(line) => line.into_mut(),
            Entry::Vacant(vacant) => {
                let inside = UdpSocket::bind("127.0.0.1:0")?;
                let line = Line::new(inside.try_clone()?, server, delay);
                let back = Line::new(outside.try_clone()?, from, delay);
                std::thread::spawn(move || -> Result<()> {
                    let mut buffer = vec![0; 1 << 16];
                    loop {
                        let len = inside.recv(&mut buffer)?;
                        back.send(&buffer[..len])?;
                    }
                });
                vacant.insert(line)
            }
        };
        line.send(&buffer[..len])?;
    }
}

/// Creates a cluster whose metaservers are behind relays.
fn init(scratch: &Path, delay: Duration) -> Result<Processes<'static>> {
    isolate()?;
    let mut relays = Vec::new();
    for port in PORTS {
        let outside = UdpSocket::bind(("127.0.0.1", port - 100))?;
        relays.push(outside.local_addr()?.to_string());
        std::thread::spawn(move || relay(&outside, ([127, 0, 0, 1], port).into(), delay));
    }
    let dataservers = ["127.0.0.1:7421".to_owned()];
    let dir = scratch.join("cluster");
    let mut cluster = Processes::init_several(&dir, &relays, &dataservers, Net::Here, &[])?;
    cluster.keep_logs();
    Ok(cluster)
}

fn start_metaservers(cluster: &mut Processes<'_>, more: &[&str]) -> Result<()> {
    for (name, port) in METASERVERS.into_iter().zip(PORTS) {
        let listen = format!("127.0.0.1:{port}");
        cluster.start_with(name, &[&["--listen", &listen], more].concat())?;
    }
    Ok(())
}

#[test]
fn a_distant_mount_saves_requests_with_the_same_results() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let mut cluster = init(scratch.path(), Duration::from_millis(4))?;
    start_metaservers(&mut cluster, &[])?;
    cluster.start("dataserver-1")?;
    put_and_get(&cluster, "/ready")?;
    let mount = Mount::new(
        cluster.quarry(["mount", "-o", "distant"]),
        &scratch.path().join("mount"),
    )?;
    let runtime = tokio::runtime::Runtime::new()?;
    let other = runtime.block_on(Client::connect(ClientFile::load(&cluster.client_file())?))?;
    let chmod = |file: &File, mode| file.set_permissions(Permissions::from_mode(mode));
    let create = || File::create(mount.at("file"));
    let stat = || runtime.block_on(other.stat(b"/file"));

    // A sweep may move the data before it is located.
    wait_until("a small file needs no dataserver", || {
        create()?.write_all(&[7; 4_096])?;
        let extents = runtime.block_on(other.locate(b"/file"))?;
        Ok(!matches!(extents[0].at, Place::Chunk { .. }))
    })?;
    ensure!(cluster.ok(["cat", "/file"])?.stdout == [7; 4_096]);

    let mut file = create()?;
    wait_until("a redundant chown is not sent", || {
        file.set_modified(std::time::UNIX_EPOCH)?;
        let before = file.metadata()?.ctime_nsec();
        fchown(&file, Some(0), None)?;
        Ok(file.metadata()?.ctime_nsec() == before)
    })?;
    // This round trip outlasts the time for which a ctime is current.
    let before = stat()?.ctime;
    fchown(&file, Some(0), None)?;
    ensure!(stat()?.ctime > before);

    chmod(&file, 0o4700)?;
    fchown(&file, Some(0), None)?;
    ensure!(stat()?.mode == 0o700);

    // The last mode equals the committed one, but must undo a deferred one.
    chmod(&file, 0o600)?;
    file.write_all(b"data")?;
    chmod(&file, 0o644)?;
    chmod(&file, 0o600)?;
    drop(file);
    ensure!(stat()?.mode == 0o600);
    mount.end()
}

#[test]
fn a_distance_that_prevents_elections_is_reported_with_a_setting_that_works() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let mut cluster = init(scratch.path(), Duration::from_millis(250))?;
    start_metaservers(&mut cluster, &[])?;
    let status = cluster.quarry(["status"]).output()?;
    let said = String::from_utf8_lossy(&status.stdout);
    ensure!(!status.status.success(), "{said}");
    let number_after = |words: &str| -> Result<u64> {
        let (_, rest) = said
            .split_once(words)
            .with_context(|| format!("{status:?}"))?;
        Ok(rest.split(' ').next().unwrap_or_default().parse()?)
    };
    ensure!(number_after(" takes ")? >= 450, "{said}");
    let advised = number_after("set election_timeout_ms = ")?.to_string();
    let log = cluster.folder("metaserver-1").join("log");
    wait_until("the log names the setting", || {
        Ok(std::fs::read_to_string(&log)?.contains("set election_timeout_ms"))
    })?;

    cluster.kill_all(&METASERVERS)?;
    start_metaservers(&mut cluster, &["--election-timeout-ms", &advised])?;
    cluster.ok(["mkdir", "/far"]).map(drop)
}
