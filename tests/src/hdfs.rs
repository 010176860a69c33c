//! HDFS gateways, and Hadoop's programs as their clients. `scripts/hadoop.sh` installs Hadoop.

use crate::cluster::{Dev, start_and_wait};
use crate::run::ok;
use anyhow::{Context, Result, ensure};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

/// The ordinary user who owns `/` and runs Hadoop's programs.
pub const USER: &str = "hadoop";

/// The flags of a gateway that accepts SIMPLE authentication from this host.
pub const SIMPLE: &[&str] = &["--simple", "127.0.0.0/8"];

/// The root of the repository.
pub fn checkout() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Adds [`USER`] and makes it the owner of an empty `/`. `admin` builds a `quarry` command of an admin.
pub fn prepare(admin: impl Fn(&[&str]) -> Command) -> Result<()> {
    ok(&mut admin(&["user", "add", USER, "--uid", "2000"]))?;
    ok(&mut admin(&["rm", "-r", "/home"]))?;
    ok(&mut admin(&["chown", "2000:2000", "/"]))?;
    Ok(())
}

/// A process of `quarry gateway hdfs`; killed when dropped.
#[derive(Debug)]
pub struct Gateway {
    command: Command,
    address: String,
    process: Child,
}

impl Gateway {
    /// Adds `--listen address` to a `quarry gateway hdfs` command, starts it and waits until it is ready.
    pub fn start(mut command: Command, address: &str) -> Result<Gateway> {
        command.args(["--listen", address]);
        Ok(Gateway {
            process: start_and_wait(&mut command)?,
            command,
            address: address.to_owned(),
        })
    }

    /// The address that it listens on.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// The id of its process.
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Whether its process has not ended.
    pub fn is_running(&mut self) -> Result<bool> {
        Ok(self.process.try_wait()?.is_none())
    }

    /// Kills it and waits until it has ended.
    pub fn kill(&mut self) -> Result<()> {
        self.process.kill()?;
        self.process.wait()?;
        Ok(())
    }

    /// Starts it again after [`Gateway::kill`].
    pub fn start_again(&mut self) -> Result<()> {
        ensure!(!self.is_running()?, "the gateway is running");
        self.process = start_and_wait(&mut self.command)?;
        Ok(())
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        // It may have ended already.
        self.kill().ok();
    }
}

/// The configuration and working directory of Hadoop's programs.
#[derive(Debug)]
pub struct Hadoop {
    dir: PathBuf,
}

impl Hadoop {
    /// Configures clients in `dir` for the file system `hdfs://quarry`, with failover between these gateways.
    pub fn new(dir: &Path, gateways: &[&str]) -> Result<Hadoop> {
        let hadoop = Hadoop {
            dir: dir.to_owned(),
        };
        fs::create_dir_all(hadoop.conf_dir())?;
        let core = property("fs.defaultFS", "hdfs://quarry")
            + &property("hadoop.tmp.dir", &dir.join("tmp").to_string_lossy());
        let names: Vec<_> = (0..gateways.len()).map(|n| format!("g{n}")).collect();
        let mut hdfs = [
            property("dfs.nameservices", "quarry"),
            property("dfs.ha.namenodes.quarry", &names.join(",")),
            property(
                "dfs.client.failover.proxy.provider.quarry",
                "org.apache.hadoop.hdfs.server.namenode.ha.ConfiguredFailoverProxyProvider",
            ),
        ]
        .concat();
        for (name, address) in names.iter().zip(gateways) {
            hdfs += &property(&format!("dfs.namenode.rpc-address.quarry.{name}"), address);
        }
        for (file, properties) in [("core-site.xml", core), ("hdfs-site.xml", hdfs)] {
            hadoop.write_conf(file, &properties)?;
        }
        Ok(hadoop)
    }

    /// Writes a further file of settings, such as `hbase-site.xml`.
    pub fn configure(&self, file: &str, settings: &[(&str, &str)]) -> Result<()> {
        let properties = settings.iter().map(|(name, value)| property(name, value));
        self.write_conf(file, &properties.collect::<String>())
    }

    fn write_conf(&self, file: &str, properties: &str) -> Result<()> {
        let text = format!("<configuration>\n{properties}</configuration>\n");
        Ok(fs::write(self.conf_dir().join(file), text)?)
    }

    /// The directory of `core-site.xml` and `hdfs-site.xml`.
    pub fn conf_dir(&self) -> PathBuf {
        self.dir.join("conf")
    }

    /// A command that runs any program as [`USER`] with this configuration.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command
            .current_dir(&self.dir)
            .env("HADOOP_CONF_DIR", self.conf_dir())
            .env("HADOOP_USER_NAME", USER)
            .env_remove("HADOOP_TOKEN_FILE_LOCATION");
        command
    }

    /// A command that runs a main class of Hadoop or of `tests/hdfs`.
    pub fn java(&self, class: &str) -> Command {
        let mut command = self.command(&checkout().join("scripts/hadoop.sh"));
        command.args(["run", class]);
        command
    }

    /// A command that runs Java with the class path of `tests/hdfs/applications/NAME`. The caller adds the main class.
    pub fn application(&self, name: &str) -> Command {
        let mut command = self.command(&checkout().join("scripts/hadoop.sh"));
        command.args(["--for", name, "run"]);
        // A killed JVM leaves its temporary files behind.
        command.arg(format!("-Djava.io.tmpdir={}", self.dir.display()));
        command
    }

    /// Runs `hdfs dfs`, which must succeed, and returns its standard output.
    pub fn dfs(&self, args: &[&str]) -> Result<String> {
        let output = ok(self.java("org.apache.hadoop.fs.FsShell").args(args))?;
        String::from_utf8(output.stdout).context("the output of hdfs dfs")
    }
}

fn property(name: &str, value: &str) -> String {
    format!("<property><name>{name}</name><value>{value}</value></property>\n")
}

/// A development cluster, gateways that accept SIMPLE authentication, and a configuration for their clients.
#[derive(Debug)]
pub struct Site {
    /// The gateways, on ports from 8020. A test has its own network namespace, so those are free.
    pub gateways: Vec<Gateway>,
    /// The clients' configuration.
    pub hadoop: Hadoop,
    /// The cluster.
    pub dev: Dev,
    /// A local directory. It holds the cluster, so it is dropped last.
    pub scratch: tempfile::TempDir,
}

impl Site {
    /// Starts a cluster with this many gateways.
    pub fn start(gateways: usize) -> Result<Site> {
        Site::start_with(gateways, &[])
    }

    /// Like [`Site::start`], with more flags for `quarry dev`.
    pub fn start_with(gateways: usize, flags: &[&'static str]) -> Result<Site> {
        let scratch = tempfile::tempdir()?;
        let dev = Dev::start_with(&scratch.path().join("cluster"), 3, flags)?;
        prepare(|args| dev.quarry(args))?;
        let credentials = scratch.path().join("gateway.toml");
        ok(dev
            .quarry(["user", "add", "gateway", "--gateway", "--out"])
            .arg(&credentials))?;
        dev.ok(["rm", "-r", "/home"])?;
        let start = |number| {
            let mut command = dev.quarry(["gateway", "hdfs"]);
            command.args(SIMPLE).env("QUARRY_CLUSTER", &credentials);
            Gateway::start(command, &format!("127.0.0.1:{}", 8020 + number))
        };
        let gateways = (0..gateways).map(start).collect::<Result<Vec<_>>>()?;
        let addresses: Vec<_> = gateways.iter().map(Gateway::address).collect();
        let hadoop = Hadoop::new(&scratch.path().join("hadoop"), &addresses)?;
        Ok(Site {
            gateways,
            hadoop,
            dev,
            scratch,
        })
    }
}
