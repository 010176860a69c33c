//! `quarry gateway hdfs` and `quarry dev --hdfs`, as far as they can be judged without a Hadoop client.

use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::{Dev, start_and_wait};
use quarry_tests::run::{ok, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;

fn json_of(dev: &Dev, args: &[&str]) -> Result<Value> {
    let output = ok(dev.quarry(args).arg("--json"))?;
    Ok(serde_json::from_slice(&output.stdout)?)
}

fn gateways(dev: &Dev) -> Result<Value> {
    Ok(json_of(dev, &["gateway", "hdfs", "config"])?["gateways"].clone())
}

#[test]
fn a_development_cluster_runs_a_gateway_when_asked() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let mut dev = Dev::start_with(&scratch.path().join("dev"), 1, &["--hdfs", "8020"])?;
    let dir = dev.dir().to_str().context("a UTF-8 path")?.to_owned();
    let detach = |port| ["dev", "--dir", &dir, "--detach", "--hdfs", port];
    ensure!(gateways(&dev)? == json!(["127.0.0.1:8020"]));
    ensure!(json_of(&dev, &detach("8020"))?["hdfs"] == "hdfs://127.0.0.1:8020");
    ensure!(dev.refused(detach("8021"))?.contains("port 8020"));
    dev.ok(["rmdir", "/tmp"])?;
    dev.stop()?;

    dev.start_again_with(&["--processes", "--hdfs", "8021"])?;
    TcpStream::connect("127.0.0.1:8021")?;
    dev.ok(["stat", "/user"])?;
    dev.refused(["stat", "/tmp"])
        .context("a restart must keep the user's changes")?;
    dev.stop()?;

    dev.start_again_with(&[])?;
    ensure!(dev.refused(detach("8021"))?.contains("without"));
    dev.refused(["gateway", "hdfs", "config"])?;
    dev.stop()
}

#[test]
fn a_gateway_is_in_the_configuration_and_in_tokens_until_it_stops() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let dev = Dev::start_with(&scratch.path().join("dev"), 1, &["--hdfs", "8020"])?;
    let path = |name| scratch.path().join(name).display().to_string();
    let (anna, token) = (path("anna.toml"), path("anna.token"));
    dev.ok(["user", "add", "anna", "--out", &anna])?;

    dev.refused(["gateway", "hdfs"])
        .context("the port is in use")?;
    dev.refused(["gateway", "hdfs", "--listen", "8021", "--cluster", &anna])
        .context("an ordinary user is no gateway")?;
    let mut second = start_and_wait(&mut dev.quarry(["gateway", "hdfs", "--listen", "8021"]))?;
    let listed = gateways(&dev);
    let issue = ["gateway", "hdfs", "token", "--out", &token];
    let issued = json_of(&dev, &[&issue[..], &["--cluster", &anna]].concat());
    kill_process(Pid::from_child(&second), Signal::TERM)?;
    ensure!(second.wait()?.success(), "SIGTERM is a clean stop");

    ensure!(listed? == json!(["127.0.0.1:8020", "127.0.0.1:8021"]));
    wait_until("the gateway has left the list", || {
        Ok(gateways(&dev)? == json!(["127.0.0.1:8020"]))
    })?;
    let issued = issued?;
    let services = issued["services"].as_array().context("a list")?;
    ensure!(issued["user"] == "anna", "{issued}");
    for service in ["127.0.0.1:8021", "ha-hdfs:quarry"] {
        ensure!(services.contains(&json!(service)), "{issued}");
    }
    ensure!(fs::metadata(&token)?.permissions().mode() & 0o777 == 0o600);

    let for_hadoop = [&issue[..], &["--user", "hadoop"]].concat();
    dev.refused([&for_hadoop[..], &["--cluster", &anna]].concat())?;
    ensure!(json_of(&dev, &for_hadoop)?["user"] == "hadoop");
    Ok(())
}
