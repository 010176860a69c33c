//! The trash, restarts of gateways, and the rules in which HDFS differs from POSIX.

use super::trust::Clients;
use anyhow::{Result, ensure};
use quarry_tests::cluster::Dev;
use quarry_tests::hdfs::{Gateway, Hadoop, Site};
use quarry_tests::run::{feed, ok, wait_until};

#[test]
fn shell_commands_follow_the_rules_of_hdfs_and_the_trash_is_emptied() -> Result<()> {
    let site = Site::start(1)?;
    for line in [
        "mkdir -p /tree/private/inner /shared/theirs /user/hadoop/.Trash/kept",
        "chmod 777 /tree /shared",
        "chown 7:77 /shared",
        "chown -R hadoop /user",
    ] {
        site.dev.ok(line.split(' '))?;
    }
    let commands = [
        ("-put conf/core-site.xml /shared/new", "exit 0"),
        ("-stat group=%g /shared/new", "group=77"),
        ("-setrep -w 2 /shared/new", "exit 0"),
        ("-setrep -w 5 /shared/new", "exit 0"),
        ("-mv /shared/theirs /moved", "exit 0"),
        ("-touch /shared", "exit 0"),
        (
            "-D fs.trash.interval=1 -rm -r /tree",
            "Permission denied: user=hadoop",
        ),
        ("-D fs.trash.interval=1 -rm -r /shared", "exit 0"),
        ("-test -e .Trash/Current/shared/new", "exit 0"),
    ];
    let output = feed(
        &mut site.hadoop.java("Shell"),
        &commands.map(|(line, _)| line).join("\n"),
    )?;
    let mut rest = output.as_str();
    for (line, expected) in commands {
        let own;
        (own, rest) = rest.split_at(rest.find("== exit ").map_or(0, |at| at + 9));
        ensure!(own.contains(expected), "{line}: {own}");
    }
    let _emptier = Gateway::start(
        site.dev
            .quarry(["gateway", "hdfs", "--trash-interval", "2s"]),
        "127.0.0.1:8019",
    )?;
    wait_until("the trash is empty", || {
        Ok(site.dev.ok(["ls", "/user/hadoop/.Trash"])?.stdout == b"kept\n")
    })
}

#[test]
fn a_writer_survives_restarts_of_all_gateways() -> Result<()> {
    let mut site = Site::start(2)?;
    let mut clients = Clients::start(&site)?;
    clients.expect("writer simple hdfs://quarry hadoop", "ok")?;
    wait_until("the writer's gateway knows the other", || {
        Ok(clients.ask("writer gateways")? == "2")
    })?;
    // The writer recovers in the background, and gives up if it finds one gateway down, then the other, and then the
    // first again. Each stops only once between two flushes, so the timing does not matter.
    for round in 0..6 {
        clients.expect(&format!("writer log {round}"), "flushed")?;
        for gateway in &mut site.gateways {
            gateway.kill()?;
            gateway.start_again()?;
        }
    }
    ensure!(site.dev.ok(["cat", "/log"])?.stdout == b"012345");
    let open = ok(site
        .hadoop
        .java("org.apache.hadoop.hdfs.tools.DFSAdmin")
        .arg("-listOpenFiles"))?;
    ensure!(String::from_utf8(open.stdout)?.contains("/log"));
    Ok(())
}

#[test]
fn a_gateway_that_starts_later_joins_an_open_pipeline() -> Result<()> {
    let site = Site::start(1)?;
    let mut clients = Clients::start(&site)?;
    clients.expect("writer simple hdfs://quarry hadoop", "ok")?;
    clients.expect("writer log a", "flushed")?;
    let second = Gateway::start(site.dev.quarry(["gateway", "hdfs"]), "127.0.0.1:8030")?;
    wait_until("the pipeline has a standby", || {
        Ok(clients.ask("writer pipeline")?.contains(second.address()))
    })?;
    clients.expect("writer log b", "flushed")?;
    ensure!(site.dev.ok(["cat", "/log"])?.stdout == b"ab");
    Ok(())
}

#[test]
fn an_erasure_coding_policy_becomes_a_redundancy_policy() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let dev = Dev::start_with(&scratch.path().join("cluster"), 4, &["--hdfs", "8020"])?;
    let hadoop = Hadoop::new(&scratch.path().join("hadoop"), &["127.0.0.1:8020"])?;
    dev.ok(["pool", "create", "cold", "--erasure", "2+2"])?;
    let ec = |line: &str| -> Result<String> {
        let mut java = hadoop.java("org.apache.hadoop.hdfs.tools.ECAdmin");
        Ok(String::from_utf8(ok(java.args(line.split(' ')))?.stdout)?)
    };
    ensure!(ec("-setPolicy -path / -policy RS-6-3-1024k").is_err());
    ec("-setPolicy -path / -policy RS-2-2-1024k")?;
    ensure!(ec("-getPolicy -path /")? == "RS-2-2-1024k\n");
    ec("-setPolicy -path / -replicate")?;
    ensure!(ec("-getPolicy -path /")?.contains("unspecified"));
    Ok(())
}
