//! `quarry cluster deploy`: installs new servers on their machines over SSH, and waits for them.

use super::additions::{self, Additions};
use super::checkpoints::{Checkpoints, Plan};
use super::install::STATE;
use super::roster::Roster;
use super::server_files::{DEPLOYED, ServerFiles, Texts};
use crate::context::runtime::run_client;
use crate::context::{Context, interruptible};
use crate::parse::path::json_object;
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use quarry_client::{Client, ClientFile};
use quarry_command::parse::address::Address;
use quarry_common::identity::Role;
use quarry_common::note;
use quarry_deploy::server::config_dir::write;
use serde_json::json;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use toml::Table;

/// How long the servers may take to form a cluster. They need a few seconds.
const READY_TIMEOUT: Duration = Duration::from_secs(90);

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The folder for the directories of servers that have left the cluster.
const REMOVED: &str = "removed";

/// The setting that must be equal on all metaservers, so that their checkpoints have an archive.
const ARCHIVE_LOG: &str = "archive_log";

/// The first bytes of a Debian package.
const PACKAGE_MAGIC: &[u8] = b"!<arch>\ndebian-binary";

/// Installs the package on standard input. The user of apt's sandbox must be able to read the file.
const INSTALL_PACKAGE: &str = "sh -ec 'dir=$(mktemp -d); trap \"rm -r $dir\" EXIT; cat >$dir/quarry.deb; \
    chmod -R a+rX $dir; DEBIAN_FRONTEND=noninteractive apt-get install -y -qq $dir/quarry.deb'";

const INSTALL_SERVERS: &str = "quarry cluster install --stdin";

/// Creates the directory named on standard input for the metaserver's user. An existing one keeps its owner.
const CREATE_DIRECTORY: &str =
    "sh -ec 'dir=$(cat); test -e \"$dir\" || install -d -m 700 -o quarry-metaserver \"$dir\"'";

#[derive(Debug, clap::Args)]
pub struct Deploy {
    /// Directory that 'quarry cluster init' created
    dir: PathBuf,
    /// Install this Debian package on each machine first
    #[arg(long, value_name = "FILE")]
    package: Option<PathBuf>,
    /// User to log in as; any other than root needs sudo without a password
    #[arg(long, value_name = "NAME", default_value = "root")]
    ssh_user: String,
    #[command(flatten)]
    additions: Additions,
    #[command(flatten)]
    checkpoints: Checkpoints,
}

/// A server of the cluster.
struct Server {
    /// The server's local directory.
    dir: PathBuf,
    host: String,
    files: ServerFiles,
}

impl Server {
    fn is_at(&self, (role, address): &(Role, Address)) -> bool {
        self.files.name.role == *role && self.host == address.host()
    }

    fn is_deployed(&self) -> bool {
        self.dir.join(DEPLOYED).exists()
    }

    /// The command that takes the server out of the cluster.
    fn removal(&self) -> String {
        let name = &self.files.name;
        format!("'quarry {} remove {}'", name.role, name.id())
    }

    /// Gives a server of an earlier run the `wanted` settings, unless it is too late for that.
    fn update(&self, wanted: Table) -> Result<()> {
        let disks = |files: &ServerFiles| files.data_directories(Path::new(""));
        let name = self.files.config_name();
        let mut config: Table = self.files.texts[&name].parse()?;
        config.extend(wanted);
        let updated = self.files.with_config(config.to_string())?;
        let has_address = updated.setting("advertise") == self.files.setting("advertise");
        if has_address && disks(&updated) == disks(&self.files) {
            return Ok(());
        }
        // The cluster knows a metaserver's address from its enrolment on.
        ensure!(
            !self.is_deployed() && self.files.name.role == Role::Dataserver,
            "{} on {} already has another address or other data directories (see {}): use those, or run {} \
             and then this command again",
            self.files.title(),
            self.host,
            self.dir.join(name).display(),
            self.removal()
        );
        write(&self.dir.join(name), &config.to_string())
    }
}

impl Deploy {
    /// Runs the command.
    ///
    /// # Errors
    /// A file is invalid, a machine fails, or the cluster does not become ready.
    pub fn run(self, context: &Context) -> Result<()> {
        let mut all = read_servers(&self.dir)?;
        let added = self.additions.servers()?;
        let client_path = std::path::absolute(self.dir.join("client.toml"))?;
        let client_file = ClientFile::load(&client_path)?;
        if let Some(package) = &self.package {
            check_package(package)?;
        }
        let checkpoints = self.checkpoints.plan()?;
        let checkpoints = checkpoints.filter(|_| added.is_empty() || self.checkpoints.is_given());
        let is_meant =
            |server: &Server| added.is_empty() || added.iter().any(|new| server.is_at(new));
        if all.iter().any(Server::is_deployed)
            && let Some(roster) = Roster::if_running(&client_file)?
        {
            all = self.without_removed(all, &roster)?;
            let is_down = |server: &&Server| {
                server.is_deployed() && is_meant(server) && !roster.is_up(&server.files.name)
            };
            let mut down = all.iter().filter(is_down);
            down.try_for_each(|server| self.check_installed(server))?;
        }
        all = self.enrol(all, &added, &client_file)?;
        let (servers, others): (Vec<Server>, Vec<Server>) = all.into_iter().partition(is_meant);
        for (host, pending) in pending_by_host(&servers) {
            self.install(host, &pending).map_err(|error| {
                let dirs = Vec::from_iter(pending.iter().map(|server| server.dir.display().to_string()));
                anyhow!(
                    "cannot deploy to {host}: {error:#}; correct that and run the same command again. To give up an added \
                     machine, delete {}, and run 'quarry metaserver remove' if it has a metaserver",
                    dirs.join(" and ")
                )
            })?;
        }
        note!(
            "waiting for the servers to {} cluster",
            if added.is_empty() { "form a" } else { "join the" }
        );
        run_client(Box::pin(interruptible(wait_until_ready(
            &client_file,
            &servers,
        ))))?;
        let prepared = match &checkpoints {
            Some(plan) => {
                let running = others.iter().filter(|server| server.is_deployed());
                self.schedule_checkpoints(plan, servers.iter().chain(running), &client_file)
            }
            None => Ok(()),
        };
        let prepared = prepared.and_then(|()| self.share_checkpoints(&added, &client_file));
        prepared.map_err(|error| {
            anyhow!("the cluster is running, but cannot write checkpoints: {error:#}")
        })?;

        if context.json {
            let mut objects = Vec::new();
            for Server { host, files, .. } in &servers {
                let role = files.name.role.as_str();
                let id = files.name.server_id()?;
                objects.push(json!({ "role": role, "id": id, "host": host }));
            }
            let fields = json!({ "cluster": client_file.cluster.to_string(), "servers": objects });
            let path = client_path.as_os_str().as_bytes();
            return context.print_json(&json_object(&[("client_file", path)], fields));
        }
        context.print(&format!(
            "the cluster is ready; to use it, run:\n  export QUARRY_CLUSTER={}\n\
             Keep {} secret: it contains the private key of the cluster's certificate authority.\n",
            client_path.display(),
            self.dir.display()
        ))
    }

    /// Moves the directories of servers that have left the cluster out of the way, so that their machines can be added again.
    fn without_removed(&self, servers: Vec<Server>, roster: &Roster) -> Result<Vec<Server>> {
        let (removed, present): (Vec<_>, Vec<_>) =
            (servers.into_iter()).partition(|server| roster.is_removed(&server.files.name));
        for Server { dir, host, files } in removed {
            let folder = self.dir.join(REMOVED);
            let to = folder.join(format!("{}-{}", files.name.role, files.name.id()));
            let moved = std::fs::create_dir_all(&folder).and_then(|()| std::fs::rename(&dir, &to));
            moved.with_context(|| format!("cannot move {} to {}", dir.display(), to.display()))?;
            note!(
                "{host}: {} was removed from the cluster; its files are now in {}",
                files.title(),
                to.display()
            );
        }
        Ok(present)
    }

    /// Fails if the machine of a deployed server no longer has it.
    fn check_installed(&self, server: &Server) -> Result<()> {
        let (host, files) = (&server.host, &server.files);
        let config = format!("{STATE}/{}/{}", files.name.role, files.config_name());
        let test = format!("test -e {config}");
        let code = self.ssh_exit_code(host, &test, &mut std::io::empty())?;
        ensure!(
            code != Some(1),
            "{} was deployed to {host}, but {config} is gone there: run {}, and then add the machine again with \
             --{} {host}",
            files.title(),
            server.removal(),
            files.name.role
        );
        Ok(())
    }

    /// Creates or updates the directories of the added servers. Returns all servers.
    fn enrol(
        &self,
        mut known: Vec<Server>,
        added: &[(Role, Address)],
        file: &ClientFile,
    ) -> Result<Vec<Server>> {
        let mut disks = self.additions.disks.clone();
        if disks.is_empty() {
            let first = known
                .iter()
                .find(|server| server.files.name.role == Role::Dataserver);
            disks = first.map_or(vec!["disk-1".into()], |server| {
                server.files.data_directories(Path::new(""))
            });
        }
        for new @ (role, address) in added {
            let mut settings = additions::settings(*role, address, &disks);
            if let Some(server) = known.iter().find(|server| server.is_at(new)) {
                if self.additions.disks.is_empty() && server.is_deployed() {
                    settings.remove("disks");
                }
                server.update(settings)?;
            } else {
                // A mistyped name must not leave an invited metaserver behind.
                let host = address.host();
                self.ssh(host, "true", &mut std::io::empty())
                    .with_context(|| format!("cannot add {host}"))?;
                if *role == Role::Metaserver && !self.is_archiving(&known)? {
                    settings.insert(ARCHIVE_LOG.to_owned(), false.into());
                }
                additions::enrol(&self.dir, file, *role, address, settings)?;
            }
            known = read_servers(&self.dir)?;
        }
        Ok(known)
    }

    /// Whether the metaservers archive their log, according to the first whose machine answers.
    fn is_archiving(&self, known: &[Server]) -> Result<bool> {
        let is_peer =
            |server: &&Server| server.files.name.role == Role::Metaserver && server.is_deployed();
        for peer in known.iter().filter(is_peer) {
            let config = format!("{STATE}/metaserver/{}", peer.files.config_name());
            let search = format!(
                "grep -Eq '^[[:space:]]*{ARCHIVE_LOG}[[:space:]]*=[[:space:]]*false' {config}"
            );
            if let Some(code @ (0 | 1)) =
                self.ssh_exit_code(&peer.host, &search, &mut std::io::empty())?
            {
                return Ok(code == 1);
            }
        }
        Ok(true)
    }

    /// Creates the directory of the scheduled checkpoints on the added metaservers, any of which may become the leader.
    fn share_checkpoints(&self, added: &[(Role, Address)], file: &ClientFile) -> Result<()> {
        for (_, address) in added.iter().filter(|(role, _)| *role == Role::Metaserver) {
            let mut dir = None;
            run_client(interruptible(Box::pin(async {
                let client = Client::connect(file.clone()).await?;
                let status = client.recovery_status().await;
                client.close().await.ok();
                dir = status?.schedule.map(|status| status.schedule.dir);
                Ok(())
            })))?;
            dir.map_or(Ok(()), |dir| self.create_directory(address.host(), &dir))?;
        }
        Ok(())
    }

    fn create_directory(&self, host: &str, dir: &str) -> Result<()> {
        self.ssh(host, CREATE_DIRECTORY, &mut dir.as_bytes())
            .with_context(|| format!("cannot create {dir} on {host}"))
    }

    fn schedule_checkpoints<'a>(
        &self,
        plan: &Plan,
        servers: impl Iterator<Item = &'a Server>,
        file: &ClientFile,
    ) -> Result<()> {
        if let Some(dir) = &plan.dir {
            let mut hosts = servers.filter(|server| server.files.name.role == Role::Metaserver);
            hosts.try_for_each(|server| self.create_directory(&server.host, dir))?;
        }
        run_client(interruptible(Box::pin(async {
            let client = Client::connect(file.clone()).await?;
            let applied = Box::pin(plan.apply(&client)).await;
            client.close().await.ok();
            applied
        })))
    }

    fn install(&self, host: &str, servers: &[&Server]) -> Result<()> {
        if let Some(package) = &self.package {
            note!("{host}: installing {}", package.display());
            self.ssh(host, INSTALL_PACKAGE, &mut File::open(package)?)?;
        }
        let titles: Vec<String> = servers.iter().map(|server| server.files.title()).collect();
        note!("{host}: starting {}", titles.join(" and "));
        let texts: Vec<&Texts> = servers.iter().map(|server| &server.files.texts).collect();
        self.ssh(
            host,
            INSTALL_SERVERS,
            &mut serde_json::to_vec(&texts)?.as_slice(),
        )?;
        for server in servers {
            let note = format!("This server runs on {host}. 'quarry cluster deploy' skips it.\n");
            write(&server.dir.join(DEPLOYED), &note)?;
        }
        Ok(())
    }

    /// Runs a command as root on `host`. Its messages and those of ssh go to standard error.
    fn ssh(&self, host: &str, command: &str, input: &mut dyn Read) -> Result<()> {
        match self.ssh_exit_code(host, command, input)? {
            Some(0) => Ok(()),
            Some(127) => {
                bail!("a program is missing there (install Quarry on it, or pass --package FILE)")
            }
            Some(255) => bail!(
                "'ssh {}@{host}' failed (to log in as another user, pass --ssh-user)",
                self.ssh_user.trim()
            ),
            _ => bail!("the installation failed with the message above"),
        }
    }

    /// Like [`Deploy::ssh`], but returns the exit code.
    fn ssh_exit_code(
        &self,
        host: &str,
        command: &str,
        input: &mut dyn Read,
    ) -> Result<Option<i32>> {
        let user = self.ssh_user.trim();
        let sudo = if user == "root" { "" } else { "sudo -n " };
        let mut child = Command::new("ssh")
            .args(["-T", "-o", "ConnectTimeout=20", "-l", user, "--", host])
            .arg(format!("{sudo}{command}"))
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .context("cannot run ssh (install openssh-client)")?;
        let mut pipe = child.stdin.take().context("ssh has no standard input")?;
        let sent = std::io::copy(input, &mut pipe);
        drop(pipe);
        // The exit code comes first, because it explains a broken pipe.
        let code = child.wait()?.code();
        if code == Some(0) {
            sent?;
        }
        Ok(code)
    }
}

/// Reads the directories of all servers in `dir`, and checks that each has a machine.
fn read_servers(dir: &Path) -> Result<Vec<Server>> {
    let shown = dir.display();
    let mut servers = Vec::new();
    for entry in std::fs::read_dir(dir).with_context(|| format!("cannot list {shown}"))? {
        let dir = entry?.path();
        if ["metaserver.toml", "dataserver.toml"]
            .iter()
            .any(|name| dir.join(name).exists())
        {
            let files = ServerFiles::read(&dir)?;
            servers.push(Server {
                host: files.host()?,
                dir,
                files,
            });
        }
    }
    ensure!(
        !servers.is_empty(),
        "{shown} contains no directories of servers: pass the one that 'quarry cluster init' created"
    );
    servers.sort_by(|a, b| a.files.name.cmp(&b.files.name));
    let mut services = BTreeMap::new();
    for Server { host, files, .. } in &servers {
        if let Some(other) = services.insert((host, files.name.role), files.title()) {
            bail!(
                "{other} and {} are both on {host}, but a machine runs one service of each kind: \
                 use separate machines, or 'quarry dev' for a trial",
                files.title()
            );
        }
    }
    Ok(servers)
}

/// Groups the servers that have not been deployed yet by their machine.
///
/// A deployed server is never installed again. If its machine had lost its files, it would start with an empty state
/// under an identity that has voted or stored data before.
fn pending_by_host(servers: &[Server]) -> BTreeMap<&str, Vec<&Server>> {
    let mut hosts: BTreeMap<&str, Vec<&Server>> = BTreeMap::new();
    for server in servers {
        if server.is_deployed() {
            note!(
                "{}: {} is already deployed",
                server.host,
                server.files.title()
            )
        } else {
            hosts.entry(server.host.as_str()).or_default().push(server)
        }
    }
    hosts
}

fn check_package(path: &Path) -> Result<()> {
    let mut start = Vec::new();
    File::open(path)
        .and_then(|file| {
            file.take(PACKAGE_MAGIC.len() as u64)
                .read_to_end(&mut start)
        })
        .with_context(|| format!("cannot read {}", path.display()))?;
    ensure!(
        start == PACKAGE_MAGIC,
        "{} is not a Debian package: pass the .deb file that scripts/package.sh builds",
        path.display()
    );
    Ok(())
}

/// Waits until all servers are up and the cluster accepts writes.
async fn wait_until_ready(file: &ClientFile, servers: &[Server]) -> Result<()> {
    let mut reason = "the metaservers have not answered".to_owned();
    let poll = async {
        loop {
            match Box::pin(probe(file, servers)).await {
                Ok(()) => return,
                Err(error) => reason = format!("{error:#}"),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let outcome = tokio::time::timeout(READY_TIMEOUT, poll).await;
    ensure!(
        outcome.is_ok(),
        "the servers are installed, but the cluster is not ready after {} s: {reason}\n\
         Read the logs on the machines with \"journalctl -u 'quarry-*'\", and check the network with 'quarry \
         doctor'. Then run the same command again.",
        READY_TIMEOUT.as_secs()
    );
    Ok(())
}

/// Fails with the reason why the cluster is not ready.
async fn probe(file: &ClientFile, servers: &[Server]) -> Result<()> {
    let roster = Roster::fetch(file).await?;
    for Server { host, files, .. } in servers {
        let is_up = roster.is_up(&files.name);
        ensure!(is_up, "{} on {host} is not up", files.title());
    }
    let mut pools = roster.status.pools.iter();
    ensure!(
        pools.all(|(_, _, groups)| groups.unwritable == 0),
        "it accepts no writes ('quarry status' has the cause)"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::tests::new_cluster;
    use super::*;

    #[test]
    fn each_machine_gets_the_servers_that_are_not_deployed_yet() {
        let cluster = new_cluster();
        std::fs::write(cluster.path().join("metaserver-2").join(DEPLOYED), "").unwrap();
        let servers = read_servers(cluster.path()).unwrap();
        let mut planned = Vec::new();
        for (host, pending) in pending_by_host(&servers) {
            planned.extend(
                pending
                    .iter()
                    .map(|server| format!("{host}: {}", server.files.title())),
            );
        }
        assert_eq!(
            planned,
            ["a: metaserver 1", "a: dataserver 1", "b: dataserver 2"]
        );
    }

    #[test]
    fn a_server_that_has_run_or_has_no_machine_of_its_own_is_refused() {
        let cluster = new_cluster();
        let error = || read_servers(cluster.path()).err().unwrap().to_string();
        let config = cluster.path().join("dataserver-2/dataserver.toml");
        let text = std::fs::read_to_string(&config).unwrap();
        std::fs::write(&config, text.replace("\"b:7420\"", "\"a:7421\"")).unwrap();
        assert!(error().contains("both on a"), "{}", error());
        std::fs::write(&config, text.replace("advertise", "# advertise")).unwrap();
        assert!(error().contains("machine of dataserver 2"), "{}", error());
        std::fs::write(&config, text).unwrap();
        std::fs::create_dir(cluster.path().join("metaserver-1/state")).unwrap();
        assert!(error().contains("has not run yet"), "{}", error());
    }
}
