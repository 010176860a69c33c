//! Gives a cluster an erasure pool and converted files, and finds their fragments.

use crate::cluster::Dev;
use crate::drill::Drill;
use crate::processes::Processes;
use crate::run::wait_until;
use anyhow::{Context, Result};
use quarry_common::ids::{DiskId, PgId, PoolId, ServerId};
use quarry_common::limits::ERASURE_CHUNK_LEN_MIN;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use serde_json::{Value, from_value};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A file length that is just enough for conversion, and leaves the last stripe padded.
pub const CONVERTIBLE_LEN: usize = ERASURE_CHUNK_LEN_MIN as usize + 100_000;

/// Each poll starts a process, which should not take the CPU from the cluster.
const POLL_EVERY: Duration = Duration::from_millis(200);

/// A cluster that runs an admin's commands.
pub trait Admin {
    /// Runs `quarry --json ARGS`, which must succeed, and returns its standard output.
    fn quarry_output(&self, args: &[&str]) -> Result<Vec<u8>>;

    /// Runs a command and parses its output. A command that prints nothing gives `null`.
    fn quarry_json(&self, args: &[&str]) -> Result<Value> {
        match self.quarry_output(args)? {
            output if output.is_empty() => Ok(Value::Null),
            output => serde_json::from_slice(&output).with_context(|| format!("quarry {args:?}")),
        }
    }
}

impl Admin for Dev {
    fn quarry_output(&self, args: &[&str]) -> Result<Vec<u8>> {
        Ok(self.ok(["--json"].iter().chain(args))?.stdout)
    }
}

impl Admin for Processes<'_> {
    fn quarry_output(&self, args: &[&str]) -> Result<Vec<u8>> {
        Ok(self.ok(["--json"].iter().chain(args))?.stdout)
    }
}

impl Admin for Drill {
    fn quarry_output(&self, args: &[&str]) -> Result<Vec<u8>> {
        self.cluster.quarry_output(args)
    }
}

/// An erasure-coded chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Coded {
    /// The chunk's pool.
    pub pool: PoolId,
    /// The chunk's id, as in the names of its files.
    pub chunk: String,
    /// The chunk's placement group.
    pub pg: PgId,
    /// The members of that group, by fragment index.
    pub members: Vec<(DiskId, ServerId)>,
}

/// Pseudo-random bytes.
pub fn content(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    SmallRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

/// Like [`wait_until`], for a condition that runs a command.
pub fn poll_until(what: &str, mut is_met: impl FnMut() -> Result<bool>) -> Result<()> {
    wait_until(what, || {
        let is_met = is_met()?;
        if !is_met {
            std::thread::sleep(POLL_EVERY);
        }
        Ok(is_met)
    })
}

/// Creates the pool `cold`, and waits until all groups of the cluster are clean.
pub fn create_pool(cluster: &impl Admin, scheme: &str) -> Result<PoolId> {
    let created = cluster.quarry_json(&["pool", "create", "cold", "--erasure", scheme])?;
    wait_clean(cluster)?;
    Ok(from_value(created["pool"].clone())?)
}

/// Waits until all groups of all pools are clean.
pub fn wait_clean(cluster: &impl Admin) -> Result<()> {
    poll_until("all placement groups are clean", || {
        let pools = cluster.quarry_json(&["pool", "list"])?;
        let mut pools = pools.as_array().context("a list of pools")?.iter();
        Ok(pools.all(|pool| pool["clean"] == pool["pg_count"]))
    })
}

/// Sets a policy that converts all files below `dir` without delay, at full pace.
pub fn set_policy(cluster: &impl Admin, dir: &str, scheme: &str) -> Result<()> {
    cluster.quarry_output(&["convert", "pace", "100"])?;
    let redundancy = format!("redundancy={scheme}");
    cluster.quarry_output(&["policy", "set", dir, &redundancy, "after=0"])?;
    Ok(())
}

/// The erasure-coded chunks of a file in the order of its extents, and whether another chunk is large enough to follow.
fn locate(cluster: &impl Admin, file: &str) -> Result<(Vec<Coded>, bool)> {
    let located = cluster.quarry_json(&["locate", file])?;
    let (mut chunks, mut has_more) = (Vec::new(), false);
    for extent in located["extents"].as_array().context("a list of extents")? {
        if extent["erasure"].is_null() {
            has_more |= extent["chunk_len"].as_u64() >= Some(ERASURE_CHUNK_LEN_MIN.into());
            continue;
        }
        let mut members = Vec::new();
        for replica in extent["replicas"].as_array().context("a list of disks")? {
            if replica["role"] != "holder" {
                let (disk, server) = (replica["disk"].clone(), replica["server"].clone());
                members.push((from_value(disk)?, from_value(server)?));
            }
        }
        let id = extent["chunk"].as_str().and_then(|id| id.strip_prefix('c'));
        let chunk = Coded {
            pool: from_value(extent["pool"].clone())?,
            chunk: format!("{:0>16}", id.context("a chunk id")?),
            pg: from_value(extent["pg"].clone())?,
            members,
        };
        if !chunks.contains(&chunk) {
            chunks.push(chunk);
        }
    }
    Ok((chunks, has_more))
}

/// The erasure-coded chunks of a file, in the order of its extents.
pub fn coded(cluster: &impl Admin, file: &str) -> Result<Vec<Coded>> {
    Ok(locate(cluster, file)?.0)
}

/// Waits until every chunk of a file that is large enough is erasure-coded, and returns those chunks.
pub fn wait_converted(cluster: &impl Admin, file: &str) -> Result<Vec<Coded>> {
    let mut chunks = Vec::new();
    let waited = poll_until(&format!("{file} is converted"), || {
        let has_more;
        (chunks, has_more) = locate(cluster, file)?;
        Ok(!chunks.is_empty() && !has_more)
    });
    waited.with_context(|| format!("{:?}", cluster.quarry_json(&["convert", "status"])))?;
    Ok(chunks)
}

/// The files of a chunk's fragments in all data directories below `root`, by index. The trash is left out.
pub fn fragment_files(root: &Path, chunk: &Coded) -> Result<Vec<(u8, PathBuf)>> {
    let infix = format!("-{}-f", chunk.chunk);
    let (mut found, mut folders) = (Vec::new(), vec![root.to_owned()]);
    while let Some(folder) = folders.pop() {
        let entries = match std::fs::read_dir(&folder) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            entries => entries?,
        };
        let is_live = folder.parent().is_some_and(|up| up.ends_with("chunks"));
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let index = name.split_once(&infix).map(|(_, index)| index.parse());
            if let (Some(Ok(index)), true) = (index, is_live) {
                found.push((index, entry.path()));
            } else if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                folders.push(entry.path());
            }
        }
    }
    found.sort();
    Ok(found)
}

/// Creates the pool `cold` and the directory `/cold` with these files, and waits until they are converted.
pub fn convert_files(
    cluster: &impl Admin,
    scheme: &str,
    files: &[(&str, &[u8])],
) -> Result<PoolId> {
    let pool = create_pool(cluster, scheme)?;
    cluster.quarry_output(&["mkdir", "-p", "/cold"])?;
    let local = tempfile::NamedTempFile::new()?;
    let source = local.path().to_str().context("a path in UTF-8")?;
    for (name, bytes) in files {
        std::fs::write(source, bytes)?;
        cluster.quarry_output(&["put", source, &format!("/cold/{name}")])?;
    }
    set_policy(cluster, "/cold", scheme)?;
    for (name, _) in files {
        wait_converted(cluster, &format!("/cold/{name}"))?;
    }
    Ok(pool)
}
