//! A KDC on loopback, and a cluster whose gateway requires its tickets.

use anyhow::{Context, Result};
use quarry_tests::cluster::Dev;
use quarry_tests::hdfs::{Gateway, Hadoop, prepare};
use quarry_tests::run::{feed, ok, wait_until};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

const PRINCIPALS: [&str; 7] = [
    "hdfs/localhost",
    "HTTP/localhost",
    "hive/localhost",
    "anna",
    "yarn",
    "hadoop",
    "stranger",
];

/// A process that is killed when this is dropped.
pub struct Background(pub Child);

impl Drop for Background {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

/// The realm TEST. The file `keytab` has the keys of all principals.
pub struct Realm {
    pub kdc: Option<Background>,
    scratch: tempfile::TempDir,
}

impl Realm {
    pub fn start(port: u16) -> Result<Realm> {
        let mut realm = Realm {
            kdc: None,
            scratch: tempfile::tempdir()?,
        };
        let (dir, address) = (realm.scratch.path().display(), format!("127.0.0.1:{port}"));
        let settings = format!(
            "[libdefaults]\ndefault_realm = TEST\ndns_lookup_kdc = false\ndns_canonicalize_hostname = false\n\
             qualify_shortname = \"\"\nrdns = false\nudp_preference_limit = 1\n\
             [realms]\nTEST = {{\nkdc = {address}\nkdc_listen = {address}\nkdc_tcp_listen = {address}\n\
             database_name = {dir}/database\nkey_stash_file = {dir}/stash\n}}\n"
        );
        fs::write(realm.file("krb5.conf"), settings)?;
        ok(realm.tool("kdb5_util").args(["create", "-s", "-P", "test"]))?;
        let script =
            PRINCIPALS.map(|name| format!("addprinc -randkey {name}\nktadd -k keytab {name}\n"));
        feed(&mut realm.tool("kadmin.local"), &script.concat())?;
        realm.kdc = Some(Background(realm.tool("krb5kdc").arg("-n").spawn()?));
        wait_until("the KDC answers", || Ok(realm.log_in("hadoop").is_ok()))?;
        Ok(realm)
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    /// Makes a command use this realm.
    pub fn join(&self, mut command: Command) -> Command {
        let settings = self.file("krb5.conf");
        command
            .current_dir(self.scratch.path())
            .env(
                "JAVA_TOOL_OPTIONS",
                format!("-Djava.security.krb5.conf={}", settings.display()),
            )
            .envs([("KRB5_CONFIG", &settings), ("KRB5_KDC_PROFILE", &settings)])
            .envs([
                ("KRB5CCNAME", self.file("tickets")),
                ("KRB5RCACHEDIR", self.file("")),
                ("KEYTAB", self.file("keytab")),
            ]);
        command
    }

    pub fn tool(&self, program: impl AsRef<Path>) -> Command {
        self.join(Command::new(program.as_ref()))
    }

    pub fn log_in(&self, principal: &str) -> Result<()> {
        ok(self.tool("kinit").args(["-kt", "keytab", principal])).map(drop)
    }

    /// Runs curl with SPNEGO, and returns the status and the body.
    pub fn curl(&self, args: &[&str]) -> Result<(u16, String)> {
        let options = [
            "-sSL",
            "--noproxy",
            "*",
            "--negotiate",
            "-u",
            ":",
            "-w",
            "\n%{http_code}",
        ];
        let output = String::from_utf8(ok(self.tool("curl").args(options).args(args))?.stdout)?;
        let (body, status) = output.rsplit_once('\n').context("no status")?;
        Ok((status.parse()?, body.to_owned()))
    }
}

/// The gateway listens on 8020 and 9870, and the users are those that `Secured.java` expects.
pub struct SecuredSite {
    pub gateway: Option<Gateway>,
    pub hadoop: Hadoop,
    pub dev: Dev,
    pub realm: Realm,
}

impl SecuredSite {
    pub fn start(protection: &str) -> Result<SecuredSite> {
        let realm = Realm::start(8888)?;
        // SAFETY: The test has its own process, and has started no thread yet.
        unsafe { std::env::set_var("QUARRY_AUDIT_LOG", realm.file("audit.log")) };
        let dev = Dev::start_with(&realm.file("cluster"), 3, &[])?;
        ok(dev
            .quarry(["user", "add", "gateway", "--gateway", "--out"])
            .arg(realm.file("gateway.toml")))?;
        for name in ["anna", "hive", "yarn", "hdfs"] {
            dev.ok(["user", "add", name])?;
        }
        prepare(|args| dev.quarry(args))?;
        dev.ok(["chmod", "777", "/"])?;
        dev.ok(["user", "superuser", "hdfs", "/"])?;
        dev.ok([
            "user",
            "proxy",
            "hive",
            "--everyone",
            "--from",
            "127.0.0.0/8",
        ])?;
        let hadoop = Hadoop::new(&realm.file("hadoop"), &[])?;
        let mut site = SecuredSite {
            gateway: None,
            hadoop,
            dev,
            realm,
        };
        site.restart(&["--protection", protection])?;
        Ok(site)
    }

    /// Starts the gateway with these flags, and writes the clients' settings.
    pub fn restart(&mut self, flags: &[&str]) -> Result<()> {
        self.gateway = None;
        let line = "gateway hdfs --cluster gateway.toml --advertise localhost --http-listen 127.0.0.1:9870 \
                    --keytab keytab --principal hdfs/_HOST@TEST";
        let mut command = self.realm.join(self.dev.quarry(line.split(' ')));
        command
            .args(flags)
            .stderr(File::create(self.realm.file("gateway.log"))?);
        self.gateway = Some(Gateway::start(command, "127.0.0.1:8020")?);
        ok(self
            .dev
            .quarry(["gateway", "hdfs", "config", "--force", "--out"])
            .arg(self.hadoop.conf_dir()))
        .map(drop)
    }

    pub fn java(&self, class: &str) -> Command {
        self.realm.join(self.hadoop.java(class))
    }

    /// Waits for a line with all of `parts` in one of the realm's files.
    pub fn wait_for_line(&self, file: &str, parts: &[&str]) -> Result<()> {
        let read = || fs::read_to_string(self.realm.file(file));
        let found = wait_until(&format!("{file} has {parts:?}"), || {
            Ok(read()?
                .lines()
                .any(|line| parts.iter().all(|part| line.contains(part))))
        });
        found.with_context(|| read().unwrap_or_default())
    }
}
