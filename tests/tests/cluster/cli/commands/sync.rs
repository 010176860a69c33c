//! `quarry sync` makes trees equal in every direction, and `quarry check` finds their differences.

use anyhow::{Result, ensure};
use quarry_client::{Client, ClientFile, Location, SyncOptions, Transfer, TreeOptions};
use quarry_common::ids::{Gid, Uid};
use quarry_common::wire::meta::Caller;
use quarry_tests::cluster::Sandbox;
use quarry_tests::compare::assert_same;
use quarry_tests::mounts::Mount;
use quarry_tests::run::{ok, quarry};
use quarry_tests::scenarios;
use serde_json::Value;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

scenarios! {
    it = Sandbox::start(1);
    only_differences_are_copied_in_every_direction: differences(&it);
    nothing_is_lost_to_bad_sources_overlaps_or_kills: deletions(&it)
        .and_then(|()| overlaps(&it))
        .and_then(|()| resumption(&it));
    limited_targets_get_the_files_or_an_error: ordinary_user(&it)
        .and_then(|()| exfat(&it));
    links_inside_the_target_are_not_followed: links(&it);
    filters_and_the_deletion_limit_work_as_in_rsync: filters(&it);
    only_the_client_of_the_target_writes: two_clients(&it);
}

fn shell(sandbox: &Sandbox, script: &str) -> Result<()> {
    let mut shell = Command::new("bash");
    shell
        .args(["-ec", script])
        .current_dir(sandbox.scratch.path());
    ok(shell
        .env("QUARRY", quarry())
        .env("QUARRY_CLUSTER", sandbox.dev.client_file()))
    .map(drop)
}

/// Runs a command that must fail with `code`, and returns all of its output.
fn fails(sandbox: &Sandbox, line: &str, code: i32) -> Result<String> {
    let output = sandbox.command(line).output()?;
    ensure!(output.status.code() == Some(code), "{line}: {output:?}");
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}

/// Runs a sync, and returns its changes in sorted order.
fn sync(sandbox: &Sandbox, arguments: &str) -> Result<String> {
    let listed = sandbox.run(&format!("sync -v {arguments}"))?;
    let mut lines: Vec<String> = listed
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
        .collect();
    lines.sort();
    Ok(lines.join(", "))
}

const TREE: &str = "
mkdir -p src/dir/sub src/becomes-file/inner src/locked && cd src
for name in same grown edited touched chmodded labelled gone becomes-dir linked split dir/sub/deep becomes-file/inner/x locked/old; do
  echo $name > $name
done
ln linked linked2; ln split split2; ln -s same link; ln -s same becomes-pipe; mkfifo pipe
truncate -s 1T sparse; echo end >> sparse
touch -d @1700000000.25 edited; setfattr -n user.old -v 1 labelled; chmod 555 locked
";

const CHANGES: &str = "
cd src
echo more >> grown; echo EDITED > edited; touch -d @1700000000.75 edited; touch -d @1600000000 touched
chmod 600 chmodded; setfattr -x user.old labelled; setfattr -n user.new -v 2 labelled
rm -r gone becomes-dir becomes-file becomes-pipe locked/old; mkdir becomes-dir; echo x > becomes-dir/x; echo x > becomes-file
mkfifo becomes-pipe; ln -sfn gone link; ln linked linked3; cp -p split copy; mv copy split2; echo new > locked/new
";

fn differences(sandbox: &Sandbox) -> Result<()> {
    shell(sandbox, TREE)?;
    let legs = [
        "src quarry:///a/up",
        "quarry:///a/up/ quarry:///copy",
        "quarry:///copy back/",
    ];
    for leg in legs {
        let planned = sync(sandbox, &format!("-n {leg}"))?;
        ensure!(sync(sandbox, leg)? == planned, "{leg}: {planned}");
        ensure!(sync(sandbox, leg)?.is_empty(), "{leg}");
    }
    sandbox.run("check back /a/up")?;
    sandbox.run("snapshot create /a before")?;
    ensure!(fs::metadata(sandbox.path("back/sparse"))?.blocks() < 10_000);

    shell(sandbox, CHANGES)?;
    let found = fails(sandbox, "check src quarry:///a/up", 1)?;
    for line in [
        "contents differ: edited\n",
        "size differs: grown (local 11, remote 6)\n",
        "kind differs: becomes-dir (local directory, remote file)\n",
        "target differs: link\n",
        "only local: locked/new\n",
        "only remote: gone\n",
        "10 differences",
    ] {
        ensure!(found.contains(line), "{line} is missing in {found}");
    }
    let quick = sandbox
        .command("check --json --size-only --one-way --exclude becomes-* src /a/up")
        .output()?;
    let quick: Value = serde_json::from_slice(&quick.stdout)?;
    ensure!(
        quick["different"] == 4 && quick["differences"][0]["difference"] == "size",
        "{quick}"
    );

    for leg in legs {
        // Within the cluster, a new copy is cheaper than a comparison.
        let (copied, updated) = if leg == legs[1] {
            (" replace touched,", "")
        } else {
            ("", ", update touched")
        };
        let expected = format!(
            "create becomes-dir/x, create becomes-file, create locked/new, delete becomes-file/, delete becomes-file/inner/, \
             delete becomes-file/inner/x, delete gone, delete locked/old, link linked3, replace becomes-dir/, \
             replace becomes-pipe, replace edited, replace grown, replace link, replace split2,{copied} update chmodded, \
             update labelled{updated}"
        );
        let changes = sync(sandbox, &format!("--delete {leg}"))?;
        ensure!(
            changes == expected,
            "{leg}:\n{changes}\nexpected:\n{expected}"
        );
        ensure!(
            sync(sandbox, &format!("--delete -c {leg}"))?.is_empty(),
            "{leg}"
        );
    }
    shell(sandbox, "truncate -s 1M src/sparse")?;
    legs.into_iter()
        .try_for_each(|leg| sync(sandbox, leg).map(drop))?;
    assert_same(&sandbox.path("src"), &sandbox.path("back"))?;

    shell(
        sandbox,
        "echo SAME > new; touch -r src/same new; cp -p new src/same; touch -r back src",
    )?;
    ensure!(sync(sandbox, legs[0])?.is_empty());
    let json: Value =
        serde_json::from_str(&sandbox.run("sync -avr --checksum --json src quarry:///a/up")?)?;
    ensure!(
        json["files"] == 1 && json["bytes"] == 5 && json["changes"][0]["path"] == "same",
        "{json}"
    );

    sandbox.run("sync --delete --at before quarry:///a/up quarry:///a/up")?;
    ensure!(sandbox.run("cat /a/up/gone /a/up/edited")? == "gone\nedited\n");
    ensure!(sync(sandbox, "quarry:///a/up/gone one/")? == "create gone");
    ensure!(sync(sandbox, "one/gone quarry:///a/up")?.is_empty());
    Ok(())
}

fn deletions(sandbox: &Sandbox) -> Result<()> {
    shell(
        sandbox,
        r"mkdir -p d/old/cache d/dir && touch d/{a,a.log,old/b,old/cache/c,dir/x} && printf '\xef\xbb\xbfcache/\r\n' > list",
    )?;
    sandbox.run("sync d quarry:///d")?;
    shell(sandbox, "rm -r d/{a,a.log,old,dir}; touch d/b.log")?;
    let all = sandbox.run("find /d")?;
    ensure!(fails(sandbox, "sync --delete missing quarry:///d", 1)?.contains("missing"));
    fails(sandbox, "sync --delete quarry:///missing d", 1)?;
    ensure!(fails(sandbox, "sync d /d", 2)?.contains("quarry:///d"));
    shell(sandbox, "mkfifo pipe")?;
    for operands in ["quarry:///d/a pipe", "pipe quarry:///d/a"] {
        ensure!(fails(sandbox, &format!("sync {operands}"), 1)?.contains("neither a file"));
    }
    let arguments = "--delete --exclude *.log --exclude-from list d quarry:///d";
    let expected = "delete a, delete dir/, delete dir/x, delete old/b";
    ensure!(sync(sandbox, &format!("--dry-run {arguments}"))? == expected);
    ensure!(sandbox.run("find /d")? == all);
    shell(sandbox, "touch d/dir")?;
    ensure!(fails(sandbox, "sync --exclude *.log d quarry:///d", 1)?.contains("use --delete"));
    shell(sandbox, "rm d/dir")?;
    ensure!(sync(sandbox, arguments)? == expected);
    ensure!(sandbox.run("find /d -type f")? == "/d/a.log\n/d/old/cache/c\n");
    Ok(())
}

fn links(sandbox: &Sandbox) -> Result<()> {
    shell(
        sandbox,
        "mkdir -p s/d w/out w/{file,directory,dangling}; echo new | tee s/f s/d/f; echo precious > w/out/f
        ln -s ../out/f w/file/f; ln -s ../out w/directory/f; ln -s ../out/none w/dangling/f; ln -s out w/d",
    )?;
    sandbox.run("put -r s w /")?;
    sandbox.run("cp -r /w /v")?;
    for (source, top) in [
        ("quarry:///s", "w"),
        ("s", "quarry:///w"),
        ("quarry:///s", "quarry:///v"),
    ] {
        for directory in ["file", "directory/", "dangling"] {
            let leg = format!("{source}/f {top}/{directory}");
            let changes = sync(sandbox, &leg)?;
            ensure!(changes == "replace f", "{leg}: {changes}");
            ensure!(sync(sandbox, &leg)?.is_empty(), "{leg}");
        }
    }
    for line in ["get -r /s/d w", "put -r s/d /w", "cp -r /s/d /v"] {
        fails(sandbox, line, 1)?;
    }
    shell(
        sandbox,
        r#"test "$(cat w/out/* w/file/f | xargs)" = 'precious new'"#,
    )?;
    sandbox.run("check w /w")?;
    sandbox.run("check w /v")?;

    // A link that is the destination itself is followed.
    sandbox.run("sync quarry:///s/f w/d")?;
    sandbox.run("get -r /s/d/. w/d")?;
    sandbox.run("cp -r /s/d/. /v/d")?;
    shell(sandbox, "cmp s/f w/out/f")?;
    sandbox.run("check w /v").map(drop)
}

fn filters(sandbox: &Sandbox) -> Result<()> {
    shell(
        sandbox,
        "mkdir -p s/sub s/old/deep; touch s/{a.c,a.o,sub/b.c,sub/b.o,old/deep/x}",
    )?;
    let only_c = "--exclude old --include */ --include *.c --exclude *";
    let changes = sync(sandbox, &format!("{only_c} s quarry:///s"))?;
    ensure!(
        changes == "create ./, create a.c, create sub/, create sub/b.c",
        "{changes}"
    );
    sandbox.run("sync s quarry:///s")?;
    for leg in ["quarry:///s copy", "s quarry:///t"] {
        sync(sandbox, leg)?;
        ensure!(sync(sandbox, &format!("--delete {only_c} {leg}"))?.is_empty());
        for (limit, code, deleted, kept) in [
            ("0", 25, 0, 5),
            ("2 -n", 25, 2, 3),
            ("2", 25, 2, 3),
            ("3", 0, 3, 0),
        ] {
            let line = format!("sync --json --delete-excluded --max-delete {limit} {only_c} {leg}");
            let output = sandbox.command(&line).output()?;
            ensure!(output.status.code() == Some(code), "{line}: {output:?}");
            let json: Value = serde_json::from_slice(&output.stdout)?;
            ensure!(
                json["deleted"] == deleted && json["deletions_over_limit"] == kept,
                "{line}: {json}"
            );
        }
    }
    ensure!(sandbox.run("find /t")? == "/t\n/t/a.c\n/t/sub\n/t/sub/b.c\n");
    shell(sandbox, "rm -r s/sub; touch s/sub")?;
    let refusal = fails(sandbox, "sync --delete --max-delete 0 s quarry:///t", 1)?;
    ensure!(refusal.contains("cannot replace /t/sub"), "{refusal}");
    sandbox.run("stat /t/sub/b.c").map(drop)
}

fn two_clients(sandbox: &Sandbox) -> Result<()> {
    let other = Sandbox::start(1)?;
    shell(
        sandbox,
        "mkdir -m 755 s closed; mkdir -m 777 open; echo x > s/f; chmod 644 s/f",
    )?;
    sandbox.run("put -r s closed open /")?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let admin = Client::connect(ClientFile::load(&sandbox.dev.client_file())?).await?;
        let foreign = Client::connect(ClientFile::load(&other.dev.client_file())?).await?;
        let user = admin.act_as(Caller {
            uid: Uid(2000),
            gids: vec![Gid(2000)],
            superuser: false,
            opened: Vec::new(),
        });
        let sync = async |client: &Client, path: &str| {
            let source = Location::Cluster(admin.clone(), b"/s".to_vec());
            let target = Location::Cluster(client.clone(), path.into());
            let options = TreeOptions {
                jobs: 1,
                owners: false,
                replace: true,
            };
            let transfer = Arc::new(Transfer::new(options, Arc::default()));
            quarry_client::sync(&source, &target, &SyncOptions::default(), &transfer, |_| {}).await
        };
        let report = sync(&foreign, "/a/b").await?;
        ensure!((report.files, report.failed) == (1, 0), "{report:?}");
        let report = sync(&user, "/closed").await?;
        ensure!((report.files, report.failed) == (0, 1), "{report:?}");
        let report = sync(&user, "/open").await?;
        ensure!((report.files, report.failed) == (1, 0), "{report:?}");
        ensure!(admin.stat(b"/open/f").await?.uid == Uid(2000));
        foreign.close().await?;
        anyhow::Ok(admin.close().await?)
    })?;
    ensure!(sandbox.run("find / -type f")? == "/open/f\n/s/f\n");
    ensure!(other.run("cat /a/b/f")? == "x\n");
    other.end()
}

fn overlaps(sandbox: &Sandbox) -> Result<()> {
    sandbox.run("mkdir -p /o/sub")?;
    sandbox.run("ln -s /o /alias")?;
    shell(sandbox, "mkdir outer")?;
    let mount = Mount::new(sandbox.dev.quarry(["mount"]), &sandbox.path("outer/mount"))?;
    for (operands, part) in [
        ("quarry:///o quarry:///o/", "into itself"),
        ("quarry:///o quarry:///alias/sub/new/deeper", "into itself"),
        ("quarry:///o/sub quarry:///o/sub/..", "contains it"),
        ("outer/mount/o quarry:///o/sub/new", "into itself"),
        ("quarry:///o outer/mount/o/new", "into itself"),
        ("outer/mount/o/sub quarry:///o", "contains it"),
        ("outer quarry:///o/sub", "into itself"),
        ("quarry:///o/sub outer", "contains it"),
    ] {
        let refusal = fails(sandbox, &format!("sync --delete {operands}"), 1)?;
        ensure!(refusal.contains(part), "{operands}: {refusal}");
    }
    ensure!(sandbox.run("find /o -maxdepth 3 ! -name mount")? == "/o\n/o/sub\n");
    mount.end()
}

/// The rate limit makes the second file take a minute, so the kill arrives in the middle of it.
fn resumption(sandbox: &Sandbox) -> Result<()> {
    shell(
        sandbox,
        "mkdir r; head -c 100000 /dev/urandom > r/a; head -c 32M /dev/urandom > r/b",
    )?;
    let has_two_names = || fs::read_dir(sandbox.path("r2")).is_ok_and(|names| names.count() == 2);
    let is_uploaded = || sandbox.run("stat /r/a").is_ok();
    let is_downloaded = || sandbox.path("r2/a").exists() && has_two_names();
    let legs: [(&str, &dyn Fn() -> bool); 2] = [
        ("r quarry:///r", &is_uploaded),
        ("quarry:///r r2", &is_downloaded),
    ];
    for (leg, is_halfway) in legs {
        let mut child = sandbox
            .command(&format!("sync -j 1 --bwlimit 512K {leg}"))
            .stderr(Stdio::null())
            .spawn()?;
        let deadline = Instant::now() + Duration::from_secs(50);
        while !is_halfway() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(50));
        }
        child.kill()?;
        child.wait()?;
        let changes = sync(sandbox, leg)?;
        ensure!(
            changes.trim_end_matches(", update ./") == "create b",
            "{leg}: {changes}"
        );
    }
    assert_same(&sandbox.path("r"), &sandbox.path("r2"))
}

fn ordinary_user(sandbox: &Sandbox) -> Result<()> {
    shell(
        sandbox,
        r#"
        chmod 755 .; mkdir user; cp "$QUARRY" user/quarry; cp "$QUARRY_CLUSTER" user/client.toml; chown -R 1234 user; cd user
        QUARRY_CLUSTER=client.toml setpriv --reuid 1234 --regid 1234 --clear-groups bash -exc '
          mkdir -p s/locked s/private; touch s/{extra,locked/old,private/file}; chmod 444 s/locked/old; chmod 555 s/locked
          ./quarry sync s quarry:///u; ./quarry sync quarry:///u copy

          rm s/extra; chmod 0 s/private
          if ./quarry sync --delete s quarry:///u; then exit 1; fi
          ./quarry stat /u/extra /u/private/file
          chmod 755 s/private; chmod 0 s/private/file; echo new > s/new; chmod 0 s/new
          if ./quarry sync --delete s quarry:///u 2> errors; then exit 1; fi
          cat errors >&2; test "$(grep -c s/new errors)" = 1
          if ./quarry stat /u/extra; then exit 1; fi
          chmod 644 s/private/file s/new

          chmod 755 s/locked; mv s/locked/{old,new}; chmod 555 s/locked
          ./quarry sync --delete s quarry:///u; ./quarry sync --delete quarry:///u copy'
        "#,
    )?;
    assert_same(&sandbox.path("user/s"), &sandbox.path("user/copy"))
}

/// exFAT ignores case, rounds times, and has no modes or hard links.
fn exfat(sandbox: &Sandbox) -> Result<()> {
    shell(
        sandbox,
        r#"
        mkdir stick e; truncate -s 16M image; mkfs.exfat image; loop=$(losetup -f --show image)
        trap 'umount stick; losetup -d $loop' EXIT
        mount.exfat-fuse $loop stick; set -x
        fetch() { "$QUARRY" sync e quarry:///e --delete; "$QUARRY" sync -v "$@" quarry:///e stick/e; }

        echo one > e/name; touch -d @1700000000.25 e/name; ln e/name e/second
        fetch; changes=$(fetch); test -z "$changes"
        echo two > e/name; touch -d @1700000000.75 e/name
        fetch; cmp e/name stick/e/name; cmp e/name stick/e/second

        mv e/name e/Name; fetch --delete; test "$(ls stick/e | head -1)" = Name
        echo other > e/NAME; echo upper > e/X; echo lower > e/x
        if fetch --delete 2> errors; then exit 1; fi
        test "$(grep -c 'does not distinguish' errors)" = 2; cmp e/Name stick/e/Name; cmp e/X stick/e/X

        rm e/{NAME,x,second}; head -c 20M /dev/urandom > e/large
        if fetch --delete 2> errors; then exit 1; fi
        grep -i 'no space' errors; test "$(ls -A stick/e | LC_ALL=C sort | xargs)" = 'Name X second'
        "#,
    )
}
