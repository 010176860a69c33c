//! Large reads use TCP where it works and QUIC where it does not, and are encrypted unless an admin says otherwise.

mod long;

use anyhow::{Context, Result, ensure};
use quarry_tests::network::{Cable, SERVERS};
use quarry_tests::power::LoopDisk;
use quarry_tests::processes::Processes;
use quarry_tests::run::{ok, wait_until};
use std::fs;
use std::process::Command;

/// Ways to break TCP. The last is a path that silently drops large packets, which takes seconds to detect.
const TCP_FAULTS: [&str; 3] = [
    "meta l4proto tcp counter drop",
    "meta l4proto tcp quota over 1500 kbytes counter reject with tcp reset",
    "meta l4proto tcp meta length > 1400 quota over 1500 kbytes counter drop",
];

/// Matches the TCP packets in which the file's filler is visible.
const CLEAR: &str = "meta l4proto tcp @th,1024,64 0x5151515151515151 counter";

/// A cluster behind a cable, with one file.
struct Site<'a> {
    cluster: Processes<'a>,
    cable: &'a Cable,
    contents: Vec<u8>,
    _disk: LoopDisk,
    scratch: tempfile::TempDir,
}

/// The bytes that arrived at the client.
#[derive(Debug)]
struct Traffic {
    tcp: u64,
    udp: u64,
    clear: u64,
}

impl<'a> Site<'a> {
    fn start(cable: &'a Cable, dataservers: u32, len: usize) -> Result<Site<'a>> {
        let scratch = tempfile::tempdir()?;
        let disk = LoopDisk::new(scratch.path(), "disk", 4 << 30)?;
        let ports = [7410].into_iter().chain(7421..7421 + dataservers);
        let addresses: Vec<String> = ports.map(|port| format!("{SERVERS}:{port}")).collect();
        let mut cluster = Processes::init(&disk.path().join("cluster"), &addresses, Some(cable))?;
        cluster.start_all(dataservers)?;
        let mut contents = vec![0x51; len];
        for (number, page) in contents.chunks_mut(4_096).enumerate() {
            page[..8].copy_from_slice(&(number as u64).to_le_bytes());
        }
        let local = scratch.path().join("local");
        fs::write(&local, &contents)?;
        cluster.ok(["put", local.to_str().context("utf-8")?, "/file"])?;
        cluster.ok(["chmod", "644", "/file"])?;
        Ok(Site {
            cluster,
            cable,
            contents,
            _disk: disk,
            scratch,
        })
    }

    fn cat(&self, transport: &str) -> Command {
        let mut command = self.cluster.quarry(["cat", "/file"]);
        command.env("QUARRY_READ_TRANSPORT", transport);
        command
    }

    /// Reads the file under these rules, and returns their counters.
    fn read_under(&self, transport: &str, rules: &[&str]) -> Result<Vec<u64>> {
        self.cable.filter(rules)?;
        let output = ok(&mut self.cat(transport))?;
        ensure!(
            output.stdout == self.contents,
            "wrong bytes under {rules:?}"
        );
        self.cable.counted()
    }

    fn traffic(&self, transport: &str) -> Result<Traffic> {
        let rules = [
            "meta l4proto tcp counter",
            "meta l4proto udp counter",
            CLEAR,
        ];
        let counted = self.read_under(transport, &rules)?;
        let [tcp, udp, clear] = counted[..].try_into()?;
        Ok(Traffic { tcp, udp, clear })
    }

    /// Switches encryption, and waits until the dataservers have followed.
    fn encrypt(&self, setting: &str) -> Result<()> {
        self.cluster.ok(["cluster", "read-encryption", setting])?;
        wait_until("the dataservers have switched", || {
            let clear = self.traffic("tcp")?.clear;
            Ok(if setting == "off" {
                clear > self.contents.len() as u64 / 2
            } else {
                clear == 0
            })
        })
    }

    /// Adds a user and returns the client file.
    fn add_user(&self, name: &str) -> Result<String> {
        let file = format!("{}/{name}.toml", self.scratch.path().display());
        self.cluster.ok(["user", "add", name, "--out", &file])?;
        Ok(file)
    }

    /// Checks that reads succeed under each fault. A read is repeated until it has met the fault.
    fn falls_back_to_quic(&self, faults: &[&str]) -> Result<()> {
        for &fault in faults {
            wait_until(fault, || Ok(self.read_under("auto", &[fault])?[0] > 0))?;
        }
        Ok(())
    }
}

#[test]
fn large_reads_use_tcp_fall_back_to_quic_and_follow_the_switch() -> Result<()> {
    let cable = Cable::new()?;
    // With one replica, only the fallback can complete a read.
    let site = Site::start(&cable, 1, 9 << 20)?;
    let len = site.contents.len() as u64;
    let quic = site.traffic("quic")?;
    ensure!(quic.tcp == 0 && quic.udp > len, "{quic:?}");
    let tcp = site.traffic("tcp")?;
    ensure!(
        tcp.tcp > len && tcp.udp < len / 8 && tcp.clear == 0,
        "{tcp:?}"
    );
    wait_until("TCP is the default", || Ok(site.traffic("")?.tcp > 1 << 20))?;
    let typo = site.cat("udp").output()?;
    let said = String::from_utf8_lossy(&typo.stderr);
    ensure!(
        !typo.status.success() && said.contains("QUARRY_READ_TRANSPORT"),
        "{said}"
    );
    site.falls_back_to_quic(&TCP_FAULTS[..2])?;

    let mut as_user = site.cluster.quarry(["cluster", "read-encryption", "off"]);
    let refused = as_user
        .env("QUARRY_CLUSTER", site.add_user("anna")?)
        .output()?;
    ensure!(!refused.status.success());
    ensure!(site.cluster.json(&["status"])?["read_encryption"] == true);
    site.encrypt("off")?;
    ensure!(site.cluster.json(&["cluster", "read-encryption"])?["read_encryption"] == false);
    let status = String::from_utf8(site.cluster.ok(["status"])?.stdout)?;
    ensure!(status.contains("read encryption is off"), "{status}");
    site.encrypt("on")
}
