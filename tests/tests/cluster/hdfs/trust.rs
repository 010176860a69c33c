//! Authentication of Hadoop clients at a gateway, and their isolation from misbehaving peers.

use anyhow::{Context, Result, ensure};
use quarry_tests::hdfs::{Gateway, SIMPLE, Site};
use quarry_tests::run::{ok, wait_until};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io::{BufRead, BufReader, Lines, Read, Write};
use std::net::TcpStream;
use std::process::{Child, ChildStdout, Stdio};
use std::time::Duration;

/// SIMPLE without a fallback user, and a gateway user's client file.
const STRICT: &str = "hdfs://127.0.0.1:8020";
/// SIMPLE with a fallback user, and an admin's client file.
const LENIENT: &str = "hdfs://localhost:8030";
/// SIMPLE only from another network.
const CLOSED: &str = "hdfs://127.0.0.1:8031";

const DENIED: &str = "AccessControlException";

/// A JVM that runs `Trust.java`.
pub struct Clients {
    process: Child,
    answers: Lines<BufReader<ChildStdout>>,
}

impl Clients {
    pub fn start(site: &Site) -> Result<Clients> {
        let mut java = site.hadoop.java("Trust");
        let mut process = java.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let answers = BufReader::new(process.stdout.take().context("no output")?).lines();
        Ok(Clients { process, answers })
    }

    pub fn ask(&mut self, line: &str) -> Result<String> {
        writeln!(self.process.stdin.as_mut().context("no input")?, "{line}")?;
        Ok(self.answers.next().context("the JVM has ended")??)
    }

    pub fn expect(&mut self, line: &str, expected: &str) -> Result<()> {
        let answer = self.ask(line)?;
        ensure!(answer == expected, "{line}: {answer}, not {expected}");
        Ok(())
    }

    /// Logs in, makes the directory `/all/CLIENT`, and checks its owner or the exception.
    fn log_in(&mut self, client: &str, how: [&str; 3], expected: &str) -> Result<()> {
        self.expect(&format!("{client} {}", how.join(" ")), "ok")?;
        self.expect(&format!("{client} mkdir /all/{client}"), expected)
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

fn token(site: &Site, name: &str, flags: &[&str]) -> Result<String> {
    let path = site.scratch.path().join(name);
    let mut command = site.dev.quarry(["gateway", "hdfs", "token", "--out"]);
    ok(command.arg(&path).args(flags))?;
    Ok(path.display().to_string())
}

fn names_are_trusted_only_where_allowed(site: &Site, clients: &mut Clients) -> Result<()> {
    clients.log_in("anna", ["simple", STRICT, "anna"], "anna")?;
    clients.log_in("container", ["container", STRICT, "anna"], "anna")?;
    for name in ["root", "boss", "stranger"] {
        clients.log_in(&format!("strict-{name}"), ["simple", STRICT, name], DENIED)?;
        // The fallback user's files carry the caller's name, and the caller has no special rights.
        clients.log_in(name, ["simple", LENIENT, name], name)?;
        clients.expect(&format!("{name} mkdir /all/anna/inside"), DENIED)?;
        clients.expect(&format!("anna mkdir /all/{name}"), "hadoop")?;
    }
    clients.log_in(
        "proxy",
        ["proxy", LENIENT, "anna"],
        "AuthorizationException",
    )?;
    site.dev.ok(["user", "add", "hive"])?;
    site.dev.ok(["user", "add", "hdfs"])?;
    site.dev.ok(["user", "superuser", "hdfs", "/"])?;
    site.dev
        .ok(["user", "proxy", "hive", "--user", "anna,hdfs"])?;
    clients.log_in("allowed", ["proxy", STRICT, "anna"], "anna")?;
    clients.log_in("superuser", ["simple", STRICT, "hdfs"], DENIED)?;
    clients.log_in("indirect", ["proxy", STRICT, "hdfs"], DENIED)?;
    site.dev.ok(["chmod", "777", "/"])?;
    clients.expect("allowed log x", "flushed")?;
    site.dev.ok(["user", "proxy", "hive", "--remove"])?;
    wait_until("the open stream ends", || {
        Ok(clients.ask("allowed log x")? != "flushed")
    })?;
    wait_until("the rule ends", || {
        Ok(clients.ask("allowed mkdir /all")? == "AuthorizationException")
    })?;
    clients.log_in("outside", ["simple", CLOSED, "anna"], DENIED)?;
    clients.expect("anna fetch /dev/null", "none")?;
    site.dev.ok(["user", "add", "newcomer"])?;
    clients.log_in("newcomer", ["simple", STRICT, "newcomer"], "newcomer")
}

fn tokens_work_until_they_expire_or_are_revoked(site: &Site, clients: &mut Clients) -> Result<()> {
    let anna = token(site, "anna", &["--user", "anna"])?;
    clients.log_in("token", ["token", CLOSED, &anna], "anna")?;
    clients.log_in("failover", ["token", "hdfs://quarry", &anna], "anna")?;
    clients.expect("token tail /all/token/log", "flushed")?;

    let fetched = format!("{anna}-fetched");
    clients.expect(&format!("token fetch {fetched}"), "anna")?;
    clients.log_in("fetched", ["token", CLOSED, &fetched], "anna")?;
    let expiry = clients.ask("token renew")?;
    ensure!(expiry.parse::<u64>().is_ok(), "{expiry}");
    clients.expect("fetched renew", &expiry)?;
    clients.expect("token cancel", "IOException")?;

    let boss = token(site, "boss", &["--user", "boss"])?;
    clients.log_in("admin", ["token", LENIENT, &boss], "boss")?;
    clients.expect("admin mkdir /all/anna/by-admin", "boss")?;
    clients.log_in("limited", ["token", STRICT, &boss], DENIED)?;

    let mut bytes = std::fs::read(&anna)?;
    while let Some(at) = bytes.windows(4).position(|name| name == b"anna") {
        bytes[at..at + 4].copy_from_slice(b"boss");
    }
    let forged = format!("{anna}-forged");
    std::fs::write(&forged, bytes)?;
    clients.log_in("forged", ["token", LENIENT, &forged], "InvalidToken")?;

    site.dev.ok(["user", "revoke", "anna"])?;
    site.dev.ok(["user", "remove", "newcomer"])?;
    for (client, refusal) in [
        ("token", "InvalidToken"),
        ("fetched", "InvalidToken"),
        ("newcomer", DENIED),
    ] {
        wait_until(client, || {
            Ok(clients.ask(&format!("{client} mkdir /all"))? == refusal)
        })?;
    }
    let renewed = token(site, "renewed", &["--user", "anna"])?;
    clients.log_in("renewed", ["token", CLOSED, &renewed], "anna")
}

fn a_token_expires(site: &Site, clients: &mut Clients) -> Result<()> {
    let brief = token(site, "brief", &["--user", "boss", "--valid", "1s"])?;
    clients.expect(&format!("brief token {LENIENT} {brief}"), "ok")?;
    wait_until("the token expires", || {
        Ok(clients.ask("brief mkdir /all")? == "InvalidToken")
    })
}

fn garbage_and_floods_harm_no_other_client(address: &str, clients: &mut Clients) -> Result<()> {
    let garbage: [&[u8]; 3] = [
        b"GET / HTTP/1.1\r\n\r\n",
        b"hrpc\x09\0\0\xff\xff\xff\xff",
        b"\0\x1c\x51\xff\xff\xff\xff\x0f",
    ];
    for bytes in garbage {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(Duration::from_secs(60)))?;
        stream.write_all(bytes)?;
        if let Err(error) = stream.read_to_end(&mut Vec::new()) {
            ensure!(error.kind() == std::io::ErrorKind::ConnectionReset, error);
        }
    }
    let limit = getrlimit(Resource::Nofile);
    let current = limit.maximum;
    setrlimit(Resource::Nofile, Rlimit { current, ..limit })?;
    // More than one address may have, and from the same address as the real clients.
    let flood = (0..1_500).map(|_| TcpStream::connect(address));
    let _flood = flood.collect::<Result<Vec<_>, _>>()?;
    clients.expect("container mkdir /all/during-flood", "anna")?;
    clients.log_in("late", ["simple", STRICT, "hadoop"], "hadoop")
}

#[test]
fn a_gateway_admits_only_whom_it_is_told_to() -> Result<()> {
    let site = Site::start(1)?;
    let mut clients = Clients::start(&site)?;
    site.dev.ok(["user", "add", "anna"])?;
    site.dev.ok(["user", "add", "boss", "--admin"])?;
    site.dev.ok(["mkdir", "-m", "777", "/all"])?;
    let gateway = |flags: &[&str], address| {
        let mut command = site.dev.quarry(["gateway", "hdfs"]);
        command.args(flags);
        Gateway::start(command, address)
    };
    let with_fallback = [SIMPLE, &["--simple-user", "hadoop"]].concat();
    let _lenient = gateway(&with_fallback, "127.0.0.1:8030")?;
    let _closed = gateway(&["--simple", "192.0.2.0/24"], "127.0.0.1:8031")?;

    names_are_trusted_only_where_allowed(&site, &mut clients)?;
    garbage_and_floods_harm_no_other_client(site.gateways[0].address(), &mut clients)?;
    tokens_work_until_they_expire_or_are_revoked(&site, &mut clients)?;
    a_token_expires(&site, &mut clients)
}
