//! `quarry sync` makes trees equal in every direction, and `quarry check` finds their differences.

use anyhow::{Result, ensure};
use quarry_client::{Client, ClientFile, Location, SyncOptions, Transfer, TreeOptions};
use quarry_common::ids::{Gid, Uid};
use quarry_common::wire::meta::Caller;
use quarry_tests::cluster::{Dev, Sandbox};
use quarry_tests::compare::assert_same;
use quarry_tests::mounts::Mount;
use quarry_tests::run::{ok, quarry};
use quarry_tests::scenarios;
use serde_json::Value;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

scenarios! {
    it = Sandbox::start(1);
    only_differences_are_copied_in_every_direction: differences(&World::of(&it));
    nothing_is_lost_to_bad_sources_overlaps_or_kills: deletions(&World::of(&it))
        .and_then(|()| overlaps(&World::of(&it)))
        .and_then(|()| resumption(&World::of(&it)));
    limited_targets_get_the_files_or_an_error: ordinary_user(&World::of(&it))
        .and_then(|()| exfat(&World::of(&it)));
    links_inside_the_target_are_not_followed: links(&World::of(&it));
    filters_and_the_deletion_limit_work_as_in_rsync: filters(&World::of(&it));
    only_the_client_of_the_target_writes: two_clients(&World::of(&it));
}

struct World<'a> {
    dev: &'a Dev,
    dir: &'a Path,
}

impl World<'_> {
    fn of(sandbox: &Sandbox) -> World<'_> {
        World {
            dev: &sandbox.dev,
            dir: sandbox.scratch.path(),
        }
    }

    fn shell(&self, script: &str) -> Result<()> {
        let mut shell = Command::new("bash");
        shell.args(["-ec", script]).current_dir(self.dir);
        ok(shell
            .env("QUARRY", quarry())
            .env("QUARRY_CLUSTER", self.dev.client_file()))
        .map(drop)
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.dev.quarry(line.split(' '));
        command.current_dir(self.dir);
        command
    }

    fn ok(&self, line: &str) -> Result<String> {
        Ok(String::from_utf8(ok(&mut self.command(line))?.stdout)?)
    }

    /// Runs a command that must fail with `code`, and returns all of its output.
    fn fails(&self, line: &str, code: i32) -> Result<String> {
        let output = self.command(line).output()?;
        ensure!(output.status.code() == Some(code), "{line}: {output:?}");
        Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
    }

    /// Runs a sync, and returns its changes in sorted order.
    fn sync(&self, arguments: &str) -> Result<String> {
        let listed = self.ok(&format!("sync -v {arguments}"))?;
        let mut lines: Vec<String> = listed
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect();
        lines.sort();
        Ok(lines.join(", "))
    }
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

fn differences(world: &World<'_>) -> Result<()> {
    world.shell(TREE)?;
    let legs = [
        "src quarry:///a/up",
        "quarry:///a/up/ quarry:///copy",
        "quarry:///copy back/",
    ];
    for leg in legs {
        let planned = world.sync(&format!("-n {leg}"))?;
        ensure!(world.sync(leg)? == planned, "{leg}: {planned}");
        ensure!(world.sync(leg)?.is_empty(), "{leg}");
    }
    world.ok("check back /a/up")?;
    world.ok("snapshot create /a before")?;
    ensure!(fs::metadata(world.dir.join("back/sparse"))?.blocks() < 10_000);

    world.shell(CHANGES)?;
    let found = world.fails("check src quarry:///a/up", 1)?;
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
    let quick = world
        .command("check --json --size-only --one-way --exclude becomes-* src /a/up")
        .output()?;
    let quick: Value = serde_json::from_slice(&quick.stdout)?;
    ensure!(
        quick["different"] == 4 && quick["differences"][0]["difference"] == "size",
        "{quick}"
    );

    for leg in legs {
        // Within the cluster, a new copy is cheaper than a comparison.
        let (copied, updated) = match leg == legs[1] {
            true => (" replace touched,", ""),
            false => ("", ", update touched"),
        };
        let expected = format!(
            "create becomes-dir/x, create becomes-file, create locked/new, delete becomes-file/, delete becomes-file/inner/, \
             delete becomes-file/inner/x, delete gone, delete locked/old, link linked3, replace becomes-dir/, \
             replace becomes-pipe, replace edited, replace grown, replace link, replace split2,{copied} update chmodded, \
             update labelled{updated}"
        );
        let changes = world.sync(&format!("--delete {leg}"))?;
        ensure!(
            changes == expected,
            "{leg}:\n{changes}\nexpected:\n{expected}"
        );
        ensure!(
            world.sync(&format!("--delete -c {leg}"))?.is_empty(),
            "{leg}"
        );
    }
    world.shell("truncate -s 1M src/sparse")?;
    legs.into_iter()
        .try_for_each(|leg| world.sync(leg).map(drop))?;
    assert_same(&world.dir.join("src"), &world.dir.join("back"))?;

    world.shell("echo SAME > new; touch -r src/same new; cp -p new src/same; touch -r back src")?;
    ensure!(world.sync(legs[0])?.is_empty());
    let json: Value =
        serde_json::from_str(&world.ok("sync -avr --checksum --json src quarry:///a/up")?)?;
    ensure!(
        json["files"] == 1 && json["bytes"] == 5 && json["changes"][0]["path"] == "same",
        "{json}"
    );

    world.ok("sync --delete --at before quarry:///a/up quarry:///a/up")?;
    ensure!(world.ok("cat /a/up/gone /a/up/edited")? == "gone\nedited\n");
    ensure!(world.sync("quarry:///a/up/gone one/")? == "create gone");
    ensure!(world.sync("one/gone quarry:///a/up")?.is_empty());
    Ok(())
}

fn deletions(world: &World<'_>) -> Result<()> {
    world.shell(r"mkdir -p d/old/cache d/dir && touch d/{a,a.log,old/b,old/cache/c,dir/x} && printf '\xef\xbb\xbfcache/\r\n' > list")?;
    world.ok("sync d quarry:///d")?;
    world.shell("rm -r d/{a,a.log,old,dir}; touch d/b.log")?;
    let all = world.ok("find /d")?;
    ensure!(
        world
            .fails("sync --delete missing quarry:///d", 1)?
            .contains("missing")
    );
    world.fails("sync --delete quarry:///missing d", 1)?;
    ensure!(world.fails("sync d /d", 2)?.contains("quarry:///d"));
    world.shell("mkfifo pipe")?;
    for operands in ["quarry:///d/a pipe", "pipe quarry:///d/a"] {
        ensure!(
            world
                .fails(&format!("sync {operands}"), 1)?
                .contains("neither a file")
        );
    }
    let arguments = "--delete --exclude *.log --exclude-from list d quarry:///d";
    let expected = "delete a, delete dir/, delete dir/x, delete old/b";
    ensure!(world.sync(&format!("--dry-run {arguments}"))? == expected);
    ensure!(world.ok("find /d")? == all);
    world.shell("touch d/dir")?;
    ensure!(
        world
            .fails("sync --exclude *.log d quarry:///d", 1)?
            .contains("use --delete")
    );
    world.shell("rm d/dir")?;
    ensure!(world.sync(arguments)? == expected);
    ensure!(world.ok("find /d -type f")? == "/d/a.log\n/d/old/cache/c\n");
    Ok(())
}

fn links(world: &World<'_>) -> Result<()> {
    world.shell(
        "mkdir -p s/d w/out w/{file,directory,dangling}; echo new | tee s/f s/d/f; echo precious > w/out/f
        ln -s ../out/f w/file/f; ln -s ../out w/directory/f; ln -s ../out/none w/dangling/f; ln -s out w/d",
    )?;
    world.ok("put -r s w /")?;
    world.ok("cp -r /w /v")?;
    for (source, top) in [
        ("quarry:///s", "w"),
        ("s", "quarry:///w"),
        ("quarry:///s", "quarry:///v"),
    ] {
        for directory in ["file", "directory/", "dangling"] {
            let leg = format!("{source}/f {top}/{directory}");
            let changes = world.sync(&leg)?;
            ensure!(changes == "replace f", "{leg}: {changes}");
            ensure!(world.sync(&leg)?.is_empty(), "{leg}");
        }
    }
    for line in ["get -r /s/d w", "put -r s/d /w", "cp -r /s/d /v"] {
        world.fails(line, 1)?;
    }
    world.shell(r#"test "$(cat w/out/* w/file/f | xargs)" = 'precious new'"#)?;
    world.ok("check w /w")?;
    world.ok("check w /v")?;

    // A link that is the destination itself is followed.
    world.ok("sync quarry:///s/f w/d")?;
    world.ok("get -r /s/d/. w/d")?;
    world.ok("cp -r /s/d/. /v/d")?;
    world.shell("cmp s/f w/out/f")?;
    world.ok("check w /v").map(drop)
}

fn filters(world: &World<'_>) -> Result<()> {
    world.shell("mkdir -p s/sub s/old/deep; touch s/{a.c,a.o,sub/b.c,sub/b.o,old/deep/x}")?;
    let only_c = "--exclude old --include */ --include *.c --exclude *";
    let changes = world.sync(&format!("{only_c} s quarry:///s"))?;
    ensure!(
        changes == "create ./, create a.c, create sub/, create sub/b.c",
        "{changes}"
    );
    world.ok("sync s quarry:///s")?;
    for leg in ["quarry:///s copy", "s quarry:///t"] {
        world.sync(leg)?;
        ensure!(world.sync(&format!("--delete {only_c} {leg}"))?.is_empty());
        for (limit, code, deleted, kept) in [
            ("0", 25, 0, 5),
            ("2 -n", 25, 2, 3),
            ("2", 25, 2, 3),
            ("3", 0, 3, 0),
        ] {
            let line = format!("sync --json --delete-excluded --max-delete {limit} {only_c} {leg}");
            let output = world.command(&line).output()?;
            ensure!(output.status.code() == Some(code), "{line}: {output:?}");
            let json: Value = serde_json::from_slice(&output.stdout)?;
            ensure!(
                json["deleted"] == deleted && json["deletions_over_limit"] == kept,
                "{line}: {json}"
            );
        }
    }
    ensure!(world.ok("find /t")? == "/t\n/t/a.c\n/t/sub\n/t/sub/b.c\n");
    world.shell("rm -r s/sub; touch s/sub")?;
    let refusal = world.fails("sync --delete --max-delete 0 s quarry:///t", 1)?;
    ensure!(refusal.contains("cannot replace /t/sub"), "{refusal}");
    world.ok("stat /t/sub/b.c").map(drop)
}

fn two_clients(world: &World<'_>) -> Result<()> {
    let other = Sandbox::start(1)?;
    world.shell("mkdir -m 755 s closed; mkdir -m 777 open; echo x > s/f; chmod 644 s/f")?;
    world.ok("put -r s closed open /")?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let admin = Client::connect(ClientFile::load(&world.dev.client_file())?).await?;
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
    ensure!(world.ok("find / -type f")? == "/open/f\n/s/f\n");
    ensure!(World::of(&other).ok("cat /a/b/f")? == "x\n");
    other.end()
}

fn overlaps(world: &World<'_>) -> Result<()> {
    world.ok("mkdir -p /o/sub")?;
    world.ok("ln -s /o /alias")?;
    world.shell("mkdir outer")?;
    let mount = Mount::new(world.dev.quarry(["mount"]), &world.dir.join("outer/mount"))?;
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
        let refusal = world.fails(&format!("sync --delete {operands}"), 1)?;
        ensure!(refusal.contains(part), "{operands}: {refusal}");
    }
    ensure!(world.ok("find /o -maxdepth 3 ! -name mount")? == "/o\n/o/sub\n");
    mount.end()
}

/// The rate limit makes the second file take a minute, so the kill arrives in the middle of it.
fn resumption(world: &World<'_>) -> Result<()> {
    world.shell("mkdir r; head -c 100000 /dev/urandom > r/a; head -c 32M /dev/urandom > r/b")?;
    let has_two_names = || fs::read_dir(world.dir.join("r2")).is_ok_and(|names| names.count() == 2);
    let is_uploaded = || world.ok("stat /r/a").is_ok();
    let is_downloaded = || world.dir.join("r2/a").exists() && has_two_names();
    let legs: [(&str, &dyn Fn() -> bool); 2] = [
        ("r quarry:///r", &is_uploaded),
        ("quarry:///r r2", &is_downloaded),
    ];
    for (leg, is_halfway) in legs {
        let mut child = world
            .command(&format!("sync -j 1 --bwlimit 512K {leg}"))
            .stderr(Stdio::null())
            .spawn()?;
        let deadline = Instant::now() + Duration::from_secs(50);
        while !is_halfway() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(50));
        }
        child.kill()?;
        child.wait()?;
        let changes = world.sync(leg)?;
        ensure!(
            changes.trim_end_matches(", update ./") == "create b",
            "{leg}: {changes}"
        );
    }
    assert_same(&world.dir.join("r"), &world.dir.join("r2"))
}

fn ordinary_user(world: &World<'_>) -> Result<()> {
    world.shell(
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
    assert_same(&world.dir.join("user/s"), &world.dir.join("user/copy"))
}

/// exFAT ignores case, rounds times, and has no modes or hard links.
fn exfat(world: &World<'_>) -> Result<()> {
    world.shell(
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
