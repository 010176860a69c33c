//! Commands place, copy, move and restore files across metadata shards.

use anyhow::{Context, Result, ensure};
use quarry_common::ids::InodeId;
use quarry_tests::cluster::Dev;
use quarry_tests::run::feed;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

fn stat(dev: &Dev, format: &str, path: &str) -> Result<String> {
    Ok(dev.stdout(&["stat", "-c", format, path])?.trim().to_owned())
}

fn shard_of(dev: &Dev, path: &str) -> Result<u32> {
    Ok(InodeId(stat(dev, "%i", path)?.parse()?).shard().0)
}

fn chunks(dev: &Dev, path: &str) -> Result<BTreeSet<String>> {
    let located: Value = serde_json::from_str(&dev.stdout(&["locate", path, "--json"])?)?;
    let extents = located["extents"].as_array().context("a list of extents")?;
    ensure!(!extents.is_empty(), "{path} has no extents");
    Ok(extents
        .iter()
        .map(|extent| extent["chunk"].to_string())
        .collect())
}

/// Contents that are too long to be stored inline.
fn text(word: &str) -> String {
    word.repeat(2_000)
}

fn put(dev: &Dev, path: &str, word: &str) -> Result<()> {
    feed(&mut dev.quarry(["put", "-", path]), &text(word)).map(drop)
}

fn expect(dev: &Dev, path: &str, word: &str, shard: u32) -> Result<()> {
    ensure!(
        dev.stdout(&["cat", path])? == text(word),
        "{path} is not '{word}'"
    );
    let found = shard_of(dev, path)?;
    ensure!(found == shard, "{path} is in shard {found}");
    Ok(())
}

fn directories_are_placed(dev: &Dev) -> Result<()> {
    dev.ok(["mkdir", "-p", "--shard", "1", "/t/one"])?;
    dev.ok(["mkdir", "--shard", "2", "/t/two"])?;
    dev.ok(["mkdir", "/t/one/below"])?;
    for (path, shard) in [("/t", 0), ("/t/one", 1), ("/t/two", 2), ("/t/one/below", 1)] {
        ensure!(shard_of(dev, path)? == shard, "{path}");
    }
    for missing in ["3", "70000"] {
        let refusal = dev.refused(["mkdir", "--shard", missing, "/t/nowhere"])?;
        ensure!(refusal.contains(missing), "{refusal}");
    }
    dev.refused(["mkdir", "-p", "--shard", "2", "/t/one"])?;

    dev.ok(["mkdir", "/spread"])?;
    dev.ok(["policy", "set", "/spread", "placement=spread"])?;
    ensure!(
        dev.stdout(&["policy", "get", "/spread"])?
            .ends_with("placement=spread\n")
    );
    let mut shards = BTreeSet::new();
    for path in ["/spread/a", "/spread/b", "/spread/c"] {
        dev.ok(["mkdir", path])?;
        shards.insert(shard_of(dev, path)?);
    }
    ensure!(shards.len() == 3, "{shards:?}");
    dev.ok(["policy", "set", "/spread", "placement=local"])?;
    ensure!(
        !dev.stdout(&["policy", "get", "/spread"])?
            .contains("placement")
    );
    dev.ok(["rm", "-r", "/spread"])?;
    Ok(())
}

fn a_rename_moves_only_the_name(dev: &Dev) -> Result<()> {
    put(dev, "/t/one/moved", "old")?;
    dev.ok(["mv", "/t/one/moved", "/t/two/moved"])?;
    expect(dev, "/t/two/moved", "old", 1)?;
    dev.refused(["ln", "/t/two/moved", "/t/two/second"])?;
    put(dev, "/t/two/moved", "new")?;
    expect(dev, "/t/two/moved", "new", 2)
}

fn a_file_with_two_names_is_moved_by_a_copy(dev: &Dev) -> Result<()> {
    put(dev, "/t/one/first", "linked")?;
    dev.ok(["chmod", "640", "/t/one/first"])?;
    dev.ok(["ln", "/t/one/first", "/t/one/second"])?;
    let kept = stat(dev, "%a %Y", "/t/one/second")?;
    dev.ok(["mv", "/t/one/second", "/t/two/second"])?;
    expect(dev, "/t/two/second", "linked", 2)?;
    ensure!(stat(dev, "%a %Y", "/t/two/second")? == kept);
    ensure!(stat(dev, "%h", "/t/one/first")? == "1");
    Ok(())
}

fn a_copy_shares_chunks_only_within_a_shard(dev: &Dev) -> Result<()> {
    put(dev, "/t/one/below/file", "copied")?;
    dev.ok(["truncate", "-s", "1G", "/t/one/below/sparse"])?;
    dev.ok(["cp", "-r", "/t/one/below", "/t/one/near"])?;
    dev.ok(["cp", "-r", "/t/one/below", "/t/two/far"])?;
    expect(dev, "/t/two/far/file", "copied", 2)?;
    let original = chunks(dev, "/t/one/below/file")?;
    ensure!(chunks(dev, "/t/one/near/file")? == original);
    ensure!(chunks(dev, "/t/two/far/file")?.is_disjoint(&original));
    ensure!(stat(dev, "%s %b", "/t/two/far/sparse")? == "1073741824 0");
    Ok(())
}

fn a_transaction_stages_each_file_in_its_shard(dev: &Dev, scratch: &Path) -> Result<()> {
    let local = scratch.join("staged");
    fs::write(&local, text("staged"))?;
    let local = local.display();
    let puts = format!("put {local} /t/one/staged\nput {local} /t/two/staged\n");
    let failing = format!("{puts}rm /t/missing\n");
    ensure!(feed(&mut dev.quarry(["txn", "-"]), &failing).is_err());
    dev.refused(["stat", "/t/one/staged"])?;
    let script = format!("{puts}counter add /t/two/count 5\n");
    ensure!(feed(&mut dev.quarry(["txn", "-"]), &script)? == "5\n");
    expect(dev, "/t/one/staged", "staged", 1)?;
    expect(dev, "/t/two/staged", "staged", 2)?;
    dev.ok(["lock", "/t/two/lock", "--", "true"])?;
    Ok(())
}

fn a_restore_keeps_shards_and_chunks(dev: &Dev) -> Result<()> {
    let original = chunks(dev, "/t/one/below/file")?;
    dev.ok(["snapshot", "create", "/", "before"])?;
    dev.ok(["rm", "-r", "/t/one"])?;
    put(dev, "/t/two/moved", "later")?;
    dev.ok(["snapshot", "restore", "/", "--at", "before", "/t"])?;
    expect(dev, "/t/one/below/file", "copied", 1)?;
    expect(dev, "/t/two/moved", "new", 2)?;
    ensure!(chunks(dev, "/t/one/below/file")? == original);
    ensure!(
        dev.stdout(&["ls", "-A", "/"])?
            .split_whitespace()
            .all(|name| !name.starts_with(".quarry"))
    );
    Ok(())
}

/// Each step uses the files of those before it.
#[test]
fn commands_work_across_shards() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let mut dev = Dev::start_with(&scratch.path().join("cluster"), 1, &["--shards", "3"])?;
    directories_are_placed(&dev).context("placement")?;
    a_rename_moves_only_the_name(&dev).context("rename")?;
    a_file_with_two_names_is_moved_by_a_copy(&dev).context("mv")?;
    a_copy_shares_chunks_only_within_a_shard(&dev).context("cp")?;
    a_transaction_stages_each_file_in_its_shard(&dev, scratch.path()).context("txn")?;
    a_restore_keeps_shards_and_chunks(&dev).context("restore")?;
    dev.stop()
}
