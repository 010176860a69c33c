//! Metrics and health checks of real processes, and the alert rules that Quarry ships.

mod long;

use anyhow::{Context, Result, ensure};
use quarry_tests::hdfs::{Gateway, SIMPLE, checkout};
use quarry_tests::mounts::Mount;
use quarry_tests::processes::{Net, Processes};
use quarry_tests::run::{feed, ok, wait_until};
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

// A test has its own network namespace, so these ports are free. Server N listens on its role's port plus N.
const METASERVER_PORT: u16 = 9410;
const DATASERVER_PORT: u16 = 9420;
const GATEWAY_PORT: u16 = 9430;
const MOUNT_PORT: u16 = 9440;

const GATEWAY_ADDRESS: &str = "127.0.0.1:8020";

const FILE_LEN: usize = 300_000;

/// A program that `scripts/setup/prometheus.sh` has unpacked.
pub(super) fn tool(name: &str) -> Result<Command> {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let home = || std::env::var_os("HOME").map(|home| Path::new(&home).join(".cache"));
    let cache = cache.or_else(home).context("HOME is not set")?;
    let program = cache.join("quarry/prometheus/usr/bin").join(name);
    ensure!(program.exists(), "run scripts/setup/prometheus.sh first");
    Ok(Command::new(program))
}

pub(super) fn packaged(path: &str) -> PathBuf {
    checkout().join("packaging").join(path)
}

/// Sends a request to a port of the loopback address, and returns the status and the body.
pub(super) fn get(port: u16, path: &str) -> Result<(u16, String)> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
    // Version 1.0 has no chunked responses.
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").context("no response")?;
    let status = head.split(' ').nth(1).context("no status")?;
    Ok((status.parse()?, body.to_owned()))
}

/// Checks that every alert links to its own section of the page that `port` serves.
fn check_runbook_links(port: u16) -> Result<()> {
    let rules = fs::read_to_string(packaged("prometheus/alerts.yml"))?;
    let start = r#"runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}"#;
    let (_, page) = get(port, "/runbooks")?;
    for rule in rules.split("- alert: ").skip(1) {
        let name = rule.lines().next().context("no name")?;
        let id = name.to_lowercase();
        ensure!(rule.contains(&format!("{start}/runbooks#{id}\n")), "{rule}");
        ensure!(
            page.contains(&format!(r#"id="{id}">{name}<"#)),
            "{name} in {page}"
        );
    }
    Ok(())
}

/// The sum of the series of a metric that have all of `labels`, or `None` if there is none.
pub(crate) fn total(port: u16, metric: &str, labels: &[&str]) -> Result<Option<f64>> {
    let (_, text) = get(port, "/metrics")?;
    let mut sum = None;
    for (series, value) in text.lines().filter_map(|line| line.rsplit_once(' ')) {
        let is_wanted = series.split('{').next() == Some(metric)
            && labels.iter().all(|label| series.contains(label));
        if is_wanted {
            *sum.get_or_insert(0.0) += value.parse::<f64>()?;
        }
    }
    Ok(sum)
}

/// Waits until a total is at least `wanted`. Retries on a slow machine can add to it.
fn wait_for_total(port: u16, metric: &str, labels: &[&str], wanted: usize) -> Result<()> {
    let what = format!("{metric} with {labels:?} reaches {wanted} on port {port}");
    wait_until(&what, || {
        Ok(total(port, metric, labels)? >= Some(wanted as f64))
    })
    .with_context(|| get(port, "/metrics").unwrap_or_default().1)
}

fn wait_for_readiness(port: u16, status: u16) -> Result<()> {
    let what = format!("/readyz on port {port} has status {status}");
    wait_until(&what, || Ok(get(port, "/readyz")?.0 == status))
}

/// A cluster of three dataservers, a gateway and a mount, all of which serve metrics.
struct Monitored {
    mount: Mount,
    _gateway: Gateway,
    cluster: Processes<'static>,
    ports: Vec<u16>,
    /// The directory of everything else, which must be dropped last.
    scratch: tempfile::TempDir,
}

impl Monitored {
    fn start(metaservers: u16) -> Result<Monitored> {
        let scratch = tempfile::tempdir()?;
        let addresses = Processes::free_addresses(usize::from(metaservers) + 3)?;
        let (data, meta) = addresses.split_at(3);
        let dir = scratch.path().join("cluster");
        let mut cluster = Processes::init_several(&dir, meta, data, Net::Here, &[])?;
        let (mut servers, mut ports) = (Vec::new(), vec![GATEWAY_PORT, MOUNT_PORT]);
        for (role, count, base) in [
            ("metaserver", metaservers, METASERVER_PORT),
            ("dataserver", 3, DATASERVER_PORT),
        ] {
            for id in 1..=count {
                let (server, port) = (format!("{role}-{id}"), base + id);
                let path = cluster.folder(&server).join(format!("{role}.toml"));
                let config = fs::read_to_string(&path)?;
                let setting = format!("metrics_listen = '127.0.0.1:{port}'");
                fs::write(&path, format!("{setting}\n{config}"))?;
                servers.push(server);
                ports.push(port);
            }
        }
        cluster.start_several(&servers)?;

        let mut gateway = cluster.quarry(["gateway", "hdfs", "--metrics-listen"]);
        gateway.arg(GATEWAY_PORT.to_string()).args(SIMPLE);
        let gateway = Gateway::start(gateway, GATEWAY_ADDRESS)?;
        let option = format!("metrics_listen=127.0.0.1:{MOUNT_PORT}");
        let mount = cluster.quarry(["mount", "-o", &option]);
        let mount = Mount::new(mount, &scratch.path().join("mnt"))?;
        for port in &ports {
            wait_for_readiness(*port, 200)?;
        }
        Ok(Monitored {
            mount,
            _gateway: gateway,
            cluster,
            ports,
            scratch,
        })
    }

    /// Writes one file through the mount, reads it over the network, and causes an error.
    fn work(&self) -> Result<()> {
        fs::write(self.mount.at("private-name"), vec![7; FILE_LEN])?;
        let mut cat = self.cluster.quarry(["cat", "/private-name"]);
        ensure!(ok(&mut cat)?.stdout.len() == FILE_LEN);
        fs::create_dir_all(self.mount.at("dir/inner"))?;
        ensure!(fs::remove_dir(self.mount.at("dir")).is_err());
        Ok(())
    }
}

#[test]
fn every_process_serves_valid_metrics_that_count_its_work() -> Result<()> {
    let mut site = Monitored::start(1)?;
    site.work()?;
    let (leader, dataserver) = (METASERVER_PORT + 1, DATASERVER_PORT + 1);
    let not_empty = [r#"op="rmdir""#, r#"error="NotEmpty""#];
    let errors = "quarry_metaserver_request_errors_total";
    wait_for_total(leader, errors, &not_empty, 1)?;
    wait_for_total(leader, "quarry_cluster_file_bytes", &[], FILE_LEN)?;
    ok(&mut site
        .cluster
        .quarry(["quota", "set", "/dir", "--files", "1"]))?;
    wait_for_total(leader, "quarry_cluster_quota_used", &[r#"path="/dir""#], 1)?;
    wait_for_total(leader, "quarry_cluster_quotas", &[r#"state="full""#], 1)?;
    wait_for_total(leader, "quarry_cluster_disk_up", &[], 3)?;
    wait_for_total(leader, "quarry_cluster_metaserver_up", &[], 1)?;
    let errors = "quarry_mount_request_errors_total";
    wait_for_total(MOUNT_PORT, errors, &[r#"error="ENOTEMPTY""#], 1)?;
    let written = "quarry_mount_written_bytes_total";
    wait_for_total(MOUNT_PORT, written, &[], FILE_LEN)?;
    // A write that times out on a slow machine is repeated, so these can be larger.
    let (mut written, mut read) = (0.0, 0.0);
    for port in dataserver..dataserver + 3 {
        let counted = |metric: &'static str| total(port, metric, &[])?.context(metric);
        written += counted("quarry_dataserver_written_bytes_total")?;
        read += counted("quarry_dataserver_read_bytes_total")?;
        read += counted("quarry_dataserver_local_open_bytes_total")?;
    }
    ensure!(written >= 2.0 * FILE_LEN as f64, "{written}");
    ensure!(read >= FILE_LEN as f64, "{read}");

    for port in &site.ports {
        let (status, text) = get(*port, "/metrics")?;
        ensure!(status == 200 && !text.contains("private-name"), "{text}");
        feed(tool("promtool")?.args(["check", "metrics"]), &text)?;
        check_runbook_links(*port)?;
    }

    site.mount.end()?;
    site.cluster.kill("metaserver-1")?;
    wait_for_readiness(dataserver, 503)?;
    ensure!(get(dataserver, "/healthz")?.0 == 200);
    Ok(())
}

#[test]
fn promtool_accepts_the_example_configuration_and_the_rules() -> Result<()> {
    let config = packaged("prometheus/prometheus.yml");
    ok(tool("promtool")?.args(["check", "config"]).arg(config))?;
    Ok(())
}
