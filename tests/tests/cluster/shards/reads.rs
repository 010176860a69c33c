//! A tree that spans three metadata shards reads like its twin in one shard.

use anyhow::{Context, Result, bail, ensure};
use quarry_client::{Client, ClientFile, PublishOptions};
use quarry_common::ids::{InodeId, PoolId, ShardId};
use quarry_common::wire::meta::fsck::Selection;
use quarry_common::wire::meta::key_listing::KeyQuery;
use quarry_common::wire::meta::object::ObjectPath;
use quarry_common::wire::meta::{Attr, Read, ReadReply, RenameMode, Snapshot};
use quarry_tests::cluster::Dev;
use serde_json::Value;
use std::fs;
use std::path::Path;

/// The directories of a tree and their shards. The key of `a.x` sorts before that of `a`, and its name after.
const DIRECTORIES: [(&str, u32); 5] =
    [("a", 1), ("a/b", 2), ("a/b/c", 0), ("a.x", 2), ("plain", 0)];

const FILES: [&str; 8] = [
    "a/f",
    "a/b/g",
    "a/b/c/h",
    "a/b/c/deep",
    "a.txt",
    "a0",
    "a.x/y",
    "plain/p",
];

/// The chunks that [`Tree::make`] and [`Tree::change`] write.
const CHUNKS: u64 = FILES.len() as u64 + 4;

/// Contents that are too long to be stored inline.
fn text(word: &str) -> String {
    word.repeat(300)
}

fn shown(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The attributes that twins have in common.
fn outline(attr: &Attr) -> String {
    format!("{:?} of {} with {} links", attr.kind, attr.size, attr.links)
}

struct Tree {
    client: Client,
    top: &'static str,
    is_spread: bool,
}

impl Tree {
    fn at(&self, path: &str) -> Vec<u8> {
        format!("{}/{path}", self.top).into_bytes()
    }

    async fn put(&self, path: &str, word: &str) -> Result<()> {
        let (path, text) = (self.at(path), text(word));
        Box::pin(
            self.client
                .publish(&path, text.as_bytes(), PublishOptions::default()),
        )
        .await?;
        Ok(())
    }

    async fn rename(&self, from: &str, to: &str) -> Result<()> {
        let (from, to) = (self.at(from), self.at(to));
        Ok(Box::pin(self.client.rename(&from, &to, RenameMode::Replace)).await?)
    }

    async fn make(&self) -> Result<()> {
        let client = &self.client;
        client.mkdir_all(self.top.as_bytes(), 0o755).await?;
        for (path, shard) in DIRECTORIES {
            let made = if self.is_spread {
                client
                    .mkdir_in_shard(&self.at(path), 0o755, ShardId(shard))
                    .await?
            } else {
                client.mkdir(&self.at(path), 0o755).await?
            };
            ensure!(!self.is_spread || made.inode.shard() == ShardId(shard));
        }
        for path in FILES {
            self.put(path, path).await?;
        }
        self.put("a/b/moved", "moved").await?;
        self.rename("a/b/moved", "moved").await?;
        client.symlink(b"a/b", &self.at("a/link")).await?;
        self.rename("a/link", "link").await?;
        client.symlink(b"../../a.txt", &self.at("a/b/up")).await?;
        client.symlink(&self.at("a"), &self.at("a/b/abs")).await?;
        Ok(())
    }

    async fn change(&self) -> Result<()> {
        self.put("a/b/c/deep", "changed").await?;
        self.put("a.x/y", "replaced").await?;
        self.put("a.x/new", "new").await?;
        self.rename("a.x", "plain/a.x").await?;
        self.client.unlink(&self.at("moved")).await?;
        self.client.unlink(&self.at("a0")).await?;
        Ok(())
    }

    /// Everything that `client`, which may read a snapshot, can find out about the tree.
    async fn describe(&self, client: &Client) -> Result<Vec<String>> {
        let top = client.stat(self.top.as_bytes()).await?.inode;
        let (mut lines, mut inodes) = (Vec::new(), Vec::new());
        let paths = "a a/b/. a/b/c/.. a/b/c/h a/b/none a/f/x a.x/y plain/a.x/y moved moved/ link link/g link/../f \
                     a/b/up link/abs/f";
        for path in paths.split_whitespace() {
            for follow in [true, false] {
                let found = client.resolve(&self.at(path), follow).await.map(|found| {
                    inodes.extend(found.attr.as_ref().map(|attr| attr.inode));
                    (
                        outline(&found.parent),
                        shown(&found.name),
                        found.attr.as_ref().map(outline),
                    )
                });
                lines.push(format!("{path}: {:?}", found.map_err(|error| error.code)));
            }
        }
        let (view, base) = (client.view(), top);
        let ReadReply::Paths(found) = client.read(Read::Paths { view, base, inodes }).await? else {
            bail!("no paths")
        };
        for path in found {
            lines.push(format!("the path is {}", shown(&path?)));
        }
        for path in ["", "a", "a/b"] {
            let mut entries = client.open_dir(&self.at(path), true).await?;
            while let Some(entry) = entries.next().await? {
                let attr = entry.attr.context("attributes")?;
                ensure!(client.lookup(entries.inode(), &entry.name).await?.inode == attr.inode);
                lines.push(format!(
                    "{path} has {}: {}",
                    shown(&entry.name),
                    outline(&attr)
                ));
            }
            let usage = Box::pin(client.usage(&self.at(path))).await?;
            lines.push(format!("{path}: {usage:?}"));
        }
        for key in ["moved", "a/b/c/h", "a/b/none", "a/b", "link/g"] {
            let (bucket, bytes) = (Vec::new(), key.as_bytes().to_vec());
            let path = ObjectPath {
                base,
                bucket,
                key: bytes,
            };
            let found = client.find_object(&path).await?.found;
            lines.push(format!(
                "object {key}: {:?}",
                found.map(|found| outline(&found.attr))
            ));
        }
        for (below, is_recursive) in [("", true), ("", false), ("a/b", true)] {
            for limit in [1, 3, 100] {
                lines.extend(keys(client, top, (below, is_recursive), limit).await?);
            }
        }
        Ok(lines)
    }

    /// The answers that the leader merges.
    async fn history(&self) -> Result<Vec<String>> {
        let (client, top) = (&self.client, self.top.as_bytes());
        let (all, mut lines) = (client.snapshots(top).await?, Vec::new());
        for Snapshot {
            bytes,
            files,
            directories,
            ..
        } in &all
        {
            lines.push(format!(
                "a snapshot of {bytes} bytes, {files} files, {directories} directories"
            ));
        }
        for newer in [all.last(), None] {
            for found in Box::pin(client.diff(&all[0], newer)).await? {
                let from = found.from.as_deref().map(shown);
                lines.push(format!(
                    "{:?} {} from {from:?}",
                    found.change,
                    shown(&found.path)
                ));
            }
        }
        let usage = client.snapshot_usage(top).await?;
        let alone: Vec<u64> = usage.alone.iter().map(|(_, bytes)| *bytes).collect();
        lines.push(format!(
            "snapshots keep {alone:?}, together {}",
            usage.together
        ));
        for removed in client.removed(top).await? {
            lines.push(format!(
                "removed {}: {}",
                shown(&removed.name),
                outline(&removed.attr)
            ));
        }
        let dir = client.stat(top).await?.inode;
        let ReadReply::Settled(settled) = client.read(Read::Settled { dir }).await? else {
            bail!("no settings")
        };
        lines.push(format!("{} directories lead to settings", settled.len()));
        Ok(lines)
    }
}

/// A whole listing in key order, read in pages of `limit`.
async fn keys(
    client: &Client,
    base: InodeId,
    (below, is_recursive): (&str, bool),
    limit: u32,
) -> Result<Vec<String>> {
    let (mut lines, mut next) = (Vec::new(), Some(Vec::new()));
    while let Some(from) = next {
        let query = KeyQuery {
            base,
            path: Vec::new(),
            below: below.into(),
            name_prefix: Vec::new(),
            from,
            is_recursive,
            limit,
            xattr: b"user.tag".to_vec(),
        };
        let page = client.list_keys(query).await?;
        ensure!(page.entries.len() <= limit as usize);
        for entry in &page.entries {
            lines.push(format!(
                "key {}: {}",
                shown(&entry.key),
                outline(&entry.attr)
            ));
        }
        next = page.next;
    }
    Ok(lines)
}

fn compare(what: &str, results: [Result<Vec<String>>; 2]) -> Result<Vec<String>> {
    let [expected, found] = results;
    let (expected, found) = (expected?, found.context(what.to_owned())?);
    ensure!(
        found == expected,
        "{what}: {found:#?}\nand not {expected:#?}"
    );
    Ok(found)
}

/// Takes the same steps in both trees, and compares them after each.
async fn twins_stay_alike(trees: &[Tree; 2]) -> Result<()> {
    let [flat, spread] = trees;
    let live = async || {
        let expected = Box::pin(flat.describe(&flat.client)).await;
        [expected, Box::pin(spread.describe(&spread.client)).await]
    };
    let mut views = Vec::new();
    for tree in trees {
        Box::pin(tree.make()).await?;
        tree.client
            .set_undelete(tree.top.as_bytes(), Some(3_600))
            .await?;
        tree.client
            .set_undelete(&tree.at("a/b"), Some(7_200))
            .await?;
        let snapshot = tree
            .client
            .take_snapshot(tree.top.as_bytes(), b"before")
            .await?;
        views.push(tree.client.in_snapshot(&snapshot, tree.top.as_bytes()));
    }
    let lines = compare("the new tree", live().await)?;
    ensure!(lines.iter().any(|line| line == "the path is a/b/c/h"));
    ensure!(
        lines
            .iter()
            .any(|line| line.starts_with("key a/b/c/h: File"))
    );

    for tree in trees {
        Box::pin(tree.change()).await?;
        tree.client
            .take_snapshot(tree.top.as_bytes(), b"after")
            .await?;
    }
    compare("the changed tree", live().await)?;
    let then = Box::pin(flat.describe(&views[0])).await;
    compare(
        "the snapshot",
        [then, Box::pin(spread.describe(&views[1])).await],
    )?;
    let history = Box::pin(flat.history()).await;
    let lines = compare("the history", [history, Box::pin(spread.history()).await])?;
    ensure!(
        lines
            .iter()
            .any(|line| line.starts_with("Modified a/b/c/deep"))
    );
    ensure!(lines.iter().any(|line| line.starts_with("removed moved")));

    for tree in trees {
        let path = tree.at("moved");
        Box::pin(tree.client.undelete(&path, None, &path)).await?;
    }
    compare("the undeleted file", live().await)?;
    Ok(())
}

fn backups_are_whole(dev: &Dev, scratch: &Path, top: &str) -> Result<()> {
    let path = |name: &str| scratch.join(name).to_string_lossy().into_owned();
    let (target, restored) = (path("backups"), path("restored"));
    dev.ok(["backup", "init", &target])?;
    dev.ok(["backup", "create", top, &target])?;
    // No name changes, so only the file's own shard knows of this.
    dev.ok(["truncate", "-s", "4", &format!("{top}/a/b/g")])?;
    dev.ok(["truncate", "-s", "2", &format!("{top}/moved")])?;
    dev.ok(["backup", "create", top, &target])?;
    dev.ok(["backup", "restore", &target, &restored])?;
    for (name, expected) in [
        ("a/b/g", "a/b/".to_owned()),
        ("moved", "mo".to_owned()),
        ("a/b/c/deep", text("changed")),
        ("plain/a.x/new", text("new")),
        ("link/up", text("a.txt")),
    ] {
        let found = fs::read_to_string(Path::new(&restored).join(name))?;
        ensure!(found == expected, "{name} is {found}");
    }
    Ok(())
}

async fn fsck_covers_all_shards(dev: &Dev, client: &Client) -> Result<()> {
    let report: Value = serde_json::from_slice(&dev.ok(["fsck", "--json"])?.stdout)?;
    ensure!(
        report["clean"] == true && report["chunks"] == 2 * CHUNKS,
        "{report}"
    );
    let report: Value = serde_json::from_slice(&dev.ok(["fsck", "--json", "/1/t/a"])?.stdout)?;
    ensure!(report["chunks"] == 4, "{report}");
    let mut paths = Vec::new();
    let everything = Selection::Groups(vec![(PoolId(1), vec![1])]);
    Box::pin(client.files_using(everything, |file| paths.push(shown(&file.path)))).await?;
    for path in ["/1/t/a/f", "/1/t/a/b/g", "/1/t/a/b/c/h", "/1/t/moved"] {
        ensure!(paths.iter().any(|found| found == path), "{path}: {paths:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tree_in_three_shards_reads_like_one_in_a_single_shard() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let mut dev = Dev::start_with(&scratch.path().join("cluster"), 1, &["--shards", "3"])?;
    let client = Client::connect(ClientFile::load(&dev.client_file())?).await?;
    let trees = [("/0/t", false), ("/1/t", true)].map(|(top, is_spread)| Tree {
        client: client.clone(),
        top,
        is_spread,
    });
    Box::pin(twins_stay_alike(&trees)).await?;
    Box::pin(fsck_covers_all_shards(&dev, &client))
        .await
        .context("fsck")?;
    backups_are_whole(&dev, scratch.path(), "/1/t").context("backups")?;
    client.close().await?;
    dev.stop()
}
