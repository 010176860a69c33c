//! Snapshots and undelete, also after every server was killed.

use anyhow::{Context, Result, ensure};
use quarry_client::{Client, ClientFile};
use quarry_common::acl::{ACCESS, DEFAULT};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{FileKind, XattrMode};
use quarry_tests::cluster::{Dev, Sandbox};
use quarry_tests::compare::assert_same;
use quarry_tests::generator::{Scale, make};
use quarry_tests::power::LoopDisk;
use quarry_tests::scenarios;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Stores a file with this text.
pub(super) fn put(dev: &Dev, scratch: &Path, text: &str, path: &str) -> Result<()> {
    let local = scratch.join("text");
    fs::write(&local, text)?;
    dev.ok(["put", local.to_str().context("utf-8")?, path])
        .map(drop)
}

/// Fetches a tree of the cluster, and compares it with a local one.
fn is_same(dev: &Dev, scratch: &Path, args: &[&str], local: &Path) -> Result<()> {
    let back = scratch.join("back");
    let mut words = vec!["get", "-r", "--owners"];
    words.extend(args);
    words.push(back.to_str().context("utf-8")?);
    dev.ok(words)?;
    assert_same(local, &back)?;
    fs::remove_dir_all(back).map_err(Into::into)
}

/// The kind and path of each change in a snapshot diff.
fn changes(dev: &Dev, args: &[&str]) -> Result<BTreeSet<(String, String)>> {
    let mut words = vec!["snapshot", "diff", "--json"];
    words.extend(args);
    let all = dev.parsed(&words)?;
    let all = all.as_array().context("a list")?.iter().map(|one| {
        let text = |key: &str| Some(one[key].as_str()?.to_owned());
        // Unusual names are printed in base64.
        Some((
            text("change")?,
            text("path").or_else(|| text("path_base64"))?,
        ))
    });
    all.collect::<Option<_>>().context("a change and a path")
}

fn set(all: &[(&str, &str)]) -> BTreeSet<(String, String)> {
    let all = all.iter();
    all.map(|(change, path)| ((*change).to_owned(), (*path).to_owned()))
        .collect()
}

scenarios! {
    it = Sandbox::start(3);
    diff_lists_the_changes: differences(&it.dev, it.scratch.path());
    hard_links_are_compared_and_restored: files_with_several_names(&it.dev, it.scratch.path());
    every_reading_command_takes_a_snapshot_name: all_that_reads_sees_snapshots(&it.dev, it.scratch.path());
    a_large_directory_is_restored_in_place: a_large_directory_comes_back_in_place(&it.dev, it.scratch.path());
    a_restore_keeps_directory_settings: restored_directories_keep_their_settings(&it.dev, it.scratch.path());
    a_rollback_restores_the_settings_of_a_moved_directory: moved_directories_get_their_settings_back(&it.dev);
}

#[test]
fn a_snapshot_survives_a_crash_and_is_restored() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let scratch = scratch.path();
    let disk = LoopDisk::new(scratch, "disk", 8 << 30)?;
    let mut dev = Dev::start(&disk.path().join("cluster"), 3)?;
    let odd = scratch.join("odd");
    make(&odd, 20_261_221, Scale::Medium)?;
    let local = odd.to_str().context("utf-8")?;

    // Snapshot a tree, remove it, and kill all servers.
    dev.ok(["mkdir", "/a"])?;
    dev.ok(["put", "-r", "--owners", local, "/a/odd"])?;
    dev.ok(["snapshot", "create", "/a", "one"])?;
    dev.ok(["policy", "set", "/a", "undelete=0"])?;
    dev.ok(["rm", "-r", "/a/odd"])?;
    dev.kill()?;
    dev.start_again()?;
    ensure!(dev.stdout(&["ls", "/a"])?.is_empty());
    is_same(&dev, scratch, &["/a/.snapshot/one/odd"], &odd)?;
    is_same(&dev, scratch, &["--at", "one", "/a/odd"], &odd)?;
    is_same(&dev, scratch, &["--at", "0s", "/a/odd"], &odd)?;
    ensure!(dev.stdout(&["ls", "/a/.snapshot"])? == "one\n");
    ensure!(
        dev.refused(["rm", "-r", "/a/.snapshot/one/odd"])?
            .contains("snapshots are read-only")
    );
    ensure!(
        dev.refused(["ls", "/a/.snapshot/two"])?
            .contains("no such snapshot")
    );
    ensure!(
        dev.refused(["mkdir", "/a/.snapshot"])?
            .contains("snapshots are read-only")
    );

    // It is restored completely, to another path and in place. Restoring a path that never existed creates nothing.
    let nothing = [
        "snapshot", "restore", "/a", "--at", "one", "no", "--to", "/no",
    ];
    ensure!(dev.refused(nothing)?.contains("there is no 'no'"));
    dev.refused(["ls", "/no"])?;
    dev.ok([
        "snapshot", "restore", "/a", "--at", "one", "odd", "--to", "/b",
    ])?;
    is_same(&dev, scratch, &["/b/odd"], &odd)?;
    dev.ok(["snapshot", "restore", "/a", "--at", "one"])?;
    is_same(&dev, scratch, &["/a/odd"], &odd)?;
    let left = changes(&dev, &["/a", "one"])?;
    ensure!(left.is_empty(), "{left:?}");

    // Snapshots move with their directory, and prevent its removal.
    dev.ok(["mv", "/a", "/c"])?;
    is_same(&dev, scratch, &["/c/.snapshot/one/odd"], &odd)?;
    ensure!(dev.refused(["rm", "-r", "/c"])?.contains("snapshot"));
    dev.ok(["snapshot", "hold", "/c", "one"])?;
    ensure!(
        dev.refused(["snapshot", "delete", "/c", "one"])?
            .contains("held by")
    );
    ensure!(
        dev.refused(["rm", "-r", "--snapshots", "/c"])?
            .contains("held by")
    );
    dev.ok(["snapshot", "hold", "/c", "one", "--release"])?;
    dev.ok(["rm", "-r", "--snapshots", "/c"])?;
    ensure!(dev.refused(["ls", "/c"])?.contains("/c"));
    Ok(())
}

fn differences(dev: &Dev, scratch: &Path) -> Result<()> {
    dev.ok(["mkdir", "-p", "/d/x/deep", "/d/y"])?;
    for name in ["stays", "changes", "goes", "x/moves", "x/deep/inside"] {
        put(dev, scratch, name, &format!("/d/{name}"))?;
    }
    dev.ok(["snapshot", "create", "/d", "old"])?;
    put(dev, scratch, "something else", "/d/changes")?;
    dev.ok(["rm", "/d/goes"])?;
    dev.ok(["mv", "/d/x/moves", "/d/y/moved"])?;
    dev.ok(["mkdir", "/d/new"])?;
    dev.ok(["mv", "/d/x/deep", "/d/new/deep"])?;
    put(dev, scratch, "1", "/d/new/file")?;
    dev.ok(["chmod", "600", "/d/stays"])?;
    dev.ok(["snapshot", "create", "/d", "new"])?;
    put(dev, scratch, "later", "/d/later")?;
    let between = set(&[
        ("modified", "changes"),
        ("deleted", "goes"),
        ("renamed", "y/moved"),
        ("created", "new"),
        ("renamed", "new/deep"),
        ("created", "new/file"),
        ("modified", "stays"),
    ]);
    let found = changes(dev, &["/d", "old", "new"])?;
    ensure!(found == between, "{found:?}");
    let found = changes(dev, &["/d", "new"])?;
    ensure!(found == set(&[("created", "later")]), "{found:?}");
    ensure!(
        dev.refused(["snapshot", "diff", "/d", "new", "old"])?
            .contains("older")
    );
    ensure!(dev.stdout(&["cat", "--at", "old", "/d/goes"])? == "goes");
    dev.ok(["snapshot", "restore", "/d", "--at", "old", "goes"])?;
    ensure!(dev.stdout(&["cat", "/d/goes"])? == "goes");
    let usage = dev.parsed(&["du", "--snapshots", "--json", "/d"])?;
    ensure!(usage[0]["snapshots"].as_array().context("a list")?.len() == 2);
    Ok(())
}

fn files_with_several_names(dev: &Dev, scratch: &Path) -> Result<()> {
    dev.ok(["mkdir", "-p", "/out", "/l/x", "/copies"])?;
    put(dev, scratch, "one", "/out/first")?;
    put(dev, scratch, "two", "/l/a")?;
    dev.ok(["ln", "/out/first", "/l/other"])?;
    dev.ok(["ln", "/l/a", "/l/x/b"])?;
    dev.ok(["snapshot", "create", "/l", "old"])?;
    dev.ok(["truncate", "-s", "1", "/out/first"])?;
    dev.ok(["mv", "/l/a", "/l/c"])?;
    dev.ok(["rm", "/l/x/b"])?;
    dev.ok(["snapshot", "create", "/l", "new"])?;
    let found = changes(dev, &["/l", "old"])?;
    let expected = set(&[("modified", "other"), ("renamed", "c"), ("deleted", "x/b")]);
    ensure!(found == expected, "{found:?}");
    added_and_removed_links_modify_no_file(dev, scratch)?;
    // Both snapshots have the same inode, with different contents.
    dev.ok([
        "cp",
        "-r",
        "/l/.snapshot/old",
        "/l/.snapshot/new",
        "/copies",
    ])?;
    ensure!(dev.stdout(&["cat", "/copies/old/other"])? == "one");
    ensure!(dev.stdout(&["cat", "/copies/new/other"])? == "o");
    Ok(())
}

/// A diff reports each changed name separately, and still compares the file's contents and attributes.
fn added_and_removed_links_modify_no_file(dev: &Dev, scratch: &Path) -> Result<()> {
    dev.ok(["mkdir", "/m"])?;
    for name in ["same", "plain", "other", "a"] {
        put(dev, scratch, name, &format!("/m/{name}"))?;
    }
    for name in ["same", "other"] {
        let path = format!("/m/{name}");
        dev.ok(["xattr", "set", &path, "user.a", "old"])?;
    }
    dev.ok(["ln", "/m/a", "/m/b"])?;
    dev.ok(["snapshot", "create", "/m", "old"])?;
    for name in ["same", "plain"] {
        dev.ok(["ln", &format!("/m/{name}"), "/m/copy"])?;
        dev.ok(["rm", "/m/copy"])?;
    }
    dev.ok(["ln", "/m/other", "/m/second"])?;
    dev.ok(["xattr", "set", "/m/other", "user.a", "new"])?;
    dev.ok(["mv", "/m/a", "/m/a2"])?;
    dev.ok(["mv", "/m/b", "/m/b2"])?;
    let found = changes(dev, &["/m", "old"])?;
    let expected = set(&[
        ("created", "second"),
        ("modified", "other"),
        ("renamed", "a2"),
        ("renamed", "b2"),
    ]);
    ensure!(found == expected, "{found:?}");
    Ok(())
}

/// A restore keeps the inodes of subdirectories, because replacements would lose their schedules, policies and
/// snapshots.
fn restored_directories_keep_their_settings(dev: &Dev, scratch: &Path) -> Result<()> {
    for dir in ["/n/a/scheduled", "/n/a/policy", "/n/b/shown", "/n/c"] {
        dev.ok(["mkdir", "-p", dir])?;
        put(dev, scratch, "old", &format!("{dir}/file"))?;
        put(dev, scratch, dir, &format!("{dir}/goes"))?;
    }
    dev.ok(["chmod", "750", "/n/a/policy"])?;
    dev.ok(["schedule", "add", "/n/a/scheduled", "--every", "365d"])?;
    dev.ok(["policy", "set", "/n/a/policy", "undelete=7d"])?;
    dev.ok(["snapshot", "create", "/n", "one"])?;
    dev.ok(["snapshot", "create", "/n/b/shown", "own"])?;
    for dir in ["/n/a/scheduled", "/n/a/policy", "/n/b/shown", "/n/c"] {
        put(dev, scratch, "new", &format!("{dir}/file"))?;
        put(dev, scratch, dir, &format!("{dir}/later"))?;
        dev.ok(["rm", &format!("{dir}/goes")])?;
    }
    dev.ok(["chmod", "700", "/n/a/policy"])?;
    dev.ok(["snapshot", "restore", "/n", "--at", "one", "--reopen"])?;
    for dir in ["/n/a/scheduled", "/n/a/policy", "/n/b/shown", "/n/c"] {
        ensure!(dev.stdout(&["ls", dir])? == "file\ngoes\n", "{dir}");
        ensure!(
            dev.stdout(&["cat", &format!("{dir}/file")])? == "old",
            "{dir}"
        );
    }
    ensure!(dev.parsed(&["stat", "--json", "/n/a/policy"])?[0]["mode"] == "0750");
    let schedules = dev.parsed(&["schedule", "list", "--json"])?;
    ensure!(schedules[0]["path"] == "/n/a/scheduled", "{schedules}");
    ensure!(dev.stdout(&["policy", "get", "/n/a/policy"])? == "undelete=7d\n");
    ensure!(
        dev.stdout(&["snapshot", "list", "/n/b/shown"])?
            .contains("own")
    );
    Ok(())
}

/// The directory that has taken the path has a policy in one case, and none in the other.
fn moved_directories_get_their_settings_back(dev: &Dev) -> Result<()> {
    for (top, has_policy) in [("/moved-a", true), ("/moved-b", false)] {
        let [dir, below, away] = ["d", "d/below", "away"].map(|name| format!("{top}/{name}"));
        dev.ok(["mkdir", "-p", &below])?;
        dev.ok(["policy", "set", &dir, "undelete=7d"])?;
        dev.ok(["policy", "set", &below, "undelete=8d"])?;
        dev.ok(["snapshot", "create", top, "one"])?;
        dev.ok(["rm", "-r", &below])?;
        dev.ok(["mv", &dir, &away])?;
        dev.ok(["mkdir", "-p", &below])?;
        if has_policy {
            dev.ok(["policy", "set", &dir, "undelete=3d"])?;
        }
        dev.ok(["snapshot", "restore", top, "--at", "one"])?;
        for (path, policy) in [(&dir, "undelete=7d\n"), (&below, "undelete=8d\n")] {
            let found = dev.stdout(&["policy", "get", path])?;
            ensure!(found == policy, "{path}: {found}");
        }
    }
    Ok(())
}

/// Every reading command accepts the name of a snapshot.
fn all_that_reads_sees_snapshots(dev: &Dev, scratch: &Path) -> Result<()> {
    dev.ok(["mkdir", "/at"])?;
    put(dev, scratch, "then", "/at/file")?;
    dev.ok(["xattr", "set", "/at/file", "user.word", "then"])?;
    dev.ok(["snapshot", "create", "/at", "then"])?;
    dev.ok(["rm", "/at/file"])?;
    let then = |command: &[&str], more: &[&str]| {
        let args = [command, &["--at", "then"], more].concat();
        dev.stdout(&args)
    };
    ensure!(then(&["ls"], &["/at"])? == "file\n");
    ensure!(then(&["stat"], &["/at/file"])?.contains("/at/file"));
    ensure!(then(&["du"], &["/at"])?.contains("/at"));
    ensure!(then(&["xattr", "get"], &["/at/file", "user.word"])?.contains("then"));
    then(&["locate"], &["/at/file"])?;
    then(&["cp"], &["/at/file", "/at/copy"])?;
    ensure!(dev.stdout(&["cat", "/at/copy"])? == "then");
    Ok(())
}

fn a_large_directory_comes_back_in_place(dev: &Dev, scratch: &Path) -> Result<()> {
    let many = scratch.join("many");
    fs::create_dir(&many)?;
    for number in 0..1_200 {
        fs::write(many.join(number.to_string()), number.to_string())?;
    }
    let local = many.to_str().context("utf-8")?;
    dev.ok(["put", "-r", "--owners", local, "/many"])?;
    dev.ok(["snapshot", "create", "/many", "one"])?;
    dev.ok(["rm", "/many/7"])?;
    put(dev, scratch, "later", "/many/later")?;
    put(dev, scratch, "other", "/many/8")?;
    dev.ok(["snapshot", "restore", "/many", "--at", "one"])?;
    is_same(dev, scratch, &["/many"], &many)?;
    // Unchanged files keep their inodes.
    let removed = dev.stdout(&["undelete", "list", "--json", "/many"])?;
    ensure!(removed.contains("/many/8\"") && !removed.contains("/many/10\""));
    // A replaced file can be undeleted by its name.
    dev.ok(["undelete", "/many/8", "--to", "/many/9-"])?;
    ensure!(dev.stdout(&["cat", "/many/9-"])? == "other");
    comes_back_in_one_step(dev, 1_200)?;
    ensure!(
        dev.refused(["snapshot", "restore", "/many", "--at", "one", "../d"])?
            .contains("'..'")
    );
    Ok(())
}

/// During the restore of a directory with snapshots, a reader sees either none of its files or all.
fn comes_back_in_one_step(dev: &Dev, files: usize) -> Result<()> {
    let names = (0..files).map(|number| format!("/many/{number}"));
    let words: Vec<String> = ["rm".into()].into_iter().chain(names).collect();
    dev.ok(words.iter().map(String::as_str).collect::<Vec<_>>())?;
    dev.ok(["rm", "/many/9-"])?;
    let file = ClientFile::load(&dev.client_file())?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let client = Client::connect(file).await?;
        let dir = client.lstat(b"/many").await?.inode;
        let mut seen = BTreeSet::new();
        std::thread::scope(|scope| {
            let restored = scope.spawn(|| {
                dev.ok(["snapshot", "restore", "/many", "--at", "one"])
                    .map(drop)
            });
            tokio::task::block_in_place(|| {
                while !restored.is_finished() {
                    seen.insert(tokio::runtime::Handle::current().block_on(count(&client, dir))?);
                }
                restored.join().expect("it does not panic")
            })
        })?;
        seen.insert(count(&client, dir).await?);
        ensure!(seen == BTreeSet::from([0, files]), "{seen:?}");
        // The reader may have missed an intermediate state, but separate steps would have different times.
        let (mut times, mut entries) = (BTreeSet::new(), client.list(dir, true));
        while let Some(entry) = entries.next().await? {
            times.insert(entry.attr.context("attributes")?.ctime);
        }
        ensure!(times.len() == 1, "it came back at {times:?}");
        client.close().await?;
        Ok(())
    })
}

/// The number of files in a directory.
async fn count(client: &Client, dir: InodeId) -> Result<usize> {
    let (mut count, mut entries) = (0, client.list(dir, false));
    while let Some(entry) = entries.next().await? {
        count += usize::from(entry.kind == FileKind::File);
    }
    Ok(count)
}

/// An ordinary user, whose commands run with the user's client file.
struct User<'a> {
    dev: &'a Dev,
    file: PathBuf,
}

impl User<'_> {
    /// Runs a command that must succeed, and returns its standard output and standard error.
    fn ok(&self, args: &[&str]) -> Result<(String, String)> {
        let mut command = self.dev.quarry(args);
        let output = quarry_tests::run::ok(command.env("QUARRY_CLUSTER", &self.file))?;
        Ok((
            String::from_utf8(output.stdout)?,
            String::from_utf8(output.stderr)?,
        ))
    }
}

#[test]
fn an_ordinary_user_restores_their_own_files() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let disk = LoopDisk::new(scratch.path(), "disk", 4 << 30)?;
    let dev = Dev::start(&disk.path().join("cluster"), 1)?;
    let file = scratch.path().join("ann.toml");
    let shown = file.to_str().context("utf-8")?;
    dev.ok(["user", "add", "ann", "--uid", "4321", "--out", shown])?;
    let ann = User { dev: &dev, file };
    rights_come_back_as_they_were(&dev, &ann, scratch.path())?;
    a_read_only_directory(&ann)?;
    replaced_directories_are_named(&ann, scratch.path())
}

/// Replaced directories are deleted under other names, which the restore prints.
fn replaced_directories_are_named(ann: &User, scratch: &Path) -> Result<()> {
    let local = scratch.join("text");
    let write = |text: &str| -> Result<()> {
        fs::write(&local, text)?;
        let local = local.to_str().context("utf-8")?;
        ann.ok(&["put", local, "/home/ann/e/file"]).map(drop)
    };
    ann.ok(&["mkdir", "/home/ann/e"])?;
    write("then")?;
    ann.ok(&["snapshot", "create", "/home/ann", "one"])?;
    // First the directory alone, then as part of its parent.
    for (part, inside, before) in [(Some("e"), "", "/home/ann/a"), (None, "/e", "/home/ann/b")] {
        write("now")?;
        let restore = ["snapshot", "restore", "/home/ann", "--at", "one"];
        let restore: Vec<&str> = restore.into_iter().chain(part).collect();
        let (_, said) = ann.ok(&restore)?;
        let named = said.split(": ").find(|part| part.starts_with('/'));
        ann.ok(&["undelete", named.context(said.clone())?, "--to", before])?;
        let text = |path: &str| Ok::<_, anyhow::Error>(ann.ok(&["cat", path])?.0);
        ensure!(text("/home/ann/e/file")? == "then");
        ensure!(text(&format!("{before}{inside}/file"))? == "now");
    }
    Ok(())
}

/// An access control list that lets all users read and enter, with one named user.
fn list() -> Vec<u8> {
    let entries = [
        (1u16, u32::MAX),
        (2, 4000),
        (4, u32::MAX),
        (16, u32::MAX),
        (32, u32::MAX),
    ];
    let mut list = 2u32.to_le_bytes().to_vec();
    for (tag, id) in entries {
        list.extend([tag.to_le_bytes(), 5u16.to_le_bytes()].concat());
        list.extend(id.to_le_bytes());
    }
    list
}

async fn set_list(client: &Client, path: &str, which: &[u8]) -> Result<()> {
    let list = list();
    let set = client.set_xattr(path.as_bytes(), which, &list, XattrMode::Set);
    Ok(set.await?)
}

/// A restored set-id program never runs as another user than before, and restored files inherit no ACL from their
/// parent.
fn rights_come_back_as_they_were(dev: &Dev, ann: &User, scratch: &Path) -> Result<()> {
    let mode = |path: &str| -> Result<String> {
        let about = dev.parsed(&["stat", "--json", path])?;
        Ok(about[0]["mode"].as_str().context("a mode")?.to_owned())
    };
    ann.ok(&["mkdir", "/home/ann/p"])?;
    dev.ok(["mkdir", "/p"])?;
    for path in ["/home/ann/p/program", "/p/program"] {
        put(dev, scratch, "a program", path)?;
        dev.ok(["chown", "5555:5555", path])?;
        dev.ok(["chmod", "4755", path])?;
        dev.ok(["xattr", "set", path, "security.capability", "some"])?;
    }
    ann.ok(&["snapshot", "create", "/home/ann/p", "one"])?;
    ann.ok(&["rm", "/home/ann/p/program"])?;
    let restore = ["snapshot", "restore", "/home/ann/p", "--at", "one"];
    ann.ok(&[&restore[..], &["program"]].concat())?;
    ensure!(mode("/home/ann/p/program")? == "0755", "it acts for ann");

    dev.ok(["snapshot", "create", "/p", "one"])?;
    dev.ok(["rm", "/p/program"])?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let client = Client::connect(ClientFile::load(&dev.client_file())?).await?;
        set_list(&client, "/p", DEFAULT).await?;
        anyhow::Ok(client.close().await?)
    })?;
    dev.ok(["snapshot", "restore", "/p", "--at", "one", "program"])?;
    ensure!(mode("/p/program")? == "4755");
    let names = dev.stdout(&["xattr", "list", "/p/program"])?;
    ensure!(names.trim() == "security.capability", "{names}");
    Ok(())
}

/// A directory that is kept gets its old attributes back, even if its mode forbids its owner to set them.
fn a_read_only_directory(ann: &User) -> Result<()> {
    let dir = "/home/ann/d";
    ann.ok(&["mkdir", dir])?;
    ann.ok(&["xattr", "set", dir, "user.k", "then"])?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let client = Client::connect(ClientFile::load(&ann.file)?).await?;
        set_list(&client, dir, ACCESS).await?;
        anyhow::Ok(client.close().await?)
    })?;
    ann.ok(&["snapshot", "create", dir, "one"])?;
    ann.ok(&["chmod", "755", dir])?;
    ann.ok(&["xattr", "set", dir, "user.k", "now"])?;
    ann.ok(&["xattr", "set", dir, "user.new", "now"])?;
    ann.ok(&["snapshot", "restore", dir, "--at", "one"])?;
    ensure!(ann.ok(&["xattr", "get", dir, "user.k"])?.0.trim() == "then");
    let (names, _) = ann.ok(&["xattr", "list", dir])?;
    ensure!(
        names.contains("posix_acl_access") && !names.contains("user.new"),
        "{names}"
    );
    let (about, _) = ann.ok(&["stat", "--json", dir])?;
    let about: serde_json::Value = serde_json::from_str(&about)?;
    ensure!(about[0]["mode"] == "0555", "{about}");
    Ok(())
}

#[test]
fn undelete_restores_every_version() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let scratch = scratch.path();
    let disk = LoopDisk::new(scratch, "disk", 8 << 30)?;
    let mut dev = Dev::start(&disk.path().join("cluster"), 1)?;
    let odd = scratch.join("odd");
    make(&odd, 7, Scale::Medium)?;
    ensure!(dev.stdout(&["policy", "get", "/home"])? == "undelete=1d  (inherited)\n");
    dev.ok([
        "put",
        "-r",
        "--owners",
        odd.to_str().context("utf-8")?,
        "/odd",
    ])?;
    dev.ok(["rm", "-r", "/odd"])?;
    for text in ["first", "second"] {
        put(&dev, scratch, text, "/f")?;
    }
    dev.ok(["rm", "/f"])?;
    dev.kill()?;
    dev.start_again()?;

    dev.ok(["undelete", "/odd"])?;
    is_same(&dev, scratch, &["/odd"], &odd)?;
    let removed = dev.parsed(&["undelete", "list", "/", "--json"])?;
    let removed = removed.as_array().context("a list")?;
    let versions: Vec<u64> = removed
        .iter()
        .filter(|one| one["path"] == "/f")
        .filter_map(|one| one["number"].as_u64())
        .collect();
    ensure!(versions.len() == 2, "{removed:?}");
    dev.ok(["undelete", "/f"])?;
    ensure!(dev.stdout(&["cat", "/f"])? == "second");
    ensure!(dev.refused(["undelete", "/f"])?.contains("already"));
    let first = versions[0].to_string();
    dev.ok(["undelete", "/f", "--number", &first, "--to", "/g"])?;
    ensure!(dev.stdout(&["cat", "/g"])? == "first");
    ensure!(
        dev.refused(["undelete", "/nothing"])?
            .contains("nothing to restore: no file of that name")
    );

    // Removed one by one, as by rm(1) on a mount or by an ordinary user.
    dev.ok(["mkdir", "-p", "/t/u"])?;
    for name in ["/t/gone-before", "/t/a", "/t/u/b"] {
        put(&dev, scratch, name, name)?;
        if name == "/t/gone-before" {
            dev.ok(["rm", name])?;
        }
    }
    dev.ok(["rm", "/t/u/b", "/t/a"])?;
    dev.ok(["rmdir", "/t/u"])?;
    dev.ok(["rmdir", "/t"])?;
    dev.ok(["undelete", "/t"])?;
    ensure!(dev.stdout(&["ls", "-R", "/t"])? == "/t:\na\nu\n\n/t/u:\nb\n");

    dev.ok(["rm", "/t/u/b"])?;
    let below = dev.parsed(&["undelete", "list", "-R", "/t", "--json"])?;
    let below = below.as_array().context("a list")?;
    ensure!(below.iter().any(|one| one["path"] == "/t/u/b"), "{below:?}");

    let inherit = ["policy", "set", "/", "undelete=inherit"];
    ensure!(dev.refused(inherit)?.contains("/ has no parent"));

    // With undelete off, files cannot be restored.
    dev.ok(["policy", "set", "/t", "undelete=0"])?;
    dev.ok(["rm", "/t/a"])?;
    ensure!(
        dev.refused(["undelete", "/t/a"])?
            .contains("nothing to restore: no file of that name")
    );
    Ok(())
}
