//! `quarry find` prints what find(1) prints for the same tree, and `quarry tree` draws it.

use anyhow::{Result, ensure};
use quarry_tests::cluster::{Dev, Sandbox};
use quarry_tests::run::ok;
use quarry_tests::scenarios;
use serde_json::Value;
use std::path::Path;
use std::process::Command;

const TREE: &str = "
mkdir -p t/src/deep t/empty t/skip && cd t
echo text > src/a.c; ln src/a.c src/hard.c; head -c 3000 /dev/zero > src/deep/B.C
: > .hidden; : > skip/x.c; ln -s src/a.c link; mkfifo pipe
chmod 755 src/a.c; chmod 600 .hidden; chown 1234:1235 skip/x.c
touch -d '3 days ago' src/a.c; touch -d '90 minutes ago' src/deep/B.C; touch -d 2020-01-01 .hidden
";

scenarios! {
    it = Sandbox::start(1);
    find_and_tree_agree_with_the_unix_tools: prepare(&it.dev, it.scratch.path())
        .and_then(|()| tree(&it.dev))
        .and_then(|()| find(&it.dev, it.scratch.path()));
}

fn prepare(dev: &Dev, scratch: &Path) -> Result<()> {
    ok(Command::new("sh").args(["-ec", TREE]).current_dir(scratch))?;
    ok(dev
        .quarry(["put", "-r", "--owners", "t", "/t"])
        .current_dir(scratch))?;
    dev.ok(["snapshot", "create", "/t", "before"]).map(drop)
}

fn run(dev: &Dev, line: &str) -> Result<String> {
    Ok(String::from_utf8(dev.ok(line.split_whitespace())?.stdout)?)
}

fn find(dev: &Dev, scratch: &Path) -> Result<()> {
    let sorted = |text: &str| {
        let mut paths: Vec<String> = text
            .split(['\n', '\0'])
            .map(|path| path.trim_start_matches('/').to_owned())
            .collect();
        paths.sort();
        paths
    };
    for expression in [
        "",
        "-name *.c -o -iname b.* -print0",
        "-path */src/* ! -type d -links 1",
        "-type l,p -o -empty",
        "-type f ( -size +2k -o -size -1 )",
        "-mtime 3 -o -mmin +60 -mmin -120",
        "-type f -newer /t/src/a.c",
        "! -newermt 2021-01-01",
        "-user 1234 -group 1235 -o -user root -perm 600",
        "-type f -perm -u+x,g+r -o -lname *.c",
        "-mindepth 1 -maxdepth 1 -perm /022",
        "-name skip -prune -o -name *.c -print",
        "-name deep -delete -o -name *.C -delete -o -type d -empty -delete",
        "",
    ] {
        let found = run(dev, &format!("find /t {expression}"))?;
        let local = format!("t {expression}").replace(" /t/", " t/");
        let expected = ok(Command::new("find")
            .args(local.split_whitespace())
            .current_dir(scratch))?;
        let expected = String::from_utf8(expected.stdout)?;
        ensure!(
            sorted(&found) == sorted(&expected),
            "{expression}:\n{found}\nexpected:\n{expected}"
        );
    }
    let old: Value =
        serde_json::from_str(&run(dev, "find quarry:///t -name B.C --at before --json")?)?;
    ensure!(
        old[0]["path"] == "/t/src/deep/B.C" && old[0]["size"] == 3000,
        "{old}"
    );
    ensure!(run(dev, "find /t/src -depth")? == "/t/src/a.c\n/t/src/hard.c\n/t/src\n");
    ensure!(run(dev, "find /t -name *.c -print -quit")? == "/t/skip/x.c\n");
    ensure!(run(dev, "find /t/link -ls")?.ends_with(" /t/link -> src/a.c\n"));
    let partial = dev.quarry(["find", "/none", "/t/pipe"]).output()?;
    ensure!(
        partial.status.code() == Some(1) && partial.stdout == b"/t/pipe\n",
        "{partial:?}"
    );
    ensure!(
        dev.refused(["find", "/t", "-name", "src", "-delete"])?
            .contains("/t/src")
    );
    Ok(())
}

fn tree(dev: &Dev) -> Result<()> {
    let drawn = run(dev, "tree /t")?;
    let expected = "/t
├── empty
├── link -> src/a.c
├── pipe
├── skip
│   └── x.c
└── src
    ├── a.c
    ├── deep
    │   └── B.C
    └── hard.c

5 directories, 6 files
";
    ensure!(drawn == expected, "{drawn}");
    let drawn = run(dev, "tree -d -L 1 /t")?;
    ensure!(
        drawn == "/t\n├── empty\n├── skip\n└── src\n\n4 directories\n",
        "{drawn}"
    );
    let drawn = run(dev, "tree -ah /t")?;
    ensure!(
        drawn.contains("[   0]  .hidden") && drawn.contains("[2.9K]  B.C"),
        "{drawn}"
    );
    let json: Value = serde_json::from_str(&run(dev, "tree --json /t/src /t/empty")?)?;
    ensure!(
        json[0]["contents"][1]["contents"][0]["size"] == 3000,
        "{json}"
    );
    ensure!(json[1]["contents"] == serde_json::json!([]), "{json}");
    Ok(())
}
