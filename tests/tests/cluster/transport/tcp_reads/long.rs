//! The same faults in the middle of a read, over each transport.

use super::{Site, TCP_FAULTS};
use anyhow::{Context, Result, ensure};
use quarry_tests::damage::replicas;
use quarry_tests::network::Cable;
use quarry_tests::run::wait_until;
use rustix::process::Signal;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

/// Several times the read-ahead, so that most of the file is still unread at a fault.
const LEN: usize = 24 << 20;

/// A read that has started, and waits for its pipe.
struct Reading {
    process: Child,
    head: Vec<u8>,
}

impl Reading {
    fn start(mut cat: Command) -> Result<Reading> {
        let mut process = cat.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let mut head = vec![0; 1 << 20];
        let output = process.stdout.as_mut().context("a pipe")?;
        output.read_exact(&mut head)?;
        Ok(Reading { process, head })
    }

    fn finish(self) -> Result<Output> {
        let mut output = self.process.wait_with_output()?;
        output.stdout = [self.head, output.stdout].concat();
        Ok(output)
    }

    fn succeeds(self, site: &Site) -> Result<()> {
        let output = self.finish()?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{said}");
        ensure!(output.stdout == site.contents, "wrong bytes");
        Ok(())
    }
}

/// Starts a read, and returns it with the dataserver that has sent the most.
fn start_reading(site: &Site, transport: &str) -> Result<(Reading, String)> {
    let rules = [7421, 7422, 7423].map(|port| format!("th sport {port} counter"));
    site.cable.filter(&rules.each_ref().map(String::as_str))?;
    let reading = Reading::start(site.cat(transport))?;
    let counted = site.cable.counted()?;
    ensure!(counted.iter().sum::<u64>() < LEN as u64, "the read is over");
    let (_, busiest) = counted.into_iter().zip(1..).max().context("counters")?;
    Ok((reading, format!("dataserver-{busiest}")))
}

fn faults(transport: &str, encryption: &str) -> Result<()> {
    let cable = Cable::new()?;
    let mut site = Site::start(&cable, 3, LEN)?;
    site.encrypt(encryption)?;

    let (reading, server) = start_reading(&site, transport)?;
    site.cluster.signal(&server, Signal::STOP)?;
    reading.succeeds(&site).context("a paused server")?;
    site.cluster.signal(&server, Signal::CONT)?;

    let (reading, server) = start_reading(&site, transport)?;
    site.cluster.kill(&server)?;
    reading.succeeds(&site).context("a killed server")?;
    site.cluster.start(&server)?;

    let (reading, _) = start_reading(&site, transport)?;
    cable.lose(100)?;
    std::thread::scope(|scope| {
        let finished = scope.spawn(|| reading.succeeds(&site));
        std::thread::sleep(Duration::from_secs(5));
        let was_cut = !finished.is_finished() && cable.lost()? > 0;
        cable.lose(2)?;
        finished.join().expect("it returns errors")?;
        ensure!(was_cut && cable.lost()? > 0, "nothing was lost");
        cable.heal()
    })?;

    let mut cat = site.cat(transport);
    cat.env("QUARRY_CLUSTER", site.add_user("anna")?);
    let reading = Reading::start(cat)?;
    site.cluster.ok(["user", "revoke", "anna"])?;
    wait_until("the servers have closed the TCP connections", || {
        let mut sockets = cable.on_servers("ss".as_ref());
        let sockets = sockets.args(["-tH", "state", "established"]).output()?;
        Ok(sockets.status.success() && sockets.stdout.is_empty())
    })?;
    // QUIC has no such socket to watch. The dataservers poll once a second.
    std::thread::sleep(Duration::from_secs(3));
    let output = reading.finish()?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(
        said.contains("revoked") && output.stdout.len() < LEN,
        "{said}"
    );

    // Each replica is damaged in its own way, and only together do they have the whole file.
    for number in 1..=3u64 {
        let folder = site.cluster.folder(&format!("dataserver-{number}"));
        let replicas = replicas(&folder.join("disk-1"))?;
        let replica = replicas.values().next().context("a replica")?;
        let file = File::options().write(true).open(&replica.path)?;
        match number {
            3 => file.set_len(18 << 20)?,
            _ => file.write_all_at(b"damage", number * (6 << 20))?,
        }
    }
    site.traffic(transport).context("damaged replicas")?;
    Ok(())
}

#[test]
fn reads_over_quic_survive_faults() -> Result<()> {
    faults("quic", "on")
}

#[test]
fn reads_over_encrypted_tcp_survive_faults() -> Result<()> {
    faults("tcp", "on")
}

#[test]
fn reads_over_unencrypted_tcp_survive_faults() -> Result<()> {
    faults("tcp", "off")
}

#[test]
fn unencrypted_reads_fall_back_survive_a_restart_and_end_without_a_leader() -> Result<()> {
    let cable = Cable::new()?;
    let mut site = Site::start(&cable, 1, LEN)?;
    site.encrypt("off")?;
    site.falls_back_to_quic(&TCP_FAULTS)?;

    // The setting survives a restart of everything.
    cable.heal()?;
    site.cluster.kill_all(&site.cluster.running())?;
    site.cluster.keep_logs();
    site.cluster.start_all(1)?;
    // The packets alone prove nothing: the kernel still retransmits for the sockets of the killed dataserver.
    wait_until("reads are unencrypted", || {
        let log = site.cluster.end_of_log("dataserver-1");
        Ok(log.contains("encryption of reads over TCP is off") && site.traffic("tcp")?.clear > 0)
    })?;

    site.cluster.kill("metaserver-1")?;
    wait_until("the dataserver encrypts again", || {
        let log = site.cluster.end_of_log("dataserver-1");
        Ok(log.contains("encryption of reads over TCP is on"))
    })
}
