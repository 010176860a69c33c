//! A cluster whose servers know each other by name survives a slow or failing name server.

use super::{Admin, METASERVERS, isolate};
use anyhow::{Context, Result, ensure};
use quarry_tests::processes::{Net, Processes};
use quarry_tests::run::tool;
use std::net::UdpSocket;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

/// The search domain of the test's own commands. Faults affect all other queries.
const ADMIN_DOMAIN: &str = "admin";

/// A name server that resolves every name to 127.0.0.1.
#[derive(Default)]
struct Dns {
    delay_ms: AtomicU64,
    fails: AtomicBool,
    /// The queries that were delayed or failed.
    affected: AtomicU64,
}

impl Dns {
    /// Starts it as the only name server of new namespaces.
    fn start(scratch: &Path) -> Result<Arc<Dns>> {
        isolate()?;
        for (name, text) in [
            ("resolv.conf", "nameserver 127.0.0.1\nsearch servers\n"),
            ("nsswitch.conf", "passwd: files\ngroup: files\nhosts: dns\n"),
        ] {
            let (ours, theirs) = (scratch.join(name), Path::new("/etc").join(name));
            std::fs::write(&ours, text)?;
            tool("mount", [Path::new("--bind"), &ours, &theirs])?;
        }
        let socket = Arc::new(UdpSocket::bind("127.0.0.1:53")?);
        let dns = Arc::new(Dns::default());
        let serving = Arc::clone(&dns);
        std::thread::spawn(move || {
            let mut buffer = [0; 512];
            while let Ok((len, from)) = socket.recv_from(&mut buffer) {
                let (dns, socket) = (Arc::clone(&serving), Arc::clone(&socket));
                std::thread::spawn(move || socket.send_to(&dns.answer(&buffer[..len]), from));
            }
        });
        Ok(dns)
    }

    /// The reply to a query with one question (RFC 1035 §4.1).
    fn answer(&self, query: &[u8]) -> Vec<u8> {
        let is_affected = !String::from_utf8_lossy(query).contains(ADMIN_DOMAIN);
        let (delay_ms, fails) = if is_affected {
            (self.delay_ms.load(SeqCst), self.fails.load(SeqCst))
        } else {
            (0, false)
        };
        self.affected
            .fetch_add(u64::from(fails || delay_ms > 0), SeqCst);
        std::thread::sleep(Duration::from_millis(delay_ms));
        let mut reply = query.to_vec();
        let servfail = if fails { 2 } else { 0 };
        reply[2..4].copy_from_slice(&[0x81, 0x80 | servfail]);
        let asks_for_ipv4 = query.ends_with(&[0, 1, 0, 1]);
        if asks_for_ipv4 && !fails {
            reply[7] = 1;
            reply.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 127, 0, 0, 1]);
        }
        reply
    }
}

fn command(cluster: &Processes<'_>, args: &[&str]) -> Command {
    let mut command = cluster.quarry(args);
    command.env("LOCALDOMAIN", ADMIN_DOMAIN);
    command
}

/// Starts three metaservers and a dataserver, and returns them with the leader's name.
fn start(scratch: &Path) -> Result<(Processes<'static>, String)> {
    let metaservers = [1, 2, 3].map(|id| format!("meta-{id}:741{id}"));
    let dataservers = ["data-1:7421".to_owned()];
    let dir = scratch.join("cluster");
    let mut cluster = Processes::init_several(&dir, &metaservers, &dataservers, Net::Here, &[])?;
    cluster.start_several(&METASERVERS)?;
    cluster.start("dataserver-1")?;
    let leader = Admin(&|args| command(&cluster, args)).wait_for_metaservers()?;
    Ok((cluster, leader))
}

#[test]
fn a_restarted_metaserver_is_reached_although_dns_is_slow() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let dns = Dns::start(scratch.path())?;
    dns.delay_ms.store(400, SeqCst);
    let (mut cluster, leader) = start(scratch.path())?;
    let follower = METASERVERS.into_iter().find(|name| *name != leader);
    let follower = follower.context("no follower")?;
    cluster.kill(follower)?;
    cluster.start(follower)?;
    Admin(&|args| command(&cluster, args)).wait_for_metaservers()?;
    // The next write needs the restarted one.
    cluster.kill(&leader)?;
    Admin(&|args| command(&cluster, args)).put_and_get("/after")?;
    ensure!(dns.affected.load(SeqCst) > 0, "no query was delayed");
    Ok(())
}

#[test]
fn a_cluster_serves_and_fails_over_while_dns_fails() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let dns = Dns::start(scratch.path())?;
    let (mut cluster, leader) = start(scratch.path())?;
    Admin(&|args| command(&cluster, args)).put_and_get("/before")?;
    // Followers look each other up within a second.
    std::thread::sleep(Duration::from_secs(2));
    dns.fails.store(true, SeqCst);
    cluster.kill(&leader)?;
    // By then a dataserver that has not reached the new leader refuses writes.
    std::thread::sleep(quarry_common::limits::WRITE_LEASE);
    Admin(&|args| command(&cluster, args)).put_and_get("/during")?;
    ensure!(dns.affected.load(SeqCst) > 0, "no query failed");
    Ok(())
}
