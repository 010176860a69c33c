//! Hadoop's suites and jobs on a secured gateway, and a secured HDFS beside it.

use super::shows_marker;
use super::site::{Background, SecuredSite};
use crate::hdfs::contract::SKIPPED;
use crate::hdfs::run_suite;
use anyhow::{Result, ensure};
use quarry_tests::cluster::start_and_wait;
use quarry_tests::hdfs::checkout;
use quarry_tests::run::ok;
use std::fs;
use std::path::Path;

const RENEWER: &str = "-Dyarn.resourcemanager.principal=yarn@TEST";

#[test]
fn integrity_alone_hides_nothing() -> Result<()> {
    ensure!(shows_marker(&SecuredSite::start("integrity")?)?);
    Ok(())
}

#[test]
fn the_contract_tests_pass_with_privacy() -> Result<()> {
    let site = SecuredSite::start("privacy")?;
    run_suite(site.java("Suite").arg("Contract"), 320, SKIPPED)
}

/// Each line of the file is a test that does not pass over WebHDFS on HDFS either.
#[test]
fn the_contract_tests_pass_over_webhdfs_as_on_hdfs() -> Result<()> {
    let site = SecuredSite::start("privacy")?;
    let output = ok(site
        .java("Suite")
        .arg("Contract")
        .env("CONTRACT_FS", "webhdfs://quarry"))?;
    let known = fs::read_to_string(checkout().join("tests/hdfs/webhdfs-exceptions.txt"))?;
    let report = String::from_utf8(output.stdout)?;
    let is_new = |line: &&str| {
        (line.starts_with("failed ") || line.starts_with("skipped "))
            && !known.lines().any(|own| own == *line)
    };
    let new: Vec<_> = report.lines().filter(is_new).collect();
    ensure!(
        new.is_empty(),
        "{}\n{new:?}",
        String::from_utf8_lossy(&output.stderr)
    );
    ensure!(
        report
            .lines()
            .filter(|line| line.starts_with("passed "))
            .count()
            >= 242
    );
    Ok(())
}

/// The job has no reducers, because a secured shuffle needs Hadoop's native library.
#[test]
fn a_job_runs_as_a_proxied_user() -> Result<()> {
    let site = SecuredSite::start("privacy")?;
    fs::write(site.realm.file("words"), "to be")?;
    ok(&mut site.realm.join(site.dev.quarry(["put", "words", "/words"])))?;
    site.realm.log_in("hive/localhost")?;
    ok(site
        .java("org.apache.hadoop.examples.WordCount")
        .args([RENEWER, "-Dmapreduce.job.reduces=0", "/words", "/counts"])
        .env("HADOOP_PROXY_USER", "anna"))?;
    ensure!(site.dev.ok(["cat", "/counts/part-m-00000"])?.stdout == b"to\t1\nbe\t1\n");
    site.wait_for_line(
        "audit.log",
        &[
            r#""on_behalf_of":"anna""#,
            r#""real_user":"hive""#,
            "/counts/_SUCCESS",
        ],
    )
}

#[test]
fn the_go_and_rust_clients_log_in_with_tickets() -> Result<()> {
    let mut site = SecuredSite::start("privacy")?;
    let programs = String::from_utf8(
        ok(site
            .realm
            .tool(checkout().join("scripts/hadoop.sh"))
            .arg("clients"))?
        .stdout,
    )?;
    let client = |site: &SecuredSite, name| {
        site.realm
            .join(site.hadoop.command(&Path::new(programs.trim()).join(name)))
    };
    ok(client(&site, "python").arg(checkout().join("tests/hdfs/native_client.py")))?;
    // The Go client negotiates privacy, and then sends its calls in plain text.
    ensure!(ok(client(&site, "hdfs").args(["ls", "/"])).is_err());
    site.wait_for_line("gateway.log", &["a plain frame"])?;
    site.restart(&[])?;
    ok(client(&site, "hdfs").args(["put", "keytab", "/copy"]))?;
    ensure!(
        ok(client(&site, "hdfs").args(["cat", "/copy"]))?.stdout
            == fs::read(site.realm.file("keytab"))?
    );
    Ok(())
}

#[test]
fn the_tools_work_until_the_ticket_expires_or_the_kdc_is_down() -> Result<()> {
    let mut site = SecuredSite::start("privacy")?;
    let tool = |site: &SecuredSite, line: &str| -> Result<String> {
        let mut words = line.split(' ');
        let mut java = site.java(&format!(
            "org.apache.hadoop.hdfs.tools.{}",
            words.next().unwrap_or("")
        ));
        let output = java
            .args([
                "-Dipc.client.connect.max.retries.on.sasl=0",
                "-Ddfs.client.failover.max.attempts=0",
            ])
            .args(words)
            .output()?;
        Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
    };
    for (line, expected) in [
        ("DFSck /", "'/' is HEALTHY"),
        ("DFSck /none", "does not exist"),
        ("GetGroups anna", "anna : anna"),
    ] {
        let output = tool(&site, line)?;
        ensure!(output.contains(expected), "{line}: {output}");
    }
    ok(site
        .realm
        .tool("kinit")
        .args(["-l", "2s", "-kt", "keytab", "anna"]))?;
    quarry_tests::run::wait_until("the ticket expires", || {
        Ok(tool(&site, "GetGroups anna")?.contains("cannot authenticate"))
    })?;
    site.wait_for_line("gateway.log", &["no valid ticket"])?;
    site.realm.log_in("anna")?;
    site.realm.kdc = None;
    let output = tool(&site, "GetGroups anna")?;
    ensure!(output.contains("GSS initiate failed"), output);
    Ok(())
}

#[test]
fn a_secured_hdfs_behaves_alike_and_distcp_copies_from_it_with_owners() -> Result<()> {
    let site = SecuredSite::start("privacy")?;
    let settings = "fs.defaultFS=hdfs://localhost:9000 hadoop.security.authentication=kerberos hadoop.rpc.protection=privacy \
        hadoop.proxyuser.hive.hosts=* hadoop.proxyuser.hive.users=anna ignore.secure.ports.for.testing=true \
        dfs.block.access.token.enable=true dfs.encrypt.data.transfer=true dfs.replication=1 \
        dfs.encrypt.data.transfer.cipher.suites=AES/CTR/NoPadding dfs.namenode.keytab.file=keytab dfs.datanode.keytab.file=keytab \
        dfs.namenode.kerberos.principal=hdfs/localhost@TEST dfs.datanode.kerberos.principal=hdfs/localhost@TEST \
        dfs.web.authentication.kerberos.principal=HTTP/localhost@TEST";
    let property = |setting: &str| {
        format!(
            "<property><name>{}</value></property>",
            setting.replace('=', "</name><value>")
        )
    };
    let (conf, properties) = (
        site.realm.file("real"),
        settings.split(' ').map(property).collect::<String>(),
    );
    fs::create_dir(&conf)?;
    for name in ["core-site.xml", "hdfs-site.xml"] {
        fs::write(
            conf.join(name),
            format!("<configuration>{properties}</configuration>"),
        )?;
    }
    let _real = Background(start_and_wait(
        site.java("RealHdfs")
            .args(["real/data", "9000", "1"])
            .env("HADOOP_CONF_DIR", &conf),
    )?);
    run_suite(
        site.java("Suite")
            .arg("Secured")
            .env("HADOOP_CONF_DIR", &conf),
        5,
        &[],
    )?;

    site.realm.log_in("hdfs/localhost")?;
    ok(site.java("org.apache.hadoop.tools.DistCp").args([
        RENEWER,
        "-pbup",
        "hdfs://localhost:9000/MARKER-*",
        "/copy",
    ]))?;
    let shell = |args: &[&str]| -> Result<String> {
        Ok(String::from_utf8(
            ok(site.java("org.apache.hadoop.fs.FsShell").args(args))?.stdout,
        )?)
    };
    let status = shell(&["-stat", "%u %a %b", "/copy/MARKER-token"])?;
    ensure!(status == "anna 600 300001\n", status);
    let sums = shell(&[
        "-checksum",
        "hdfs://localhost:9000/MARKER-token",
        "webhdfs://quarry/copy/MARKER-token",
    ])?;
    let sums: Vec<_> = sums
        .lines()
        .filter_map(|line| line.split_once('\t'))
        .collect();
    ensure!(sums[0].1 == sums[1].1, "{sums:?}");
    Ok(())
}
