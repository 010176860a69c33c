//! New servers join a running cluster with nothing but a token.

use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::start_and_wait;
use quarry_tests::processes::Processes;
use quarry_tests::run::{quarry, wait_until};
use std::fs;
use std::path::Path;
use std::process::{Child, Command};

/// A server process that is killed when dropped.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

fn cluster(dir: &Path) -> Result<Processes<'static>> {
    let mut cluster = Processes::init(dir, &Processes::free_addresses(2)?, None)?;
    cluster.set("QUARRY_OUT_AFTER_SECONDS", "77");
    cluster.start_all(1)?;
    Ok(cluster)
}

fn token(cluster: &Processes<'_>, more: &[&str]) -> Result<String> {
    let output = cluster.ok(["cluster", "join-token"].iter().chain(more))?;
    Ok(String::from_utf8(output.stdout)?)
}

/// `quarry ROLE run` on a machine that has nothing but `home`.
fn run(role: &str, home: &Path, args: &[&str]) -> Result<Command> {
    fs::create_dir_all(home)?;
    let mut command = Command::new(quarry());
    command.args([role, "run"]).args(args).current_dir(home);
    command
        .env_clear()
        .env("XDG_DATA_HOME", home)
        .env("QUARRY_LOG", "error");
    Ok(command)
}

fn start(role: &str, home: &Path, args: &[&str]) -> Result<Server> {
    start_and_wait(&mut run(role, home, args)?).map(Server)
}

fn refusal(mut command: Command) -> Result<String> {
    let output = command.output()?;
    let text = String::from_utf8(output.stderr)?;
    ensure!(output.status.code() == Some(1), "{}: {text}", output.status);
    Ok(text)
}

#[test]
fn a_dataserver_joins_takes_data_and_restarts_with_or_without_its_token() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let cluster = cluster(&scratch.path().join("cluster"))?;
    let (home, token) = (scratch.path().join("new"), token(&cluster, &[])?);
    let joining = ["--join", &token, "--disk", "a", "--disk", "b"];
    let groups_on_new_disks = || -> Result<u64> {
        let disks = cluster.json(&["disk", "list"])?;
        let disks = disks.as_array().context("a list")?;
        ensure!(disks.len() == 3, "{disks:?}");
        Ok(disks[1..]
            .iter()
            .filter_map(|disk| disk["groups"].as_u64())
            .sum())
    };
    for args in [&joining[..], &joining, &["--disk", "b", "--disk", "a"]] {
        let _server = start("dataserver", &home, args)?;
        groups_on_new_disks()?;
    }
    let _server = start(
        "dataserver",
        &home,
        &["--config", "a/server/dataserver.toml"],
    )?;
    wait_until("the new disks have placement groups", || {
        Ok(groups_on_new_disks()? > 0)
    })?;
    let file = scratch.path().join("file");
    fs::write(&file, vec![7; 1 << 20])?;
    cluster.ok(["put", file.to_str().context("UTF-8")?, "/file"])?;
    ensure!(cluster.ok(["cat", "/file"])?.stdout == fs::read(&file)?);
    Ok(())
}

#[test]
fn a_metaserver_joins_with_the_leaders_settings_and_takes_over() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let mut cluster = cluster(&scratch.path().join("cluster"))?;
    cluster.ok(["mkdir", "/before"])?;
    let (home, token) = (scratch.path().join("new"), token(&cluster, &[])?);
    let server = start("metaserver", &home, &["--join", &token])?;
    let has_joined = || Ok(cluster.json(&["metaserver", "status"])?[1]["role"] == "follows");
    wait_until("the new metaserver votes", has_joined)?;
    drop(server);
    let _server = start("metaserver", &home, &[])?;
    let config = fs::read_to_string(home.join("quarry/metaserver/metaserver.toml"))?;
    ensure!(config.contains("out_after_seconds = 77"), "{config}");

    let client_file = scratch.path().join("client.toml");
    let client_file = client_file.to_str().context("UTF-8")?;
    cluster.ok(["user", "add", "second", "--admin", "--out", client_file])?;
    cluster.ok(["metaserver", "remove", "1"])?;
    cluster.kill("metaserver-1")?;
    cluster.ok(["--cluster", client_file, "stat", "/before"])?;
    Ok(())
}

#[test]
fn bad_tokens_are_refused_with_the_cause_and_spend_nothing() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let at = |name: &str| scratch.path().join(name);
    let (ours, other) = (cluster(&at("ours"))?, cluster(&at("other"))?);
    let (good, foreign) = (
        token(&ours, &["--role", "dataserver"])?,
        token(&other, &[])?,
    );
    let join = |home: &str, token: &str, more: &[&str]| -> Result<Command> {
        let mut command = run(
            "dataserver",
            &at(home),
            &["--join", token, "--disk", "disk"],
        )?;
        command.args(more);
        Ok(command)
    };
    let expect = |command: Command, cause: &str| -> Result<()> {
        let text = refusal(command)?;
        ensure!(text.contains(cause), "no '{cause}' in: {text}");
        Ok(())
    };
    let status = ours.json(&["status"])?;
    let taken = status["metaservers"][0]["address"]
        .as_str()
        .context("an address")?;

    expect(join("a", &good[..500], &[])?, "incomplete")?;
    expect(join("a", &good, &["--listen", taken])?, "--listen")?;
    expect(
        run("metaserver", &at("a"), &["--join", &good])?,
        "is for a dataserver",
    )?;
    expect(
        join("a", &foreign, &["--metaservers", &format!("1={taken}")])?,
        "belongs to cluster",
    )?;
    fs::create_dir_all(at("full/disk"))?;
    fs::write(at("full/disk/thesis"), "")?;
    expect(join("full", &good, &[])?, "not empty")?;
    let mut late = Command::new("faketime");
    late.args(["-f", "+2h"])
        .arg(quarry())
        .args(["dataserver", "run", "--join", &good, "--disk"])
        .arg(at("late"));
    expect(late, "expired")?;

    drop(Server(start_and_wait(&mut join("a", &good, &[])?)?));
    expect(join("b", &good, &[])?, "already used, by dataserver 2")?;
    expect(join("a", &foreign, &[])?, "from another cluster")?;
    // The machine that was refused can still join.
    start_and_wait(&mut join("b", &token(&ours, &[])?, &[])?).map(Server)?;

    let anna = at("anna.toml");
    let anna = anna.to_str().context("UTF-8")?;
    ours.ok(["user", "add", "anna", "--out", anna])?;
    expect(
        ours.quarry(["--cluster", anna, "cluster", "join-token"]),
        "quarry-admin",
    )
}
