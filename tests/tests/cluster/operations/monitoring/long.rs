//! Tests with a real Prometheus and the unchanged alert rules, whose delays make them slow.

use super::*;
use quarry_tests::hdfs::{self, Hadoop};
use serde_json::Value;
use std::process::{Child, Stdio};
use std::time::Instant;

const PROMETHEUS_PORT: u16 = 9090;

/// The deadline for a change of an alert, whose rule waits for a minute.
const ALERT_WITHIN: Duration = Duration::from_secs(240);

/// A Prometheus server, killed when dropped.
struct Prometheus(Child);

impl Prometheus {
    fn start(site: &Monitored) -> Result<Prometheus> {
        let targets = site.ports.iter().map(|port| format!("127.0.0.1:{port}"));
        let targets: Vec<String> = targets.collect();
        // JSON is valid YAML.
        let config = serde_json::json!({
            "global": { "scrape_interval": "3s", "evaluation_interval": "3s" },
            "rule_files": [packaged("prometheus/alerts.yml")],
            "scrape_configs": [{ "job_name": "quarry", "static_configs": [{ "targets": targets }] }],
        });
        let dir = site.scratch.path();
        fs::write(dir.join("prometheus.yml"), config.to_string())?;
        let mut command = tool("prometheus")?;
        command
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"])
            .arg(format!("--web.listen-address=127.0.0.1:{PROMETHEUS_PORT}"))
            .arg("--log.level=warn")
            .current_dir(dir)
            .stdout(Stdio::null());
        let prometheus = Prometheus(command.spawn()?);
        wait_until("Prometheus is ready", || {
            Ok(matches!(get(PROMETHEUS_PORT, "/-/ready"), Ok((200, _))))
        })?;
        Ok(prometheus)
    }

    /// The series of an instant query.
    fn query(&self, query: &str) -> Result<Vec<Value>> {
        let encoded: Vec<String> = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let path = format!("/api/v1/query?query={}", encoded.concat());
        let (status, body) = get(PROMETHEUS_PORT, &path)?;
        ensure!(status == 200, "{query}: {body}");
        let answer: Value = serde_json::from_str(&body)?;
        let series = answer["data"]["result"].as_array();
        series.cloned().with_context(|| format!("{query}: {body}"))
    }

    /// Waits until a query has a result, and returns it.
    fn wait_for(&self, query: &str) -> Result<Vec<Value>> {
        let begun = Instant::now();
        loop {
            let series = self.query(query)?;
            if !series.is_empty() {
                return Ok(series);
            }
            ensure!(begun.elapsed() < ALERT_WITHIN, "no result for {query}");
            std::thread::sleep(Duration::from_millis(500));
        }
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        // It may have ended by itself.
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

#[test]
fn an_alert_fires_when_a_dataserver_is_killed_and_ends_when_it_returns() -> Result<()> {
    let mut site = Monitored::start(1)?;
    site.work()?;
    let prometheus = Prometheus::start(&site)?;
    prometheus.wait_for("sum(quarry_cluster_dataserver_up) == 3")?;
    let firing = r#"ALERTS{alertname="QuarryDataserverDown", alertstate="firing"}"#;
    ensure!(prometheus.query(firing)?.is_empty());

    site.cluster.kill("dataserver-2")?;
    let alerts = prometheus.wait_for(firing)?;
    let labels = &alerts[0]["metric"];
    ensure!(alerts.len() == 1 && labels["server"] == "2", "{alerts:?}");
    ensure!(labels["host"] == "dataserver-2", "{alerts:?}");
    prometheus.wait_for(r#"ALERTS{alertname="QuarryUnderReplicated"}"#)?;

    site.cluster.start("dataserver-2")?;
    prometheus.wait_for(&format!("absent({firing})"))?;
    let (_, rules) = get(PROMETHEUS_PORT, "/api/v1/rules")?;
    ensure!(!rules.contains(r#""health":"err""#), "{rules}");
    site.mount.end()
}

#[test]
fn every_query_of_the_grafana_dashboard_finds_data() -> Result<()> {
    let site = Monitored::start(1)?;
    hdfs::prepare(|args| site.cluster.quarry(args))?;
    site.work()?;
    let hadoop = Hadoop::new(&site.scratch.path().join("hadoop"), &[GATEWAY_ADDRESS])?;
    hadoop.dfs(&["-cp", "/private-name", "/copy"])?;
    ensure!(
        hadoop
            .dfs(&["-chown", "no-such-user", "/private-name"])
            .is_err()
    );
    for metric in ["read", "written"].map(|what| format!("quarry_gateway_{what}_bytes_total")) {
        wait_for_total(GATEWAY_PORT, &metric, &[], FILE_LEN)?;
    }

    let prometheus = Prometheus::start(&site)?;
    let dashboard: Value = serde_json::from_slice(&fs::read(packaged("grafana/quarry.json"))?)?;
    let panels = dashboard["panels"].as_array().context("no panels")?;
    let targets = panels
        .iter()
        .filter_map(|panel| panel["targets"].as_array());
    let mut checked = 0;
    for target in targets.flatten() {
        let query = target["expr"].as_str().context("no query")?;
        let query = query.replace("$job", "quarry");
        let query = query.replace("$__rate_interval", "1m");
        // A healthy dataserver has no errors.
        if query.contains("quarry_dataserver_request_errors_total") {
            prometheus.query(&query)?
        } else {
            prometheus.wait_for(&query)?
        };
        checked += 1;
    }
    ensure!(checked > 30, "only {checked} queries");
    site.mount.end()
}

#[test]
fn nothing_is_ready_without_a_majority_of_metaservers() -> Result<()> {
    let mut site = Monitored::start(3)?;
    site.mount.end()?;
    let mut leader = None;
    wait_until("a metaserver leads", || {
        for id in 1..=3 {
            if total(METASERVER_PORT + id, "quarry_raft_is_leader", &[])? == Some(1.0) {
                leader = Some(id);
            }
        }
        Ok(leader.is_some())
    })?;
    // A follower survives, because it still remembers its leader.
    let survivor = leader.context("no leader")? % 3 + 1;
    let others = (1..=3).filter(|id| *id != survivor);
    let others: Vec<String> = others.map(|id| format!("metaserver-{id}")).collect();
    let ports = [
        METASERVER_PORT + survivor,
        DATASERVER_PORT + 1,
        GATEWAY_PORT,
    ];
    site.cluster.kill_all(&others)?;
    for port in ports {
        wait_for_readiness(port, 503)?;
        ensure!(get(port, "/healthz")?.0 == 200);
    }
    site.cluster.start_several(&others)?;
    for port in ports {
        wait_for_readiness(port, 200)?;
    }
    Ok(())
}

#[test]
fn the_alert_rules_pass_their_own_tests() -> Result<()> {
    let tests = packaged("prometheus/alerts.test.yml");
    ok(tool("promtool")?.args(["test", "rules"]).arg(tests))?;
    Ok(())
}

#[test]
fn a_runbook_link_opens_although_no_metaserver_is_up() -> Result<()> {
    let mut site = Monitored::start(1)?;
    let prometheus = Prometheus::start(&site)?;
    prometheus.wait_for("quarry_raft_is_leader == 1")?;
    site.mount.end()?;
    site.cluster.kill("metaserver-1")?;
    let mut alerts = Value::Null;
    wait_until("the alert links to a process that is up", || {
        alerts = serde_json::from_str(&get(PROMETHEUS_PORT, "/api/v1/alerts")?.1)?;
        let all = alerts["data"]["alerts"].as_array().into_iter().flatten();
        let links = all.filter_map(|alert| alert["annotations"]["runbook_url"].as_str());
        let mut ports = links.filter_map(|link| {
            let rest = link.strip_prefix("http://127.0.0.1:")?;
            rest.strip_suffix("/runbooks#quarrynoleader")?
                .parse::<u16>()
                .ok()
        });
        Ok(ports.any(|port| check_runbook_links(port).is_ok()))
    })
    .with_context(|| alerts.to_string())
}
