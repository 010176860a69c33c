//! `quarry fsck` finds, names and repairs every kind of problem, and changes nothing without `--repair`.

mod busy;

use anyhow::{Context, Result, ensure};
use quarry_common::ids::{ChunkId, DiskId, InodeId, PgId, PoolId};
use quarry_metaserver::kv::{Batch, Family, Kv, Rocks, RocksOptions};
use quarry_metaserver::raft;
use quarry_metaserver::state::apply::Machine;
use quarry_metaserver::state::data_records::{RowRecord, TopologyRecord};
use quarry_metaserver::state::keys::{self, MapKey, SystemKey};
use quarry_metaserver::state::map_state;
use quarry_metaserver::state::records::{
    ChunkRecord, InodeRecord, NumberRecord, Record, UsageRecord,
};
use quarry_metaserver::state::txn::load;
use quarry_tests::processes::Processes;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const POOL: PoolId = PoolId(1);

/// Large enough for a chunk file of its own.
const LEN: usize = 200_000;

fn contents(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    SmallRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

/// A cluster with one disk per dataserver, where disk N is that of dataserver N.
fn start(scratch: &Path, dataservers: u32) -> Result<Processes<'static>> {
    let addresses = Processes::free_addresses(1 + dataservers as usize)?;
    let mut cluster = Processes::init(&scratch.join("cluster"), &addresses, None)?;
    cluster.set("QUARRY_DOOM_GRACE_SECONDS", "1");
    cluster.set("QUARRY_SESSION_LEASE_SECONDS", "6");
    cluster.start_all(dataservers)?;
    // The first balancing would move chunks that are written before it.
    cluster.ok(["balance", "status", "--wait"])?;
    Ok(cluster)
}

/// The number of an inode or a chunk, which is printed as a letter and hexadecimal digits.
fn number(id: &Value) -> Result<u64> {
    let id = id.as_str().context("no id")?;
    Ok(u64::from_str_radix(&id[1..], 16)?)
}

/// Every file below `dir` whose path has the component `part`.
fn files_in(dir: &Path, part: &str) -> Result<Vec<PathBuf>> {
    let (mut found, mut waiting) = (Vec::new(), vec![dir.to_owned()]);
    while let Some(dir) = waiting.pop() {
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            if path.is_dir() {
                waiting.push(path);
            } else if path.iter().any(|name| name == part) && path.extension().is_none() {
                found.push(path);
            }
        }
    }
    Ok(found)
}

/// A stored file with one chunk.
struct Stored {
    contents: Vec<u8>,
    chunk: ChunkId,
    pg: PgId,
    disks: Vec<DiskId>,
}

impl Stored {
    fn put(cluster: &Processes<'_>, scratch: &Path, path: &str, len: usize) -> Result<Stored> {
        let contents = contents(path.bytes().map(u64::from).sum(), len);
        let local = scratch.join("upload");
        fs::write(&local, &contents)?;
        cluster.ok(["put", local.to_str().context("not UTF-8")?, path])?;
        let extent = &cluster.json(&["locate", path])?["extents"][0];
        let replicas = extent["replicas"].as_array().context("no replicas")?.iter();
        let disks = replicas.map(|replica| serde_json::from_value(replica["disk"].clone()));
        Ok(Stored {
            contents,
            chunk: ChunkId(number(&extent["chunk"])?),
            pg: serde_json::from_value(extent["pg"].clone())?,
            disks: disks.collect::<Result<_, _>>()?,
        })
    }

    /// The chunk file of a replica.
    fn file(&self, cluster: &Processes<'_>, replica: usize) -> Result<PathBuf> {
        let folder = cluster.folder(&format!("dataserver-{}", self.disks[replica]));
        let name = format!("{:04x}-{:016x}", POOL.0, self.chunk.0);
        files_in(&folder, &name)?.pop().context("no chunk file")
    }

    /// Flips a bit in the data of a replica, which may be in a segment.
    fn corrupt(&self, cluster: &Processes<'_>, replica: usize) -> Result<()> {
        let folder = cluster.folder(&format!("dataserver-{}", self.disks[replica]));
        let needle = &self.contents[1_000..1_032];
        for path in [files_in(&folder, "chunks")?, files_in(&folder, "segments")?].concat() {
            let bytes = fs::read(&path)?;
            if let Some(at) = bytes.windows(needle.len()).position(|some| some == needle) {
                let file = File::options().write(true).open(path)?;
                return Ok(file.write_all_at(&[needle[0] ^ 1], at as u64)?);
            }
        }
        anyhow::bail!("chunk {} is not in {folder:?}", self.chunk)
    }
}

/// The outcome of one run, with each problem and each affected file as a line.
#[derive(Debug, PartialEq)]
struct Outcome {
    problems: BTreeSet<String>,
    files: BTreeSet<String>,
    unchecked: Vec<u64>,
    is_clean: bool,
}

fn fsck(cluster: &Processes<'_>, args: &[&str]) -> Result<Outcome> {
    let output = cluster.quarry(["fsck", "--json"]).args(args).output()?;
    let report = serde_json::from_slice::<Value>(&output.stdout);
    let report = report.with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())?;
    let is_clean = report["clean"] == true;
    ensure!(
        output.status.code() == Some(i32::from(!is_clean)),
        "{report}"
    );
    let items = |array: &str| report[array].as_array().into_iter().flatten();
    let line = |item: &Value, keys: &[&str]| {
        let words = keys.iter().filter_map(|key| match &item[*key] {
            Value::Null | Value::Bool(false) => None,
            Value::Bool(true) => Some(key.to_string()),
            Value::String(text) => Some(text.clone()),
            other => Some(other.to_string()),
        });
        words.collect::<Vec<String>>().join(" ")
    };
    let keys = ["kind", "path", "chunk", "disk", "count", "repaired"];
    Ok(Outcome {
        problems: items("problems").map(|item| line(item, &keys)).collect(),
        files: items("files")
            .map(|item| line(item, &["state", "path", "kept"]))
            .collect(),
        unchecked: items("unchecked_disks")
            .filter_map(|item| item["disk"].as_u64())
            .collect(),
        is_clean,
    })
}

fn lines<S: ToString>(lines: impl IntoIterator<Item = S>) -> BTreeSet<String> {
    lines.into_iter().map(|line| line.to_string()).collect()
}

/// The state of a stopped metaserver, with all of its log applied.
fn open_state(folder: &Path) -> Result<Arc<Rocks>> {
    let data = folder.join("state");
    let state = Arc::new(Rocks::open(&data.join("state"), RocksOptions::default())?);
    raft::replay(&data, state.clone(), Arc::new(Machine::new()))?;
    Ok(state)
}

fn edit<R: Record>(
    state: &Rocks,
    family: Family,
    key: Vec<u8>,
    change: impl FnOnce(&mut R),
) -> Result<()> {
    let mut record: R = load(state, family, &key)?.context("no such record")?;
    change(&mut record);
    let mut batch = Batch::new();
    batch.put(family, key, record.to_bytes());
    Ok(state.write(&batch)?)
}

/// Replaces the last member of a chunk's group by a disk that never got its data, and returns that disk.
fn misplace(state: &Rocks, file: &Stored) -> Result<DiskId> {
    let map = map_state::load(state)?;
    let epoch = map.epoch.next();
    let mut disks = map.topology.disks.keys().copied();
    let stranger = disks.find(|disk| !file.disks.contains(disk));
    let stranger = stranger.context("no fourth disk")?;
    let row = keys::map(MapKey::Row(POOL, file.pg));
    edit(state, Family::Map, row, |RowRecord(row)| {
        (row.epoch, row.changed_at) = (epoch, epoch);
        for member in row.members.iter_mut().flatten() {
            if member.disk == file.disks[2] {
                member.disk = stranger;
            }
        }
    })?;
    let topology = keys::map(MapKey::Topology);
    edit(state, Family::Map, topology, |TopologyRecord(topology)| {
        topology.changed_at = epoch;
        let target = vec![file.disks[0], file.disks[1], stranger];
        if let Some(pool) = topology.pools.get_mut(&POOL) {
            pool.exceptions.insert(file.pg.0, target);
        }
    })?;
    let key = keys::system(SystemKey::Epoch);
    edit(state, Family::System, key, |NumberRecord(number)| {
        *number = epoch.0
    })?;
    Ok(stranger)
}

fn chunk_files(cluster: &Processes<'_>) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut all = BTreeMap::new();
    for number in 1..=4 {
        for path in files_in(&cluster.folder(&format!("dataserver-{number}")), "chunks")? {
            all.insert(path.clone(), fs::read(path)?);
        }
    }
    Ok(all)
}

#[test]
fn every_kind_of_problem_is_found_named_and_repaired() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let mut cluster = start(scratch.path(), 4)?;
    cluster.ok(["mkdir", "/a", "/b", "/counts", "/good"])?;
    let put = |path, len| Stored::put(&cluster, scratch.path(), path, len);
    let (missing, short) = (put("/a/missing", LEN)?, put("/a/short", LEN)?);
    let (corrupt, small) = (put("/b/corrupt", LEN)?, put("/b/small", 5_000)?);
    let (lost, counted) = (put("/b/lost", LEN)?, put("/counts/file", LEN)?);
    let good = put("/good/file", LEN)?;
    let others = [&missing, &short, &corrupt, &small, &lost, &counted, &good];
    let mut moved = put("/b/moved", LEN)?;
    while others.iter().any(|other| other.pg == moved.pg) {
        cluster.ok(["rm", "/b/moved"])?;
        moved = put("/b/moved", LEN)?;
    }
    cluster.ok(["snapshot", "create", "/a", "monday"])?;
    let other = scratch.path().join("other");
    fs::write(&other, "new contents")?;
    cluster.ok(["policy", "set", "/a", "undelete=0"])?;
    cluster.ok(["put", other.to_str().context("not UTF-8")?, "/a/short"])?;
    cluster.ok(["rm", "/b/small"])?;
    cluster.ok(["balance", "pause"])?;
    ensure!(fsck(&cluster, &["--deep"])?.is_clean);

    let inode = |path| -> Result<InodeId> {
        let stat = cluster.json(&["stat", path])?;
        let stat = stat.get(0).unwrap_or(&stat);
        Ok(InodeId(number(&stat["inode"])?))
    };
    let (file, dir) = (inode("/counts/file")?, inode("/counts")?);
    cluster.stop("metaserver-1")?;
    let state = open_state(&cluster.folder("metaserver-1"))?;
    let links = |record: &mut InodeRecord| record.links = 3;
    edit(&state, Family::Inodes, keys::inode(file), links)?;
    let files = |record: &mut UsageRecord| record.files = 7;
    edit(&state, Family::Usage, keys::inode(dir), files)?;
    let references = |record: &mut ChunkRecord| record.references = 2;
    edit(
        &state,
        Family::Chunks,
        keys::chunk(POOL, counted.chunk),
        references,
    )?;
    let stranger = misplace(&state, &moved)?;
    state.flush()?;
    drop(state);
    cluster.start("metaserver-1")?;

    fs::remove_file(missing.file(&cluster, 0)?)?;
    let file = File::options().write(true).open(short.file(&cluster, 1)?)?;
    file.set_len(LEN as u64 / 2)?;
    corrupt.corrupt(&cluster, 2)?;
    small.corrupt(&cluster, 0)?;
    (0..3).try_for_each(|replica| lost.corrupt(&cluster, replica))?;
    let before = chunk_files(&cluster)?;

    let replica = |kind: &str, file: &Stored, replica: usize| {
        format!("{kind} {} {}", file.chunk, file.disks[replica])
    };
    let in_a = [replica("missing", &missing, 0), replica("short", &short, 1)];
    let counts = [
        "wrong_count /counts/file links".to_owned(),
        "wrong_count /counts usage_files".to_owned(),
        format!("wrong_count {} references", counted.chunk),
    ];
    let mut shallow = lines(in_a.iter().chain(&counts));
    shallow.extend([
        "wrong_count / usage_files".to_owned(),
        format!("missing {} {stranger}", moved.chunk),
        replica("misplaced", &moved, 2),
    ]);
    let mut repairable = shallow.clone();
    repairable.extend([
        replica("corrupt", &corrupt, 2),
        replica("corrupt", &small, 0),
    ]);
    let beyond_repair = lines((0..3).map(|index| replica("corrupt", &lost, index)));

    let deep = fsck(&cluster, &["--deep"])?;
    assert_eq!(deep.problems, &repairable | &beyond_repair);
    let affected = [
        "degraded /a/missing live",
        "degraded /a/.snapshot/monday/short snapshot",
        "degraded /b/corrupt live",
        "degraded /b/small removed",
        "degraded /b/moved live",
        "lost /b/lost live",
        "miscounted /counts/file live",
    ];
    assert_eq!(deep.files, lines(affected));
    // Only the replicas of the lost chunk were quarantined, so they show without --deep.
    assert_eq!(fsck(&cluster, &[])?.problems, &shallow | &beyond_repair);
    assert_eq!(
        fsck(&cluster, &["/a/.snapshot/monday"])?.problems,
        lines(&in_a)
    );
    assert_eq!(fsck(&cluster, &["/a/"])?.problems, lines(&in_a[..1]));
    assert_eq!(fsck(&cluster, &["/counts"])?.problems, lines(&counts));
    ensure!(fsck(&cluster, &["/counts", "--no-counts"])?.is_clean);
    ensure!(fsck(&cluster, &["/good/file", "--deep"])?.is_clean);
    let text = cluster.quarry(["fsck", "--deep"]).output()?;
    let (status, text) = (text.status, String::from_utf8(text.stdout)?);
    println!("{text}");
    ensure!(status.code() == Some(1) && text.contains("lost file: /b/lost"));
    assert_eq!(fsck(&cluster, &["--deep"])?, deep);
    ensure!(chunk_files(&cluster)? == before, "a check changed a disk");

    let repair = fsck(&cluster, &["--deep", "--repair"])?;
    let repaired = lines(repairable.iter().map(|line| format!("{line} repaired")));
    assert_eq!(repair.problems, &repaired | &beyond_repair);
    ensure!(!repair.is_clean);
    let after = fsck(&cluster, &["--deep"])?;
    assert_eq!(after.problems, beyond_repair);
    assert_eq!(after.files, lines(["lost /b/lost live"]));
    for (path, file) in [("/a/.snapshot/monday/short", &short), ("/b/moved", &moved)] {
        ensure!(cluster.ok(["cat", path])?.stdout == file.contents, "{path}");
    }
    cluster.ok(["stat", "/b/lost"])?;

    cluster.stop(&format!("dataserver-{}", good.disks[0]))?;
    let without_disk = fsck(&cluster, &["/good"])?;
    assert_eq!(without_disk.unchecked, [u64::from(good.disks[0].0)]);
    ensure!(without_disk.problems.is_empty() && !without_disk.is_clean);
    let refused = cluster.quarry(["fsck", "/nothing"]).output()?;
    ensure!(refused.status.code() == Some(1) && refused.stdout.is_empty());
    Ok(())
}
