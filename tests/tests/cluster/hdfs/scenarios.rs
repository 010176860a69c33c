//! Flushes, leases, retries, failover, permissions, snapshots, tokens and bad peers: see `tests/hdfs/Scenarios.java`.

use super::run_suite;
use anyhow::{Result, ensure};
use quarry_tests::hdfs::{Gateway, Site, USER};
use quarry_tests::run::ok;

const METRICS: &str = "127.0.0.1:9410";

#[test]
fn java_clients_get_what_hdfs_promises() -> Result<()> {
    let mut site = Site::start_with(3, &["--metrics-listen", METRICS])?;
    let dev = &site.dev;
    dev.ok(["user", "add", "anna", "--uid", "2001"])?;
    dev.ok(["user", "add", "bob", "--uid", "2002"])?;
    dev.ok(["group", "add", "crew"])?;
    for member in [USER, "anna"] {
        dev.ok(["group", "add-member", "crew", member])?;
    }
    let tokens_only = Gateway::start(dev.quarry(["gateway", "hdfs"]), "127.0.0.1:8030")?;
    let token_file = site.scratch.path().join("anna.token");
    ok(dev
        .quarry(["gateway", "hdfs", "token", "--user", "anna", "--out"])
        .arg(&token_file))?;
    site.gateways.push(tokens_only);

    let list = |describe: fn(&Gateway) -> String| {
        let each: Vec<_> = site.gateways.iter().map(describe).collect();
        each.join(",")
    };
    let mut suite = site.hadoop.java("Suite");
    suite
        .arg("Scenarios")
        .env("GATEWAYS", list(|gateway| gateway.address().to_owned()))
        .env("GATEWAY_PIDS", list(|gateway| gateway.pid().to_string()))
        .env("METRICS", METRICS)
        .env("TOKEN_FILE", &token_file);
    run_suite(&mut suite, 18, &[])?;

    // A file that Hadoop wrote is an ordinary file of the cluster.
    let path = "/aTokenFileIdentifiesItsUserWhereSimpleIsRefused/file";
    ensure!(dev.ok(["cat", path])?.stdout.len() == 10);
    Ok(())
}
