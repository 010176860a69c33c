//! `hdfs dfs`, distcp and checksums against a real HDFS, and the Go and Rust clients.

use crate::hdfs::run_suite;
use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::start_and_wait;
use quarry_tests::hdfs::{Gateway, Hadoop, Site, USER, checkout};
use quarry_tests::run::{feed, ok};
use rand::Rng;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

const REAL_HDFS: &str = "hdfs://127.0.0.1:9000";

/// Hadoop's own NameNode and one DataNode at [`REAL_HDFS`]; killed when dropped.
struct RealHdfs(Child);

impl RealHdfs {
    fn start(dir: &Path) -> Result<RealHdfs> {
        let hadoop = Hadoop::new(dir, &[])?;
        // The server must not see the clients' name service.
        fs::remove_dir_all(hadoop.conf_dir())?;
        let mut command = hadoop.java("RealHdfs");
        command.arg(dir.join("data")).args(["9000", "1"]);
        Ok(RealHdfs(start_and_wait(&mut command)?))
    }
}

impl Drop for RealHdfs {
    fn drop(&mut self) {
        // It may have ended already.
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

/// Writes random bytes to a local file, and returns them.
fn random_file(path: &Path, len: usize) -> Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    rand::rng().fill_bytes(&mut bytes);
    fs::write(path, &bytes)?;
    Ok(bytes)
}

/// The working directory of Hadoop's programs.
fn local(site: &Site, name: &str) -> PathBuf {
    site.hadoop.conf_dir().with_file_name(name)
}

/// Starts a gateway that refuses SIMPLE. Returns it with a configuration and a token file for its clients.
fn tokens_only(site: &Site) -> Result<(Gateway, Hadoop, PathBuf)> {
    let gateway = Gateway::start(site.dev.quarry(["gateway", "hdfs"]), "127.0.0.1:8030")?;
    let hadoop = Hadoop::new(&site.scratch.path().join("tokens"), &[gateway.address()])?;
    let token_file = local(site, "token");
    let mut issue = site
        .dev
        .quarry(["gateway", "hdfs", "token", "--user", USER]);
    ok(issue.arg("--out").arg(&token_file))?;
    Ok((gateway, hadoop, token_file))
}

/// Runs `hdfs dfs` commands. Each step has the arguments, the exit code, and text that the output must contain.
fn shell(hadoop: &Hadoop, steps: &[(&str, i32, &str)]) -> Result<()> {
    let input: String = steps.iter().flat_map(|step| [step.0, "\n"]).collect();
    let output = feed(&mut hadoop.java("Shell"), &input)?;
    let mut rest = output.as_str();
    let mut failures = Vec::new();
    for &(arguments, code, text) in steps {
        let (printed, after) = rest.split_once("\n== exit ").context("too little output")?;
        let (exit, after) = after.split_once('\n').context("no exit code")?;
        rest = after;
        let words = printed.split_whitespace().collect::<Vec<_>>().join(" ");
        if exit != code.to_string() || !words.contains(text) {
            failures.push(format!(
                "{arguments}: expected exit {code} and '{text}', got exit {exit} and:\n{printed}"
            ));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

#[rustfmt::skip]
const SHELL_STEPS: &[(&str, i32, &str)] = &[
    ("-mkdir -p /d/sub /user/hadoop", 0, ""),
    ("-mkdir /d", 1, "File exists"),
    ("-put text /d/a", 0, ""),
    ("-put text /d/a", 1, "File exists"),
    ("-put -f text /d/a", 0, ""),
    ("-D dfs.blocksize=1048576 -put big /d/big", 0, ""),
    ("-ls /d", 0, "-rw-r--r-- 3 hadoop hadoop 6 "),
    ("-ls -R /", 0, "/d/sub"),
    ("-ls /missing", 1, "No such file or directory"),
    ("-appendToFile text /d/a", 0, ""),
    ("-cat /d/a", 0, "hello hello"),
    ("-head /d/a", 0, "hello hello"),
    ("-tail /d/a", 0, "hello hello"),
    ("-truncate -w 4 /d/a", 0, ""),
    ("-stat %b:%F /d/a", 0, "4:regular file"),
    ("-stat %b:%o /d/big", 0, "3000000:1048576"),
    ("-checksum /d/big", 0, "MD5-of-2048MD5-of-512CRC32C"),
    ("-du -s /d", 0, "3000004 "),
    ("-count /d", 0, "2 2 3000004 /d"),
    ("-count -q /d", 0, "none inf none inf 2 2 3000004 /d"),
    ("-count -u /d", 0, "none inf none inf /d"),
    ("-df /", 0, "hdfs://quarry"),
    ("-cp -p /d/big /d/sub/copy", 0, ""),
    ("-mv /d/sub/copy /d/moved", 0, ""),
    ("-get /d/moved fetched", 0, ""),
    ("-find /d -name mov*", 0, "/d/moved"),
    ("-test -d /d/sub", 0, ""),
    ("-test -e /d/sub/copy", 1, ""),
    ("-touchz /d/sub/empty", 0, ""),
    ("-touch -m -t 20200615:120000 /d/sub/empty", 0, ""),
    ("-stat %y /d/sub/empty", 0, "2020-06-1"),
    ("-chmod -R 750 /d/sub", 0, ""),
    ("-chgrp hadoop /d/sub/empty", 0, ""),
    ("-setrep 2 /d/sub/empty", 0, ""),
    ("-stat %a:%r:%u:%g /d/sub/empty", 0, "750:2:hadoop:hadoop"),
    ("-setfattr -n user.colour -v blue /d/a", 0, ""),
    ("-getfattr -d /d/a", 0, "user.colour=\"blue\""),
    ("-setfattr -x user.colour /d/a", 0, ""),
    ("-getfattr -n user.colour /d/a", 1, ""),
    ("-setfacl -m user:gateway:r-x /d/sub", 0, ""),
    ("-getfacl /d/sub", 0, "user::rwx user:gateway:r-x group::r-x mask::r-x other::---"),
    ("-ls -d /d/sub", 0, "drwxr-x---+"),
    ("-setfacl -b /d/sub", 0, ""),
    ("-put text /d/sub/one", 0, ""),
    ("-put text /d/sub/two", 0, ""),
    ("-getmerge /d/sub merged", 0, ""),
    ("-concat /d/sub/one /d/sub/two /d/sub/missing", 1, ""),
    ("-put text /d/sub/three", 0, ""),
    ("-concat /d/sub/one /d/sub/two /d/sub/three", 0, ""),
    ("-cat /d/sub/*", 0, "hello hello hello"),
    ("-createSnapshot /d first", 0, "/d/.snapshot/first"),
    ("-renameSnapshot /d first old", 0, ""),
    ("-rmdir /d/sub", 1, "not empty"),
    ("-rm -r -skipTrash /d/sub", 0, "Deleted /d/sub"),
    ("-cp /d/.snapshot/old/sub/one /d/restored", 0, ""),
    ("-cat /d/restored", 0, "hello hello hello"),
    ("-deleteSnapshot /d old", 0, ""),
    ("-D fs.trash.interval=60 -rm /d/a", 0, ""),
    ("-cat /user/hadoop/.Trash/Current/d/a", 0, "hell"),
    ("-D fs.trash.interval=60 -expunge -immediate", 0, ""),
    ("-test -e /user/hadoop/.Trash/Current/d/a", 1, ""),
];

#[test]
fn the_hdfs_shell_works() -> Result<()> {
    let site = Site::start(2)?;
    fs::write(local(&site, "text"), "hello\n")?;
    let big = random_file(&local(&site, "big"), 3_000_000)?;
    shell(&site.hadoop, SHELL_STEPS)?;
    ensure!(fs::read(local(&site, "fetched"))? == big);
    ensure!(fs::read(local(&site, "merged"))? == b"hello\nhello\n");
    ensure!(site.dev.ok(["cat", "/d/big"])?.stdout == big);

    // With a token file, at a gateway that refuses SIMPLE, Hadoop reads what Quarry's own client wrote.
    ok(site
        .dev
        .quarry(["put"])
        .arg(local(&site, "big"))
        .arg("/native"))?;
    let (_gateway, hadoop, token_file) = tokens_only(&site)?;
    let mut cat = hadoop.java("org.apache.hadoop.fs.FsShell");
    cat.args(["-cat", "/native"]);
    ensure!(!cat.output()?.status.success());
    ensure!(ok(cat.env("HADOOP_TOKEN_FILE_LOCATION", &token_file))?.stdout == big);
    Ok(())
}

/// Runs distcp, and returns its log.
fn distcp(hadoop: &Hadoop, args: &[&str]) -> Result<String> {
    let mut command = hadoop.java("org.apache.hadoop.tools.DistCp");
    let output = ok(command.args(args).env("HADOOP_LOG_LEVEL", "INFO"))?;
    let log = String::from_utf8_lossy(&output.stderr).into_owned();
    // distcp only logs this, and continues without verification.
    ensure!(!log.contains("Unable to retrieve checksum"), "{log}");
    Ok(log)
}

#[test]
fn distcp_verifies_copies_from_and_to_hdfs() -> Result<()> {
    let site = Site::start(3)?;
    let hadoop = &site.hadoop;
    let _real = RealHdfs::start(&site.scratch.path().join("real"))?;
    let mut checksums = hadoop.java("Suite");
    checksums.arg("Checksums").env("REAL_HDFS", REAL_HDFS);
    run_suite(&mut checksums, 7, &[])?;

    // The largest file spans two of Quarry's chunks within one block of the default size.
    fs::create_dir_all(local(&site, "tree/sub"))?;
    let mut files = Vec::new();
    for (name, len) in [("empty", 0), ("small", 1000), ("sub/large", 70_000_001)] {
        let path = local(&site, "tree").join(name);
        files.push((name, random_file(&path, len)?));
    }
    let source = format!("{REAL_HDFS}/tree");
    hadoop.dfs(&["-put", "tree", &source])?;

    distcp(hadoop, &[&source, "/tree"])?;
    for (name, bytes) in &files {
        let stored = site.dev.ok(["cat", &format!("/tree/{name}")])?.stdout;
        ensure!(stored == *bytes, "{name} differs in Quarry");
    }

    // Only its checksum shows that this file has changed.
    files[1].1 = random_file(&local(&site, "changed"), 1000)?;
    hadoop.dfs(&["-put", "-f", "changed", &format!("{source}/small")])?;
    let log = distcp(hadoop, &["-update", &source, "/tree"])?;
    ensure!(log.contains("Bytes Copied=1000\n"), "{log}");

    let back = format!("{REAL_HDFS}/back");
    distcp(hadoop, &["-pbugpt", "/tree", &back])?;
    hadoop.dfs(&["-get", &back, "back"])?;
    for (name, bytes) in &files {
        let copied = fs::read(local(&site, "back").join(name))?;
        ensure!(copied == *bytes, "{name} differs in HDFS");
    }
    Ok(())
}

/// A program that `scripts/hadoop.sh clients` has installed.
fn client_program(name: &str) -> Result<PathBuf> {
    let output = ok(Command::new(checkout().join("scripts/hadoop.sh")).arg("clients"))?;
    Ok(Path::new(String::from_utf8(output.stdout)?.trim()).join(name))
}

#[test]
fn the_go_client_works() -> Result<()> {
    let site = Site::start(3)?;
    let program = client_program("hdfs")?;
    let hdfs = |args: &[&str]| {
        Ok::<_, anyhow::Error>(ok(site.hadoop.command(&program).args(args))?.stdout)
    };
    let text = |args: &[&str]| Ok::<_, anyhow::Error>(String::from_utf8(hdfs(args)?)?);
    // More than one block of the default size.
    let big = random_file(&local(&site, "big"), 70_000_001)?;

    hdfs(&["mkdir", "-p", "/go/sub"])?;
    hdfs(&["put", "big", "/go/sub/a"])?;
    hdfs(&["mv", "/go/sub/a", "/go/b"])?;
    ensure!(hdfs(&["cat", "/go/b"])? == big);
    ensure!(hdfs(&["tail", "-c", "1001", "/go/b"])? == big[big.len() - 1001..]);
    ensure!(text(&["checksum", "/go/b"])?.contains(" /go/b"));
    ensure!(text(&["du", "-s", "/go"])?.starts_with("70000001 "));
    ensure!(text(&["df"])?.contains("Available"));

    hdfs(&["truncate", "1000", "/go/b"])?;
    ensure!(site.dev.ok(["cat", "/go/b"])?.stdout == big[..1000]);
    hdfs(&["chmod", "640", "/go/b"])?;
    hdfs(&["touch", "/go/c"])?;
    ensure!(text(&["ls", "/go"])? == "b\nc\nsub\n");
    ensure!(text(&["ls", "-l", "/go/b"])?.starts_with("-rw-r-----"));
    hdfs(&["rm", "-r", "/go"])?;
    ensure!(hdfs(&["ls", "/go"]).is_err());
    Ok(())
}

#[test]
fn the_rust_client_works() -> Result<()> {
    let site = Site::start(3)?;
    let script = checkout().join("tests/hdfs/native_client.py");
    let python = client_program("python")?;
    ok(site.hadoop.command(&python).arg(&script))?;

    let (_gateway, hadoop, token_file) = tokens_only(&site)?;
    let mut with_token = hadoop.command(&python);
    with_token.env("HADOOP_TOKEN_FILE_LOCATION", token_file);
    ok(with_token.arg(&script)).map(drop)
}

#[test]
fn writers_with_unusual_settings_work() -> Result<()> {
    let site = Site::start(3)?;
    run_suite(site.hadoop.java("Suite").arg("Writers"), 5, &[])
}
