//! Patterns, `head`, `tail`, `checksum`, `df` and `acl`.

use super::with_input;
use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::{Dev, Sandbox};
use quarry_tests::run::{tool, wait_until};
use quarry_tests::scenarios;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;

scenarios! {
    it = Sandbox::start(1);
    quoted_patterns_are_expanded: patterns(&it.dev);
    long_files_are_excerpted_and_hashed: long_files(&it.dev, it.scratch.path()).and_then(|()| space(&it.dev));
    tail_follows_appends_truncation_and_rotation: following(&it.dev, it.scratch.path());
    acl_commands_agree_with_setfacl: acls(&it.dev, it.scratch.path());
}

fn put(dev: &Dev, path: &str, contents: &str) -> Result<()> {
    with_input(dev.quarry(["put", "-", path]), contents.as_bytes()).map(drop)
}

fn patterns(dev: &Dev) -> Result<()> {
    dev.ok(["mkdir", "-p", "/g/x", "/g/y", "/g/[x]"])?;
    for name in ["a1", "a2", "a[1]", ".a3", "x/f", "y/f", "y/g", "[x]/h"] {
        put(dev, &format!("/g/{name}"), &format!("{name} "))?;
    }
    dev.ok(["snapshot", "create", "/g", "old"])?;
    dev.ok(["rm", "/g/a2"])?;
    for (arguments, expected) in [
        (&["/g/a*"][..], "a1 a[1] "),
        (&["quarry:///g/.a?"], ".a3 "),
        (&["/g/*/f"], "x/f y/f "),
        (&["/g/{y,x}/[fg]"], "y/f y/g x/f "),
        // Names that exist are not patterns.
        (&["/g/a[1]"], "a[1] "),
        (&["/g/[x]/*"], "[x]/h "),
        (&[r"/g/a\[*"], "a[1] "),
        (&["--at", "old", "/g/a?"], "a1 a2 "),
        (&["/g/.snapshot/*/a?"], "a1 a2 "),
    ] {
        let printed = dev.stdout(&[&["cat"], arguments].concat())?;
        ensure!(printed == expected, "{arguments:?}: {printed}");
    }
    ensure!(dev.refused(["cat", "/g/*.none"])?.contains("/g/*.none"));
    ensure!(dev.refused(["cat", "/g/{a1,none}"])?.contains("/g/none"));
    let literal = dev
        .quarry(["cat", "/g/a?"])
        .env("QUARRY_NO_GLOB", "1")
        .output()?;
    ensure!(literal.status.code() == Some(1) && literal.stdout.is_empty());
    Ok(())
}

fn long_files(dev: &Dev, scratch: &Path) -> Result<()> {
    let local = scratch.join("lines");
    fs::write(
        &local,
        (0..100_000).map(|n| format!("{n}\n")).collect::<String>(),
    )?;
    fs::File::options()
        .write(true)
        .open(&local)?
        .set_len(1 << 20)?;
    let local = local.to_str().context("utf-8")?;
    dev.ok(["put", local, "/lines"])?;
    for (command, count) in [
        ("head", "70000"),
        ("head", "-70000"),
        ("tail", "70000"),
        ("tail", "+70000"),
    ] {
        let printed = dev.stdout(&[command, "-n", count, "/lines"])?;
        ensure!(
            printed == tool(command, ["-n", count, local])?,
            "{command} -n {count}"
        );
    }
    for algorithm in ["md5", "sha1", "sha256", "sha512"] {
        let expected = tool(&format!("{algorithm}sum"), [local])?.replace(local, "/lines");
        ensure!(dev.stdout(&["checksum", "-a", algorithm, "/lines"])? == expected);
    }
    dev.ok(["mkdir", "/d"])?;
    put(dev, "/d/new\nline", "")?;
    let escaped = dev.stdout(&["checksum", "-r", "-a", "md5", "/d"])?;
    ensure!(escaped == "\\d41d8cd98f00b204e9800998ecf8427e  /d/new\\nline\n");

    // The search for the end of the line skips a hole that would take years to read.
    dev.ok(["truncate", "-s", "1P", "/lines"])?;
    ensure!(dev.stdout(&["head", "-n", "-99999", "/lines"])? == "0\n1\n");
    Ok(())
}

fn space(dev: &Dev) -> Result<()> {
    let space = dev.parsed(&["df", "--json"])?;
    let total = space["total"].as_u64().context("a total")?;
    ensure!((4 << 30..8 << 30).contains(&total), "{space}");
    let table = dev.stdout(&["df", "/"])?;
    let row: Vec<&str> = table
        .lines()
        .nth(1)
        .context("a row")?
        .split_whitespace()
        .collect();
    ensure!(row[1] == total.div_ceil(1024).to_string(), "{table}");
    ensure!(dev.stdout(&["df", "-h"])?.contains("G "));
    ensure!(dev.refused(["df", "/none"])?.contains("/none"));
    Ok(())
}

fn following(dev: &Dev, scratch: &Path) -> Result<()> {
    put(dev, "/log", "0\n1\n")?;
    let output = scratch.join("output");
    let mut tail = dev.quarry(["tail", "-1", "-F", "-s", "0.05", "/log"]);
    let mut tail = tail
        .stdout(fs::File::create(&output)?)
        .stderr(Stdio::null())
        .spawn()?;
    let shows = |text: &str| wait_until(text, || Ok(fs::read_to_string(&output)? == text));
    let steps = || -> Result<()> {
        shows("1\n")?;
        with_input(dev.quarry(["append", "/log"]), b"2\n")?;
        shows("1\n2\n")?;
        dev.ok(["truncate", "-s", "2", "/log"])?;
        shows("1\n2\n0\n")?;
        with_input(dev.quarry(["append", "/log"]), b"3\n")?;
        dev.ok(["mv", "/log", "/log.1"])?;
        put(dev, "/log", "4\n")?;
        shows("1\n2\n0\n3\n4\n")
    };
    let followed = steps();
    tail.kill()?;
    tail.wait()?;
    followed?;

    let mut unread = dev
        .quarry(["tail", "-f", "-n", "0", "/log"])
        .stdout(Stdio::piped())
        .spawn()?;
    drop(unread.stdout.take());
    wait_until("tail ends with its reader", || {
        Ok(unread.try_wait()?.is_some())
    })
}

fn acls(dev: &Dev, scratch: &Path) -> Result<()> {
    let local = scratch.join("tree");
    fs::create_dir(&local)?;
    fs::write(local.join("file"), "")?;
    fs::set_permissions(local.join("file"), fs::Permissions::from_mode(0o640))?;
    let local = local.to_str().context("utf-8")?;
    dev.ok(["put", "-r", local, "/"])?;
    for (ours, theirs) in [
        ("set -R u:7:rwX,g:8:r", "-R -m u:7:rwX,g:8:r"),
        ("set m::r", "-m m::r"),
        ("set -R -d user:9:5", "-R -d -m user:9:5"),
        ("set d:o::-,o:r", "-m d:o::-,o:r"),
        ("remove -R u:7", "-R -x u:7"),
        (
            "replace u::rwx,g::-,o::-,u:5:rw",
            "--set u::rwx,g::-,o::-,u:5:rw",
        ),
        ("clear -d", "-k"),
        ("clear -R", "-R -b"),
    ] {
        dev.ok(["acl"].into_iter().chain(ours.split(' ')).chain(["/tree"]))?;
        tool("setfacl", theirs.split(' ').chain([local]))?;
        let printed = dev.stdout(&["acl", "get", "-Rcn", "/tree"])?;
        let expected = tool("getfacl", ["-Rcnp", local])?;
        ensure!(
            printed == expected,
            "{ours}:\n{printed}instead of\n{expected}"
        );
    }
    for (entries, cause) in [
        ("u:7:rwz", "permissions are"),
        ("u:7", "missing permissions"),
        ("u:nobody-at-all:r", "nobody-at-all"),
        ("d:u:7:r", "only a directory"),
    ] {
        let refused = dev.refused(["acl", "set", entries, "/tree/file"])?;
        ensure!(refused.contains(cause), "{refused}");
    }
    Ok(())
}
