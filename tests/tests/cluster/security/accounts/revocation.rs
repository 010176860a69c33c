//! A revocation reaches every server, and ends transfers with an error that says so.

use super::Site;
use anyhow::{Context, Result, ensure};
use quarry_client::ClientFile;
use quarry_common::Code;
use quarry_common::identity::PeerName;
use quarry_common::net::{Connection, Endpoint};
use quarry_tests::mounts::Mount;
use quarry_tests::run::wait_until;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::process::{Child, Stdio};
use std::sync::Arc;

fn contents(len: usize) -> Vec<u8> {
    (0..len).map(|at| (at % 251) as u8).collect()
}

impl Site {
    /// The names and addresses of all servers.
    fn servers(&self) -> Result<Vec<(PeerName, SocketAddr)>> {
        let map = self.connect("admin")?.map();
        let (topology, cluster) = (&map.topology, map.topology.cluster);
        let meta = topology.metaservers.iter();
        let meta = meta.map(|(id, address)| (PeerName::metaserver(cluster, *id), address));
        let data = topology.servers.iter();
        let data = data.map(|(id, server)| (PeerName::dataserver(cluster, *id), &server.address));
        let all = meta.chain(data);
        all.map(|(name, address)| Ok((name, address.parse()?)))
            .collect()
    }

    /// Connects to every server with a client file.
    fn dial_all(&self, label: &str) -> Result<Vec<quarry_common::Result<Connection>>> {
        let identity = ClientFile::load(&self.file(label))?.identity()?;
        let endpoint = Endpoint::client(Arc::new(identity))?;
        let servers = self.servers()?;
        let dial = |(name, address): &(PeerName, SocketAddr)| {
            self.runtime.block_on(endpoint.connect(*address, name))
        };
        Ok(servers.iter().map(dial).collect())
    }

    fn spawn(&self, label: &str, line: &str) -> Result<Child> {
        let mut command = self.command(label, line);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        Ok(command.stderr(Stdio::piped()).spawn()?)
    }

    fn leader(&self) -> Result<u32> {
        let status = self.runtime.block_on(self.connect("admin")?.status())?;
        Ok(status.leader.0)
    }
}

/// Checks that a transfer fails before its retries time out (five minutes), and names the cause and the remedy.
fn fails_as_revoked(mut transfer: Child) -> Result<()> {
    let ended = wait_until("the transfer ends", || Ok(transfer.try_wait()?.is_some()));
    if ended.is_err() {
        transfer.kill()?;
    }
    let output = transfer.wait_with_output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    let last = said.lines().last().unwrap_or_default();
    let is_clear = last.contains("revoked") && last.contains("quarry user renew anna");
    let status = output.status;
    ensure!(is_clear && status.code() == Some(1), "{status}: {said}");
    Ok(())
}

#[test]
fn a_user_is_cut_off_from_every_server_in_the_middle_of_transfers() -> Result<()> {
    let mut site = Site::start(3, 3)?;
    site.add("anna", "--uid 2001")?;
    let stored = contents(1 << 20);
    // More than one chunk, because a client on this host can keep reading a chunk file that it has open.
    fs::write(site.cluster.scratch().join("stored"), stored.repeat(72))?;
    site.run("anna", "put stored /home/anna/stored")?;
    let connections = site.dial_all("anna")?.into_iter();
    let connections: Vec<Connection> = connections.collect::<Result<_, _>>()?;
    ensure!(connections.len() == 6);

    // Both transfers are under way, and wait for their pipes.
    let mut put = site.spawn("anna", "put - /home/anna/partial")?;
    let mut input = put.stdin.take().context("a pipe")?;
    input.write_all(&contents(8 << 20))?;
    let mut get = site.spawn("anna", "get /home/anna/stored -")?;
    let mut output = get.stdout.take().context("a pipe")?;
    output.read_exact(&mut [0; 4096])?;

    site.run("admin", "user revoke anna")?;
    wait_until("all servers have closed their connections", || {
        Ok(connections.iter().all(Connection::is_closed))
    })?;
    // Both end with an error when the commands exit.
    std::thread::spawn(move || io::copy(&mut io::repeat(1).take(1 << 30), &mut input));
    std::thread::spawn(move || io::copy(&mut output, &mut io::sink()));
    fails_as_revoked(put)?;
    fails_as_revoked(get)?;
    ensure!(site.run("admin", "ls /home/anna")? == "stored\n");

    // Restarted servers refuse from their first connection on.
    let leader = format!("metaserver-{}", site.leader()?);
    for server in [leader.as_str(), "dataserver-1"] {
        site.cluster.stop(server)?;
        site.cluster.start(server)?;
    }
    for refused in site.dial_all("anna")? {
        ensure!(refused.is_err_and(|error| error.code == Code::WrongRole));
    }
    site.run("admin", "user renew anna --out new.toml")?;
    ensure!(site.dial_all("new")?.iter().all(Result::is_ok));
    site.run("new", "truncate -s 1M /home/anna/stored")?;
    site.run("new", "get /home/anna/stored fetched")?;
    ensure!(fs::read(site.cluster.scratch().join("fetched"))? == stored);
    Ok(())
}

#[test]
fn a_revoked_mount_fails_and_loses_its_locks() -> Result<()> {
    let site = Site::start(1, 1)?;
    site.add("anna", "--uid 2001")?;
    let mount = |label| {
        Mount::new(
            site.command(label, "mount"),
            &site.cluster.scratch().join(label),
        )
    };
    let (annas, admins) = (mount("anna")?, mount("admin")?);
    let mut file = File::create(annas.at("home/anna/file"))?;
    let synced = contents(300_000);
    file.write_all(&synced)?;
    file.sync_all()?;
    file.lock()?;
    let other = File::open(admins.at("home/anna/file"))?;
    ensure!(other.try_lock().is_err());

    site.run("admin", "user revoke anna")?;
    ensure!(other.try_lock().is_ok(), "the lock outlived the revocation");
    let is_revoked = |error: io::Error| error.raw_os_error() == Some(libc::EACCES);
    let written = file.write_all(&synced).and_then(|()| file.sync_all());
    let shown = format!("{written:?}");
    ensure!(written.is_err_and(is_revoked), "{shown}");
    wait_until("cached names are dropped", || {
        Ok(fs::metadata(annas.at("home/anna")).is_err_and(is_revoked))
    })?;
    ensure!(fs::read(admins.at("home/anna/file"))? == synced);
    drop((file, other));
    admins.end()
}

#[test]
fn a_revoked_dataserver_stops_serving_and_is_rebuilt_elsewhere() -> Result<()> {
    let mut site = Site::start(1, 4)?;
    let stored = contents(1 << 20);
    fs::write(site.cluster.scratch().join("stored"), &stored)?;
    site.run("admin", "put stored /stored")?;
    site.refuses("admin", "server revoke dataserver 9", "never had")?;

    site.run("admin", "server revoke dataserver-4")?;
    wait_until("it logs the revocation", || {
        let log = site.cluster.end_of_log("dataserver-4");
        Ok(log.contains("stopped serving") && log.contains("dataserver 4 was revoked"))
    })?;
    let admin = site.connect("admin")?;
    wait_until("every group has three replicas again", || {
        let status = site.runtime.block_on(admin.status())?;
        let mut pools = status.pools.iter();
        Ok(pools.all(|(_, pool, counts)| counts.copies[3] == pool.pg_count))
    })?;
    site.cluster.stop("dataserver-4")?;
    let restarted = site.cluster.command("dataserver-4").output()?;
    let said = String::from_utf8_lossy(&restarted.stderr);
    ensure!(
        !restarted.status.success() && said.contains("was revoked"),
        "{said}"
    );

    site.run("admin", "server revoke dataserver 3")?;
    site.run("admin", "server revoke dataserver 2")?;
    site.refuses("admin", "server revoke dataserver 1", "no replica")?;
    site.run("admin", "get /stored fetched")?;
    ensure!(fs::read(site.cluster.scratch().join("fetched"))? == stored);
    site.run("admin", "server revoke dataserver 1 --force")
        .map(drop)
}

#[test]
fn a_revoked_leader_leaves_the_group() -> Result<()> {
    let site = Site::start(3, 1)?;
    site.cluster.wait_until_all_vote()?;
    site.refuses("admin", "server revoke metaserver 9", "never had")?;
    let leader = site.leader()?;
    let said = site.run("admin", &format!("server revoke metaserver {leader}"))?;
    ensure!(said.contains("certificate authority"), "{said}");
    let admin = site.connect("admin")?;
    let members = site.runtime.block_on(admin.metaservers())?;
    ensure!(members.len() == 2 && members.iter().all(|member| member.id.0 != leader));
    let revoked = site.runtime.block_on(admin.accounts())?.revocations;
    let role = quarry_common::identity::Role::Metaserver;
    ensure!(revoked.get(role, &leader.to_string()).is_some());
    site.run("admin", "mkdir /after").map(drop)
}
