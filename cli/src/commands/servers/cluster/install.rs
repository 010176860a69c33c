//! `quarry cluster install`: installs new servers on this machine, and starts them as systemd services.

use super::server_files::{DEPLOYED, IDENTITY, ServerFiles, Texts};
use crate::commands::servers::config;
use crate::context::Context;
use crate::os::account;
use anyhow::{Context as _, Result, bail, ensure};
use quarry_common::identity::Identity;
use quarry_common::ids::{Gid, Uid};
use quarry_common::{durable, note};
use quarry_dataserver::disk::check_new_directory;
use serde_json::json;
use std::fs::{self, Permissions};
use std::io::Read;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, lchown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The parent of the services' directories. Each is named after its service's role, as in packaging/systemd.
pub(super) const STATE: &str = "/var/lib/quarry";

/// The limit on standard input. The files of two servers have a few KiB.
const INPUT_LEN_MAX: u64 = 16 << 20;

#[derive(Debug, clap::Args)]
pub struct Install {
    /// Directory of a server, from 'quarry cluster init' or 'quarry metaserver add'
    #[arg(value_name = "DIR", required_unless_present = "stdin")]
    dirs: Vec<PathBuf>,
    /// Read the servers' files from standard input, as 'quarry cluster deploy' sends them
    #[arg(long, hide = true, conflicts_with = "dirs")]
    stdin: bool,
}

impl Install {
    /// Runs the command. Nothing is written unless all servers pass their checks.
    ///
    /// # Errors
    /// The machine is not prepared, a directory is in use, or a service does not start.
    pub fn run(self, context: &Context) -> Result<()> {
        let servers = self.servers()?;
        ensure!(
            rustix::process::geteuid().is_root(),
            "only root can install a service: run this command with sudo"
        );
        ensure!(
            Path::new("/run/systemd/system").is_dir(),
            "this machine does not run systemd: start each server under your own supervisor, with \
             'quarry metaserver run --config FILE' or 'quarry dataserver run --config FILE'"
        );
        let mut plans: Vec<Plan<'_>> = Vec::new();
        for server in &servers {
            let role = server.name.role;
            let service = server.service();
            ensure!(
                plans.iter().all(|plan| plan.server.name.role != role),
                "a machine can run only one {role} as a service: give each {role} its own machine"
            );
            let owner = account::ids_of(&service).with_context(|| {
                format!(
                    "the user {service} does not exist: install the package, or run 'systemd-sysusers' \
                     after unpacking the tarball"
                )
            })?;
            plans.push(Plan::new(server, Path::new(STATE), owner)?);
        }
        plans.iter().try_for_each(Plan::apply)?;
        let mut text = String::new();
        let mut objects = Vec::new();
        for plan in &plans {
            let server = plan.server;
            let service = plan.server.service();
            start(&service)?;
            let config = plan.config().display().to_string();
            text += &format!(
                "started {} as the service {service}, with {config}\n",
                server.title()
            );
            objects.push(json!({
                "role": server.name.role.as_str(),
                "id": server.name.server_id()?,
                "service": service,
                "config": config,
            }));
        }
        if context.json {
            context.print_json(&json!({ "servers": objects }))
        } else {
            context.print(&text)
        }
    }

    fn servers(&self) -> Result<Vec<ServerFiles>> {
        if self.stdin {
            let input = std::io::stdin().lock().take(INPUT_LEN_MAX);
            let servers: Vec<Texts> =
                serde_json::from_reader(input).context("invalid server files on standard input")?;
            return servers.into_iter().map(ServerFiles::new).collect();
        }
        let read = |dir: &PathBuf| {
            ensure!(
                !dir.join(DEPLOYED).exists(),
                "{} has already been deployed, and a server must not start twice from empty directories: \
                 add a new server instead ('quarry cluster join-token')",
                dir.display()
            );
            ServerFiles::read(dir)
        };
        self.dirs.iter().map(read).collect()
    }
}

/// The installation of one server, after its checks.
struct Plan<'a> {
    server: &'a ServerFiles,
    /// The directory of its configuration and keys.
    home: PathBuf,
    owner: (Uid, Gid),
    /// False if this server is already installed. Its files then stay as they are.
    is_new: bool,
}

impl<'a> Plan<'a> {
    /// Checks that installing the server below `state` overwrites nothing.
    fn new(server: &'a ServerFiles, state: &Path, owner: (Uid, Gid)) -> Result<Plan<'a>> {
        let home = state.join(server.name.role.as_str());
        let is_new = !home.join(server.config_name()).exists();
        let plan = Plan {
            server,
            home,
            owner,
            is_new,
        };
        if is_new {
            plan.check_unused()?
        } else {
            plan.check_same_server()?
        }
        Ok(plan)
    }

    fn config(&self) -> PathBuf {
        self.home.join(self.server.config_name())
    }

    fn check_same_server(&self) -> Result<()> {
        let identity = Identity::load(&self.home.join(IDENTITY))?;
        let present = identity.name();
        ensure!(
            *present == self.server.name,
            "{} already holds {} {} of cluster {}: use another machine, or stop {} and move that \
             directory away if the server is no longer needed",
            self.home.display(),
            present.role,
            present.id(),
            present.cluster,
            self.server.service()
        );
        let config = self.config();
        let text = fs::read_to_string(&config);
        let text = text.with_context(|| format!("cannot read {}", config.display()))?;
        let installed = self.server.with_config(text)?;
        // The admin may have added disks since.
        let present = installed.data_directories(&self.home);
        let wanted = self.server.data_directories(&self.home);
        ensure!(
            wanted.iter().all(|dir| present.contains(dir))
                && installed.setting("advertise") == self.server.setting("advertise"),
            "{} is already installed with other data directories or another address: use those, or change {}",
            self.server.title(),
            config.display()
        );
        Ok(())
    }

    /// Accepts only what an interrupted installation of the same server leaves behind.
    fn check_unused(&self) -> Result<()> {
        let data = self.server.data_directories(&self.home);
        data.iter().try_for_each(|dir| check_new_directory(dir))?;
        if !self.home.exists() {
            return Ok(());
        }
        let shown = self.home.display();
        for entry in fs::read_dir(&self.home).with_context(|| format!("cannot list {shown}"))? {
            let entry = entry?;
            let path = entry.path();
            let name = entry.file_name().to_string_lossy().into_owned();
            let texts = &self.server.texts;
            let is_expected = match texts.get(&name) {
                Some(text) => fs::read_to_string(&path).is_ok_and(|present| present == *text),
                None => {
                    name == "lost+found"
                        || name
                            .strip_suffix(".new")
                            .is_some_and(|name| texts.contains_key(name))
                        || data.iter().any(|dir| dir.starts_with(&path))
                }
            };
            ensure!(
                is_expected,
                "{shown} already contains {name}, which does not belong to the new {}: move it away",
                self.server.title()
            );
        }
        Ok(())
    }

    fn apply(&self) -> Result<()> {
        if self.is_new {
            self.create_private(&self.home)?;
            for dir in self.server.data_directories(&self.home) {
                self.create_private(&dir)?;
                let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
                if !dir.starts_with(&self.home) && device(&dir) == device(Path::new("/")) {
                    note!(
                        "warning: {} is on the root file system: is its disk mounted?",
                        dir.display()
                    );
                }
            }
            // The configuration comes last, because it marks the server as installed.
            let config = self.server.config_name();
            let mut files: Vec<_> = self.server.texts.iter().collect();
            files.sort_by_key(|(name, _)| **name == config);
            for (name, text) in files {
                let path = self.home.join(name);
                durable::replace_private(&path, text.as_bytes())
                    .with_context(|| format!("cannot write {}", path.display()))?;
            }
        }
        let (Uid(uid), Gid(gid)) = self.owner;
        let paths = self.server.texts.keys().map(|name| self.home.join(name));
        for path in paths.filter(|path| path.exists()) {
            lchown(&path, Some(uid), Some(gid))
                .with_context(|| format!("cannot change the owner of {}", path.display()))?;
        }
        config::check(&self.config()).map(drop)
    }

    /// Creates a directory, or takes over an empty one, for the service's user alone.
    fn create_private(&self, dir: &Path) -> Result<()> {
        let (Uid(uid), Gid(gid)) = self.owner;
        let create = || -> std::io::Result<()> {
            let missing: Vec<&Path> = dir.ancestors().take_while(|path| !path.exists()).collect();
            durable::create_directory(dir)?;
            // The umask must not keep the service out of the new parents.
            for parent in missing {
                fs::set_permissions(parent, Permissions::from_mode(0o755))?;
            }
            fs::set_permissions(dir, Permissions::from_mode(0o700))?;
            chown(dir, Some(uid), Some(gid))
        };
        create().with_context(|| format!("cannot create {}", dir.display()))?;
        let probe = Command::new("test")
            .arg("-w")
            .arg(dir)
            .uid(uid)
            .gid(gid)
            .status();
        ensure!(
            probe.context("cannot run 'test'")?.success(),
            "the user {} cannot reach {}: let it pass through the directories above (chmod o+x)",
            self.server.service(),
            dir.display()
        );
        Ok(())
    }
}

/// Starts a service now and at every boot. It does not wait, because the server may need others that are not installed yet.
fn start(service: &str) -> Result<()> {
    let output = Command::new("systemctl")
        .args(["enable", "--now", "--no-block", service])
        .output();
    let output = output.context("cannot run systemctl")?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        bail!("cannot start {service}: {}", message.trim());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::tests::new_cluster;
    use super::*;

    fn install(server: &ServerFiles, state: &Path) -> Result<()> {
        let uid = Uid(rustix::process::getuid().as_raw());
        let gid = Gid(rustix::process::getgid().as_raw());
        Plan::new(server, state, (uid, gid))?.apply()
    }

    fn server(cluster: &Path, name: &str) -> ServerFiles {
        ServerFiles::read(&cluster.join(name)).unwrap()
    }

    #[test]
    fn a_second_installation_keeps_the_files_and_another_server_is_refused() {
        let (cluster, state) = (new_cluster(), tempfile::tempdir().unwrap());
        let first = server(cluster.path(), "metaserver-1");
        install(&first, state.path()).unwrap();
        let config = state.path().join("metaserver/metaserver.toml");
        let edited = fs::read_to_string(&config).unwrap() + "cache_mib = 64\n";
        fs::write(&config, &edited).unwrap();

        install(&first, state.path()).unwrap();
        let other_cluster = new_cluster();
        for other in [
            server(cluster.path(), "metaserver-2"),
            server(other_cluster.path(), "metaserver-1"),
        ] {
            let error = install(&other, state.path()).unwrap_err().to_string();
            assert!(error.contains("already holds metaserver 1"), "{error}");
        }
        let moved = first.with_config(edited.replace("\"state\"", "\"other\""));
        let error = install(&moved.unwrap(), state.path()).unwrap_err();
        assert!(error.to_string().contains("already installed"), "{error}");
        assert_eq!(fs::read_to_string(&config).unwrap(), edited);
    }

    #[test]
    fn only_the_same_server_completes_an_interrupted_installation() {
        let (cluster, state) = (new_cluster(), tempfile::tempdir().unwrap());
        let first = server(cluster.path(), "dataserver-1");
        install(&first, state.path()).unwrap();
        let config = state.path().join("dataserver/dataserver.toml");
        fs::rename(&config, config.with_extension("toml.new")).unwrap();

        let second = server(cluster.path(), "dataserver-2");
        let error = install(&second, state.path()).unwrap_err().to_string();
        assert!(error.contains("already contains identity.pem"), "{error}");
        install(&first, state.path()).unwrap();
        assert!(config.exists());
    }

    #[test]
    fn a_data_directory_with_files_is_refused_before_anything_is_written() {
        let (cluster, state) = (new_cluster(), tempfile::tempdir().unwrap());
        let home = state.path().join("dataserver");
        fs::create_dir_all(home.join("disk-1")).unwrap();
        fs::write(home.join("disk-1/photo"), "mine").unwrap();
        let error = install(&server(cluster.path(), "dataserver-1"), state.path()).unwrap_err();
        assert!(error.to_string().contains("not empty"), "{error}");
        assert_eq!(fs::read_dir(&home).unwrap().count(), 1);
    }

    #[test]
    fn a_file_name_cannot_be_a_path() {
        let cluster = new_cluster();
        for name in ["../x", "/etc/x", "a/b", "..", ""] {
            let mut texts = server(cluster.path(), "dataserver-1").texts;
            texts.insert(name.into(), String::new());
            assert!(ServerFiles::new(texts).is_err(), "{name}");
        }
    }
}
