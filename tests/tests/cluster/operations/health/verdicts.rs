//! Asks `status`, `doctor`, the dashboard and the alert rules for their verdicts.

use super::site::Site;
use crate::operations::monitoring::{get, packaged, tool};
use anyhow::{Context, Result, ensure};
use quarry_tests::run::ok;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

const AGREE_WITHIN: Duration = Duration::from_secs(100);

/// A severity, with a part of a problem's text and an alert that fires.
#[derive(Clone, Copy)]
pub enum Expected {
    Healthy,
    Warning(&'static str, &'static str),
    Critical(&'static str, &'static str),
}

impl Expected {
    fn check(self, who: &str, severity: &Value, problems: &Value) -> Result<()> {
        let (wanted, part) = match self {
            Expected::Healthy => ("ok", "[]"),
            Expected::Warning(part, _) => ("warning", part),
            Expected::Critical(part, _) => ("critical", part),
        };
        ensure!(
            severity == wanted && problems.to_string().contains(part),
            "expected {wanted} and {part:?}, but {who} says {severity}: {problems:#}"
        );
        Ok(())
    }
}

/// The value of each series.
pub type Scrape = BTreeMap<String, String>;

/// Waits for a round in which all four give the expected verdict.
pub fn expect(site: &Site, before: &Scrape, expected: Expected) -> Result<()> {
    let begun = Instant::now();
    loop {
        match round(site, before, expected) {
            Err(error) if begun.elapsed() < AGREE_WITHIN => println!("not yet: {error:#}"),
            outcome => return outcome,
        }
        std::thread::sleep(Duration::from_secs(1));
    }
}

fn round(site: &Site, before: &Scrape, expected: Expected) -> Result<()> {
    let status = site.cluster.report("status")?;
    expected.check("status", &status["severity"], &status["problems"])?;
    ensure!(status["healthy"] == matches!(expected, Expected::Healthy));
    // The health metrics lag by one scrape.
    scrape(site);

    // Only metaservers serve dashboards.
    if site
        .cluster
        .running()
        .iter()
        .any(|one| one.starts_with("meta"))
    {
        let health = &overview(site)?["health"];
        expected.check("the dashboard", &health["level"], &health["problems"])?;
        ensure!(health["sentence"] == status["verdict"]);
    }

    let doctor = site.cluster.report("doctor")?;
    let finding = &doctor["findings"][0];
    ensure!(
        doctor["cluster_severity"] == status["severity"],
        "doctor says {finding}"
    );
    ensure!(
        status["healthy"] == (finding["status"] == "ok"),
        "doctor says {finding}"
    );

    check_alerts(site, before, expected, !status["leader"].is_null())
}

fn overview(site: &Site) -> Result<Value> {
    let link = site.cluster.report("dashboard")?;
    let link = link["url"]
        .as_str()
        .and_then(|url| url.split_once("#login="));
    let (url, token) = link.context("no link")?;
    let dir = site.scratch.path();
    fs::write(
        dir.join("ca"),
        site.cluster.ok(["dashboard", "--print-ca"])?.stdout,
    )?;
    let curl = |path: &str, flags: &[&str]| {
        ok(Command::new("curl")
            .args("-q -fsS --noproxy * --max-time 60 --cacert ca -b jar -c jar".split(' '))
            .args(flags)
            .arg(format!("{url}api/{path}"))
            .current_dir(dir))
    };
    let body = json!({ "token": token }).to_string();
    curl(
        "login",
        &["-H", "Content-Type: application/json", "-d", &body],
    )?;
    Ok(serde_json::from_slice(&curl("overview", &[])?.stdout)?)
}

/// Scrapes every server, and labels the series as Prometheus does. Histograms are left out, because no rate is replayed.
pub fn scrape(site: &Site) -> Scrape {
    let mut all = Scrape::new();
    for port in &site.ports {
        let (status, text) = get(*port, "/metrics").unwrap_or_default();
        let text = format!("up {}\n{text}", u8::from(status == 200));
        let lines = text
            .lines()
            .filter(|line| !line.starts_with('#') && !line.contains("_bucket{"));
        for (series, value) in lines.filter_map(|line| line.rsplit_once(' ')) {
            let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
            let series = format!(r#"{name}{{job="quarry",instance="127.0.0.1:{port}",{labels}"#);
            all.insert(series, value.to_owned());
        }
    }
    all
}

/// Evaluates the packaged rules on the scrape from before the fault, followed by the current one for over an hour.
fn check_alerts(site: &Site, before: &Scrape, expected: Expected, has_leader: bool) -> Result<()> {
    let now = scrape(site);
    let history = |series: &String| {
        let first = before.get(series).map_or("_", String::as_str);
        let later = now
            .get(series)
            .map_or("stale".to_owned(), |value| [value.as_str(); 18].join(" "));
        json!({ "series": series, "values": format!("{first} {later}") })
    };
    let absent = |alert: &str, severity: &str| {
        format!(
            r#"absent(ALERTS{{alertstate="firing",alertname="{alert}",severity="{severity}"}})"#
        )
    };
    // Each query returns the violations.
    let (health, mut queries) = match expected {
        Expected::Healthy => (0, vec!["ALERTS".to_owned()]),
        Expected::Warning(_, alert) => (
            2,
            vec![
                absent(alert, "warning"),
                r#"ALERTS{severity="critical"}"#.to_owned(),
            ],
        ),
        Expected::Critical(_, alert) => (3, vec![absent(alert, "critical")]),
    };
    if has_leader {
        queries.push(format!(
            "quarry_cluster_health != {health} or absent(quarry_cluster_health)"
        ));
    }
    let is_empty = |query: &String| json!({ "expr": query, "eval_time": "72m", "exp_samples": [] });
    let series = BTreeSet::from_iter(before.keys().chain(now.keys()));
    // JSON is valid YAML.
    let test = json!({
        "rule_files": [packaged("prometheus/alerts.yml")],
        "evaluation_interval": "4m",
        "tests": [{
            "interval": "4m",
            "input_series": Vec::from_iter(series.into_iter().map(history)),
            "promql_expr_test": Vec::from_iter(queries.iter().map(is_empty)),
        }],
    });
    let path = site.scratch.path().join("alerts.test.yml");
    fs::write(&path, format!("{test:#}"))?;
    ok(tool("promtool")?.args(["test", "rules"]).arg(path)).map(drop)
}
