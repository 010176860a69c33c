//! Flips bytes on a dataserver's disk. `docs/internals/formats.md` has the layouts.

use crate::cluster::Server;
use crate::world::World;
use quarry_common::wire::meta::scrub::ScrubChange;
use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const SECTOR: u64 = 4_096;
const RECORD_HEAD: u64 = 40;

/// The offset of the data in a chunk file.
pub const DATA_AT: u64 = 65_536;

pub fn list(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

/// The files of chunks and fragments.
pub fn chunk_files(server: Server) -> Vec<PathBuf> {
    list(&server.dir().join("chunks"))
        .iter()
        .flat_map(|folder| list(folder))
        .filter(|path| path.extension().is_none())
        .collect()
}

/// The segment records, oldest first. A damaged head can hide the rest of its segment.
pub fn records(server: Server) -> Vec<(PathBuf, Range<u64>)> {
    let mut found = Vec::new();
    for path in list(&server.dir().join("segments")) {
        let Ok(file) = File::open(&path) else {
            continue;
        };
        let (mut at, mut head) = (2 * SECTOR, [0; RECORD_HEAD as usize]);
        while file.read_exact_at(&mut head, at).is_ok() {
            if head.starts_with(b"QSRc") {
                let end = at
                    + RECORD_HEAD
                    + u64::from(u32::from_le_bytes(head[28..32].try_into().unwrap()));
                found.push((path.clone(), at..end));
                at = end.next_multiple_of(8);
            } else if at.is_multiple_of(SECTOR) {
                break;
            } else {
                at = at.next_multiple_of(SECTOR);
            }
        }
    }
    found
}

/// Fails if the server has just removed or shortened the file.
pub fn flip(path: &Path, at: u64) -> std::io::Result<()> {
    tracing::info!("rot at byte {at} of {}", path.display());
    let (file, mut byte) = (File::options().read(true).write(true).open(path)?, [0]);
    file.read_exact_at(&mut byte, at)?;
    file.write_all_at(&[!byte[0]], at)?;
    file.sync_data()
}

/// Damages one server for as long as faults last. Every chunk has at least one more replica.
pub async fn run(world: &World, server: Server) {
    let mut wants_scrub = world.chance(30);
    while world.has_faults() {
        world.pause(2_000..15_000).await;
        world.think(0..5_000).await;
        // A disk that returns wrong bytes when a write is read back is rightly failed, and waits for an operator.
        let place = if world.chance(50) && !server.host.is_syncing() {
            in_segment(world, server)
        } else {
            in_chunk_file(world, server)
        };
        if let Some((what, path, range)) = place
            && flip(&path, world.number(range)).is_ok()
        {
            world.count(what);
        }
        if wants_scrub && world.chance(25) {
            wants_scrub = start_scrub(world, server).await.is_err();
        }
    }
}

/// The name under which damage is counted, and its place.
type Target = (&'static str, PathBuf, Range<u64>);

fn in_segment(world: &World, server: Server) -> Option<Target> {
    let mut all = records(server);
    // Recovery cannot tell damage to the last record from a torn write.
    let (path, record) = if world.chance(40) { all.pop() } else { world.pick(&all) }?;
    let range = match world.number(0..10) {
        0 => 0..40,
        1..3 => record.start..record.start + RECORD_HEAD,
        _ => record,
    };
    Some(("data-rot-in-segments", path, range))
}

fn in_chunk_file(world: &World, server: Server) -> Option<Target> {
    let all = chunk_files(server);
    let is_fragment = |path: &PathBuf| {
        path.file_name()
            .is_some_and(|name| name.to_string_lossy().matches('-').count() == 2)
    };
    let fragment = all
        .iter()
        .find(|path| is_fragment(path) && world.chance(50));
    let path = fragment.cloned().or_else(|| world.pick(&all))?;
    let len = fs::metadata(&path).ok()?.len().max(DATA_AT + 1);
    // The header or a flush record, the footer, its trailer, or the data.
    let start = match world.number(0..8) {
        0 => world.number(0..3) * SECTOR,
        1 => len - SECTOR,
        2 => len - 16,
        _ => world.number(DATA_AT..len),
    };
    let what = if is_fragment(&path) {
        "data-rot-in-fragments"
    } else {
        "data-rot-in-chunk-files"
    };
    Some((what, path, start..start + 16))
}

pub async fn start_scrub(world: &World, server: Server) -> quarry_common::Result<()> {
    let admin = world.cluster.admin();
    let map = Box::pin(admin.refresh_map()).await?;
    for (id, disk) in &map.topology.disks {
        if disk.server == server.id {
            tracing::info!("scrubbing disk {id}");
            Box::pin(admin.change_scrub(ScrubChange::Start(Some(*id)))).await?;
        }
    }
    Ok(())
}
