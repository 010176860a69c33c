//! Commands give the same results on a tree in one shard and on a tree over three, for an admin and for a user.

use anyhow::{Context, Result, ensure};
use quarry_client::{Client, ClientFile, Step, Walk, WalkDir, WalkEntry, escaped};
use quarry_common::wire::meta::{FileKind, PLACEMENT_XATTR};
use quarry_tests::cluster::Dev;
use quarry_tests::run::quarry;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

/// Shell commands, each after its expected result: `ok` succeeds and prints the same for both trees, `no` fails and
/// changes nothing, and `su` is `ok` for an admin and `no` for a user.
///
/// `$T` is the tree, and `$ONE` and `$TWO` are shards. `admin` runs a command as an admin.
const SCRIPT: &str = r#"
ok q mkdir --shard $ONE $T/a && q mkdir --shard $TWO $T/b $T/a/c
ok seq 1000 >data && q put data $T/f && q put data $T/a/f && echo short | q put - $T/a/c/f
no q mkdir --shard $TWO $T/a
no q rmdir $T/a
no q rm $T/b
ok q mv $T/a/f $T/b/g && q append $T/b/g data && q truncate -s 5000 $T/b/g && q touch $T/b/g $T/b/new
ok q chmod 640 $T/b/g && q xattr set $T/b/g user.k v && q acl set user:77:r $T/b/g
ok q cp $T/b/g $T/b/copy && q cp -r $T/a $T/b/tree && q ln -s ../b/g $T/a/link
ok q cat $T/a/link && q head -n 1 $T/b/copy && q tail -n 1 $T/b/copy && q readlink -f $T/a/link
ok echo over | q put - $T/b/g
ok q mv $T/b/copy $T/a/copy && q cp $T/f $T/a/copy
no q mv $T/a $T/a/c/inside
no q mv -T $T/a $T/b
ok q mv $T/a/c $T/b/c && q mv $T/b/c $T/a/c
ok q chmod -R go-w $T && q acl set -d user:77:rx $T/b && q mkdir --shard $ONE $T/b/inherits
su q chown 77 $T/b/new
ok q chmod 555 $T/b
su q mv $T/a/copy $T/b/closed
ok q chmod 755 $T/b
ok q ls -R $T && q tree $T && q find $T -type f | sort && q du -ab $T && q checksum $T/f $T/a/c/f
ok q get -r $T/a local && q check local $T/a >/dev/null && q put -r local $T/b/back
ok echo more >local/c/more && q sync --delete local quarry://$T/a >/dev/null
ok printf "mv $T/f $T/a/c/moved\nput data $T/b/staged\ncounter add $T/a/n 2\n" | q txn -
no printf "rm -r $T/a\nrm $T/b/missing\n" | q txn -
no printf "absent $T/a/n\nrm $T/b/staged\n" | q txn -
ok q mv $T/a/n $T/b/n && q counter add $T/b/n 1 && q lock $T/b/n -- true
ok q volume create -s 1M $T/a/v && q volume clone $T/a/v $T/b/v && q volume remove $T/a/v $T/b/v
ok q rm $T/a/c/moved && q undelete $T/a/c/moved --to $T/b/found && q undelete purge $T >/dev/null

ok q snapshot create $T/a outer >/dev/null && q snapshot create $T/a/c inner >/dev/null
no q rm -r $T/a
ok q snapshot hold $T/a outer
no q rm -r --snapshots $T/a
ok q snapshot hold --release $T/a outer && q snapshot hold $T/a/c inner
no q rm -r --snapshots $T/a
ok q snapshot hold --release $T/a/c inner && q append $T/a/c/f data && q mv $T/a/c/more $T/a/more
ok q snapshot diff $T/a outer && q cat --at outer $T/a/c/f && q du -sb --at outer $T/a
ok q snapshot restore $T/a --at outer c/f >/dev/null
ok q rm -r --snapshots $T/a
ok q undelete $T/a >/dev/null
ok q snapshot create $T whole >/dev/null && q rm -r $T/a/c && q snapshot restore $T --at whole >/dev/null
ok (q backup init repo && q backup create $T/a repo && q backup restore repo quarry://$T/restored) >/dev/null
no q rm -r --snapshots $T/a
ok q snapshot create $T/b kept >/dev/null && q snapshot lock $T/b kept --until 1d >/dev/null
no q rm -r --snapshots $T/b

ok q mkdir $T/q && admin quota set $T/q --bytes 8000 --files 8
ok q mkdir --shard $ONE $T/q/a && q policy set $T/q placement=$SPREAD && q mkdir $T/q/b $T/q/c
ok q policy set $T/q placement=local && q put data $T/q/a/f && q put data $T/q/b/f
no q put data $T/q/c/f
no q append $T/q/a/f data
no q truncate -s 1M $T/q/b/f
no q cp $T/b/staged $T/q/f
no q mv $T/b/staged $T/q/f
no q mv $T/b $T/q/tree
no printf "mv $T/b/staged $T/q/a/g\n" | q txn --dry-run -
no printf "put data $T/q/a/g\nmkdir $T/q/b/d\n" | q txn -
ok q mv $T/b/staged $T/q/a/f && q mv $T/q/a/f $T/q/c/f
no q undelete $T/q/a/f
ok q touch $T/q/a/1 $T/q/b/2 $T/q/c/3
no q mkdir --shard $TWO $T/q/d
ok q df $T/q/a && q df -i $T/q/c/f && q quota get $T/q/b
ok q rm $T/q/c/f $T/q/c/3 && q mkdir $T/q/a/old && q put data $T/q/a/old/f && q ln $T/q/a/old/f $T/q/a/linked
ok q rm -r $T/q/a/old
no q append $T/q/a/linked data

ok q mkdir -p $T/u/job && q policy set $T/u/job undelete=0 && q mkdir --shard $ONE $T/u/job/sub $T/u/far
ok q touch $T/u/{job/f,job/sub/f,far/in,far/out,kept,earlier} && q mv $T/u/far/in $T/u/job && q mv $T/u/far/out $T/u
ok q rm $T/u/earlier && q rm -r $T/u && q undelete $T/u
ok q rm -r $T/u && q undelete $T/u --to $T/b/u
ok q rm -r $T/b/u && q mkdir $T/b/u && q undelete -R $T/b/u >/dev/null
ok q rm -r $T/b/u && q undelete purge $T/b/u >/dev/null
no q undelete $T/b/u
"#;

const PRELUDE: &str = r#"
set -o pipefail
q() { "$QUARRY" --cluster "$CALLER" "$@"; }
admin() { "$QUARRY" --cluster "$ADMIN" "$@"; }
"#;

/// The trees, with names of equal length, and their values of `$ONE`, `$TWO` and `$SPREAD`.
const LAYOUTS: [(&str, [&str; 3]); 2] = [
    ("single", ["0", "0", "local"]),
    ("spread", ["1", "2", "spread"]),
];

/// One line for each entry of a tree, with all that does not depend on ids and times.
async fn describe(client: &Client, top: &str) -> Result<BTreeSet<String>> {
    let entry = WalkEntry::top(top.as_bytes(), client.stat(top.as_bytes()).await?);
    let (mut walk, mut lines) = (Walk::new(WalkDir::new(client, entry)), BTreeSet::new());
    while let Some(step) = walk.next().await {
        let entry = match step {
            Step::Entry(entry) => entry?,
            Step::Leave(_, listed) => {
                listed?;
                continue;
            }
        };
        let (path, attr) = (&entry.path, &entry.attr);
        let shown = (attr.kind, attr.uid, attr.gid, attr.size, attr.links);
        let mut line = format!("{} {:o} {shown:?}", escaped(&path[top.len()..]), attr.mode);
        for name in client.list_xattr_inode(attr.inode).await? {
            if name != PLACEMENT_XATTR {
                let value = client.get_xattr_inode(attr.inode, &name).await?;
                line += &format!(" {}={}", escaped(&name), escaped(&value));
            }
        }
        if attr.kind == FileKind::Directory {
            let usage = client.usage(path).await?;
            let snapshots = client.snapshots_of(attr.inode).await?.len();
            let sums = (usage.bytes, usage.files, usage.directories);
            line += &format!(" usage {sums:?}, {snapshots} snapshots");
            walk.enter(WalkDir::new(client, entry));
        }
        lines.insert(line);
    }
    Ok(lines)
}

/// Runs the script on both trees below `home`, with the client file `caller`.
async fn compare(dev: &Dev, scratch: &Path, caller: &Path, home: &str) -> Result<()> {
    let client = Client::connect(ClientFile::load(&dev.client_file())?).await?;
    let is_admin = caller == dev.client_file();
    let first = "ok q mkdir $T";
    let last = "ok q checksum $(q find $T -type f | sort)";
    let lines = SCRIPT.lines().filter(|line| !line.is_empty());
    let mut before = BTreeSet::new();
    for line in [first].into_iter().chain(lines).chain([last]) {
        let (expected, command) = line.split_once(' ').context("an expected result")?;
        let succeeds = expected == "ok" || (expected == "su" && is_admin);
        let (mut answers, mut trees) = (Vec::new(), Vec::new());
        for (name, values) in LAYOUTS {
            let (top, local) = (format!("{home}/{name}"), scratch.join(name));
            fs::create_dir_all(&local)?;
            let output = Command::new("bash")
                .args(["-c", &format!("{PRELUDE}{command}")])
                .current_dir(&local)
                .envs(
                    ["XDG_CONFIG_HOME", "XDG_CACHE_HOME", "XDG_STATE_HOME"]
                        .map(|name| (name, &local)),
                )
                .envs(["ONE", "TWO", "SPREAD"].into_iter().zip(values))
                .env("T", &top)
                .env("QUARRY", quarry())
                .env("CALLER", caller)
                .env("ADMIN", dev.client_file())
                .output()?;
            // Exit code 2 is a mistake in the script.
            let code = output.status.code();
            ensure!(
                output.status.success() == succeeds && code != Some(2),
                "in {top}: {line}: {output:?}"
            );
            answers.push((code, String::from_utf8(output.stdout)?.replace(&top, "$T")));
            trees.push(Box::pin(describe(&client, &top)).await?);
        }
        ensure!(answers[0] == answers[1], "{line}: {answers:#?}");
        let differences = Vec::from_iter(trees[0].symmetric_difference(&trees[1]));
        ensure!(
            differences.is_empty(),
            "{line}: the trees differ: {differences:#?}"
        );
        let changes = Vec::from_iter(trees[0].symmetric_difference(&before));
        ensure!(
            succeeds || changes.is_empty(),
            "{line}: refused, but changed {changes:#?}"
        );
        before = trees.swap_remove(0);
    }
    Ok(client.close().await?)
}

fn run(is_admin: bool) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let mut dev = Dev::start_with(&scratch.path().join("cluster"), 1, &["--shards", "3"])?;
    let user = scratch.path().join("ann.toml");
    dev.ok([
        "user",
        "add",
        "ann",
        "--out",
        user.to_str().context("utf-8")?,
    ])?;
    let caller = if is_admin { dev.client_file() } else { user };
    let compared = Box::pin(compare(&dev, scratch.path(), &caller, "/home/ann"));
    tokio::runtime::Runtime::new()?.block_on(compared)?;
    dev.stop()
}

#[test]
fn shards_do_not_change_the_results_of_an_admin() -> Result<()> {
    run(true)
}

#[test]
fn shards_do_not_change_the_results_of_a_user() -> Result<()> {
    run(false)
}
