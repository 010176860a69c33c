//! Tests of the archive's files, with simulated logs.

use super::segment::{Chain, End, Record, Segment};
use super::*;
use crate::recovery::{Header, Keyring, NewCheckpoint, Summary, export};
use crate::testing::{World, beginning, dump};
use bytes::Bytes;
use quarry_common::identity::Authority;
use quarry_common::ids::{ClusterId, ServerId, ShardId, Version};
use quarry_common::time::Nanos;
use quarry_common::{Code, Result, codec};
use quarry_metaserver_state::machine::command::Command;
use quarry_metaserver_store::entry::Entry;
use quarry_metaserver_store::{Kv, Memory};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

const HISTORY: History = History {
    cluster: ClusterId([7; 16]),
    restored_at: Nanos(0),
};

/// The entries that every shard has: the bootstrap, and then a new session or nothing.
fn entry(index: u64) -> Bytes {
    if index % 5 == 4 {
        return Bytes::new();
    }
    let command = Command {
        seen: Version(0),
        action: beginning().remove(usize::from(index > 0)),
    };
    let entry = Entry {
        time_us: 1_000_000 + 10 * index,
        commands: vec![codec::encode(&command).into()],
    };
    entry.encode()
}

fn state(next: u64) -> Arc<dyn Kv> {
    let mut world = World::over(Box::new(Memory::new()), None);
    for entry in (0..next).map(entry).filter(|entry| !entry.is_empty()) {
        world.apply_entry(&entry);
    }
    world.kv.into()
}

/// Shard 0 gets an entry every minute.
fn time(next: u64) -> Nanos {
    Nanos::from_parts(60 * next as i64, 0)
}

fn checkpoint(dir: &Path, next: u64) -> Summary {
    let authority = Authority::create(HISTORY.cluster, SystemTime::now()).unwrap();
    let state = state(next);
    let mut header =
        export::header(&*state, ServerId(1), &authority, Vec::new(), time(next)).unwrap();
    Position(vec![next]).store(&mut header);
    let (first, at) = export::first_frame(header, 0);
    let (mut file, mut next) = (NewCheckpoint::begin(dir, &first, true).unwrap(), Some(at));
    while let Some(at) = next {
        let payload;
        (payload, next) = export::frame(&*state, &at).unwrap();
        file.append(&payload).unwrap();
    }
    file.finish().unwrap()
}

fn leader(dir: &Path) -> Writer {
    Writer::new(Destination {
        dir: dir.to_owned(),
        history: HISTORY,
        set_at: Nanos(0),
        key: None,
    })
}

/// Runs a round for logs that end at `ends`. That of shard 0 begins at `first`. Returns whether there is a base.
fn round(writer: &mut Writer, first: u64, ends: &[u64]) -> bool {
    let version = |next: &u64| export::last_version(&*state(*next)).unwrap();
    let logs = Logs {
        first: Position(vec![first]),
        recent: Position(vec![first]),
        cut: Cut {
            time: time(ends[0]),
            position: Position(ends.to_vec()),
            versions: ends.iter().map(version).collect(),
        },
    };
    writer.prepare().unwrap();
    if let Some(start) = writer.begin(&logs).unwrap() {
        for shard in logs.cut.position.shards() {
            let entries = (start.get(shard)..logs.cut.position.get(shard)).map(entry);
            writer.append(shard, entries.collect()).unwrap();
        }
        writer.commit(logs.cut).unwrap();
    }
    writer.has_base().unwrap()
}

/// Returns the position that a replay reaches, after comparing every record.
fn replay(dir: &Path, from: &Header, until: Option<u64>) -> Result<Vec<u64>> {
    let (keys, start) = (Keyring::default(), Anchor::of(from).unwrap().position);
    let replay = Replay::plan(dir, from, until.map(time), &keys)?.unwrap();
    let end = replay.cut.as_ref().map_or(&start, |cut| &cut.position);
    let states: Vec<_> = end.shards().map(|shard| state(start.get(shard))).collect();
    replay.apply(&states)?;
    for (replayed, next) in states.iter().zip(&end.0) {
        assert!(dump(&**replayed) == dump(&*state(*next)), "{end:?}");
    }
    Ok(end.0.clone())
}

fn segments(dir: &Path) -> Vec<Segment> {
    Segment::of_history(dir, HISTORY).unwrap()
}

#[test]
fn a_replay_spans_leaders_and_new_shards_and_stops_only_at_cuts() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let (base, mut old, mut new) = (checkpoint(dir, 3).header, leader(dir), leader(dir));
    assert!(round(&mut old, 0, &[6]));
    assert!(round(&mut new, 4, &[9, 2]) && round(&mut new, 4, &[14, 7]));
    new.append(ShardId(1), vec![entry(7)]).unwrap();
    // The deposed leader finishes its rounds late, in a segment that sorts last.
    round(&mut old, 0, &[7]);
    old.rotate().unwrap();
    round(&mut old, 0, &[8]);
    assert_eq!(replay(dir, &base, None), Ok(vec![14, 7]));
    assert_eq!(replay(dir, &base, Some(13)), Ok(vec![9, 2]));
    assert_eq!(replay(dir, &base, Some(6)), Ok(vec![6]));
    assert_eq!(replay(dir, &base, Some(5)), Ok(vec![3]));
}

#[test]
fn idle_logs_add_nothing() {
    let scratch = tempfile::tempdir().unwrap();
    let (dir, mut writer) = (scratch.path(), leader(scratch.path()));
    round(&mut writer, 0, &[6]);
    let lengths = || Vec::from_iter(segments(dir).iter().map(Segment::file_len));
    let before = lengths();
    round(&mut writer, 0, &[6]);
    round(&mut leader(dir), 0, &[6]);
    assert_eq!(lengths(), before);
}

#[test]
fn a_torn_tail_ends_the_replay_and_damage_is_an_error() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let (base, mut writer) = (checkpoint(dir, 1).header, leader(dir));
    round(&mut writer, 1, &[2]);
    let segment = segments(dir).remove(0);
    let synced = segment.end().unwrap();
    round(&mut writer, 1, &[3]);
    let good = fs::read(&segment.path).unwrap();
    let with = |bytes: &[u8]| {
        fs::write(&segment.path, bytes).unwrap();
        replay(dir, &base, None)
    };
    for at in 0..good.len() {
        let mut flipped = good.clone();
        flipped[at] ^= 1 << (at % 8);
        assert!(with(&flipped).is_err(), "byte {at}");
        let reached = if (at as u64) < synced.len { 1 } else { 2 };
        assert_eq!(with(&good[..at]), Ok(vec![reached]), "{at} bytes");
    }
    // After a power cut, the unsynced part may read as zeros.
    segment.write_end(&synced).unwrap();
    let mut torn = good.clone();
    torn[synced.len as usize + 20..].fill(0);
    assert_eq!(with(&torn), Ok(vec![2]));
    assert!(round(&mut leader(dir), 2, &[6]));
    assert_eq!(replay(dir, &base, None), Ok(vec![6]));
}

#[test]
fn a_gap_needs_a_new_checkpoint_or_the_files_of_the_leader_in_between() {
    let scratch = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (dir, other) = (scratch[0].path(), scratch[1].path());
    let (base, mut writer) = (checkpoint(dir, 2).header, leader(dir));
    assert!(round(&mut writer, 0, &[4]));
    assert!(!round(&mut leader(other), 3, &[9]));
    assert!(!round(&mut writer, 8, &[11]));
    for until in [None, Some(7)] {
        let error = replay(dir, &base, until).unwrap_err();
        assert!(
            error.text.contains("--until 1970-01-01T00:04:01Z"),
            "{error}"
        );
    }
    assert_eq!(replay(dir, &base, Some(4)), Ok(vec![4]));

    let later = checkpoint(dir, 12).header;
    assert!(round(&mut writer, 8, &[13]));
    assert_eq!(replay(dir, &later, None), Ok(vec![13]));

    let missing = segments(other).remove(0).path;
    fs::copy(&missing, dir.join(missing.strip_prefix(other).unwrap())).unwrap();
    assert_eq!(replay(dir, &base, None), Ok(vec![13]));
}

#[test]
fn a_deleted_directory_is_noticed_and_filled_again() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = &scratch.path().join("checkpoints");
    let mut writer = leader(dir);
    checkpoint(dir, 2);
    assert!(round(&mut writer, 0, &[4]));
    fs::remove_dir_all(dir).unwrap();
    assert!(!round(&mut writer, 3, &[4]));
    let base = checkpoint(dir, 4).header;
    assert!(round(&mut writer, 3, &[6]));
    assert_eq!(replay(dir, &base, None), Ok(vec![6]));
}

#[test]
fn a_log_that_was_rolled_back_does_not_continue_the_archive() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    checkpoint(dir, 2);
    assert!(round(&mut leader(dir), 0, &[9]));
    let mut writer = leader(dir);
    assert!(!round(&mut writer, 0, &[4]));
    let base = checkpoint(dir, 4).header;
    assert!(round(&mut writer, 0, &[6]));
    assert_eq!(replay(dir, &base, None), Ok(vec![6]));
}

#[test]
fn pruning_keeps_what_the_checkpoints_of_the_last_day_need() {
    let scratch = tempfile::tempdir().unwrap();
    let (dir, mut writer) = (scratch.path(), leader(scratch.path()));
    let mut starts_after = |next| {
        round(&mut writer, 0, &[next]);
        writer.rotate().unwrap();
        writer.delete_expired().unwrap();
        Vec::from_iter(segments(dir).iter().map(|segment| segment.start))
    };
    let first = checkpoint(dir, 2);
    assert_eq!(starts_after(3), [0]);
    let second = checkpoint(dir, 6);
    assert_eq!(starts_after(7), [0, 3]);
    assert_eq!(checkpoint_before(dir, time(5)), Ok(first.path.clone()));
    fs::remove_file(&first.path).unwrap();
    assert_eq!(
        starts_after(9),
        [0, 3, 7],
        "the start of the chain stays for a day"
    );
    let file = fs::File::open(&segments(dir)[0].path).unwrap();
    file.set_modified(time(3).into()).unwrap();
    assert_eq!(replay(dir, &second.header, None), Ok(vec![9]));
    assert_eq!(
        checkpoint_before(dir, time(5)).unwrap_err().code,
        Code::NotFound
    );
    checkpoint(dir, 26 * 60);
    assert_eq!(starts_after(26 * 60), [9]);
}

#[test]
fn the_bytes_of_the_records_stay_as_they_were_shipped() {
    let cut = Cut {
        time: Nanos(1),
        position: Position(vec![3]),
        versions: vec![Version(4)],
    };
    let entries = Record::Entries {
        shard: ShardId(2),
        first: 5,
        entries: vec![Bytes::from_static(&[9])],
    };
    assert_eq!(
        codec::encode(&Record::Head(HISTORY)),
        [&[0][..], &[7; 16], &[0]].concat()
    );
    assert_eq!(codec::encode(&entries), [1, 2, 5, 1, 1, 9]);
    assert_eq!(codec::encode(&Record::Cut(cut.clone())), [2, 2, 1, 3, 1, 4]);
    let chain = Chain {
        set_at: Nanos(3),
        start: Position(vec![2]),
        not_before: Nanos(4),
    };
    assert_eq!(
        codec::encode(&End { chain, cut, len: 9 }),
        [6, 1, 2, 8, 2, 1, 3, 1, 4, 9]
    );
}
