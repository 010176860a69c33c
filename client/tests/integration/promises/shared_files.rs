//! Shared files: every handle sees the writes of all others, and the last write wins.

use super::*;
use quarry_client::SharedFile;
use quarry_common::ids::InodeId;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{NewExtent, Op, SetAttr, SetTime};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::atomic::{AtomicU64, Ordering};

async fn made(client: &Client, path: &[u8]) -> (InodeId, Arc<SharedFile>) {
    let inode = client.create(path, 0o644, true).await.unwrap().inode;
    (inode, client.open_shared(inode).await.unwrap().0)
}

async fn seen(file: &Arc<SharedFile>, offset: u64, len: usize) -> Vec<u8> {
    file.read_at(offset, len).await.unwrap().concat()
}

#[tokio::test]
async fn all_handles_see_a_write_and_other_clients_see_it_after_sync() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    let (inode, one) = made(&client, b"/file").await;
    let other = client.open_shared(inode).await.unwrap().0;
    assert!(Arc::ptr_eq(&one, &other));
    one.write_at(5, content(100).into()).await.unwrap();
    let mut expected = vec![0; 5];
    expected.extend(content(100));
    assert_eq!(seen(&other, 0, 1000).await, expected);
    assert_eq!(other.attr().await.unwrap().size, 105);
    assert_eq!(read(&client, b"/file").await.unwrap(), b"");
    other.sync().await.unwrap();
    assert_eq!(read(&client, b"/file").await.unwrap(), expected);
    drop((one, other));
    let again = client.open_shared(inode).await.unwrap().0;
    assert_eq!(seen(&again, 0, 1000).await, expected);
}

#[tokio::test]
async fn read_ahead_fetches_no_byte_twice_even_if_requests_overtake_each_other() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    for seed in 0..20 {
        let mut random = StdRng::seed_from_u64(seed);
        let bytes = content(random.random_range(300_000..4 * MIB));
        publish(&client, b"/file", &bytes).await.unwrap();
        let inode = client.stat(b"/file").await.unwrap().inode;
        let file = client.open_shared(inode).await.unwrap().0;
        let len = random.random_range(20_000..300_000);
        let mut requests = Vec::from_iter(bytes.chunks(len).enumerate());
        for pair in requests.chunks_mut(2) {
            pair.rotate_left(random.random_range(0..2));
        }
        fake.state().read_ranges.clear();
        for (number, expected) in requests {
            assert!(seen(&file, (number * len) as u64, len).await == expected);
        }
        let ranges = &fake.state().read_ranges;
        let fetched: usize = ranges.iter().map(|(_, _, len)| *len as usize).sum();
        assert_eq!(fetched, bytes.len(), "seed {seed}: {ranges:?}");
    }
}

#[tokio::test]
async fn the_last_of_several_commits_changes_the_mtime() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    let (_, file) = made(&client, b"/file").await;
    let times = Arc::new(std::sync::Mutex::new(Vec::new()));
    let seen = Arc::clone(&times);
    fake.state().faults.refuses = Some(Box::new(move |op| {
        if let Op::CommitExtents { mtime, .. } = op {
            seen.lock().unwrap().push(*mtime);
        }
        None
    }));
    // More ranges than go into one commit.
    for at in 0..400 {
        file.write_at(at * 1000, content(10).into()).await.unwrap();
    }
    let shown = file.attr().await.unwrap().mtime;
    file.sync().await.unwrap();
    let times = times.lock().unwrap().clone();
    let (last, before) = times.split_last().unwrap();
    assert_eq!(*last, Some(shown));
    assert!(!before.is_empty() && !before.contains(last), "{times:?}");
}

#[tokio::test]
async fn unsynced_writes_are_committed_soon() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    let (_, file) = made(&client, b"/file").await;
    file.write_at(0, content(100).into()).await.unwrap();
    // A file without handles is committed too.
    drop(file);
    let begun = Instant::now();
    while read(&client, b"/file").await.unwrap() != content(100) {
        assert!(begun.elapsed() < Duration::from_secs(10), "it is not");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn commits_are_refused(fake: &Fake) {
    fake.state().faults.refuses = Some(Box::new(|op| {
        let commits = matches!(op, Op::CommitExtents { .. });
        commits.then_some(Code::ClusterFull)
    }));
}

#[tokio::test]
async fn lost_writes_are_reported_to_every_handle() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    let (inode, one) = made(&client, b"/file").await;
    let other = client.open_shared(inode).await.unwrap().0;
    one.write_at(0, content(10).into()).await.unwrap();
    one.sync().await.unwrap();
    commits_are_refused(&fake);
    one.write_at(0, vec![0xff; 20].into()).await.unwrap();
    for file in [&one, &other, &one] {
        let error = file.sync().await.unwrap_err();
        assert_eq!(error.code, Code::ClusterFull, "{error}");
    }
    fake.state().faults.refuses = None;
    assert!(other.write_at(50, content(5).into()).await.is_err());
    assert!(other.append(content(5).into()).await.is_err());
    // Durable data stays readable, and a new open works.
    assert_eq!(seen(&one, 0, 100).await, content(10));
    let again = client.open_shared(inode).await.unwrap().0;
    again.write_at(10, content(5).into()).await.unwrap();
    again.sync().await.unwrap();
    assert_eq!(read(&client, b"/file").await.unwrap().len(), 15);
    assert!(one.sync().await.is_err());
}

#[tokio::test]
async fn a_background_loss_is_reported_by_the_next_sync() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    let (_, file) = made(&client, b"/file").await;
    commits_are_refused(&fake);
    file.write_at(0, content(20).into()).await.unwrap();
    let begun = Instant::now();
    while file.attr().await.unwrap().size > 0 {
        assert!(begun.elapsed() < Duration::from_secs(10), "it is kept");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    fake.state().faults.refuses = None;
    let error = file.sync().await.unwrap_err();
    assert_eq!(error.code, Code::ClusterFull, "{error}");
    assert!(read(&client, b"/file").await.unwrap().is_empty());
}

#[tokio::test]
async fn a_commit_whose_answer_was_lost_with_its_session_is_made_again() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    let (_, file) = made(&client, b"/file").await;
    file.write_at(0, content(1_000).into()).await.unwrap();
    let commits = |op: &Op| matches!(op, Op::CommitExtents { .. });
    fake.state().faults.ends_session = Some(commits);
    file.sync().await.unwrap();
    assert!(
        fake.state().faults.ends_session.is_none(),
        "nothing was lost"
    );
    file.write_at(1_000, content(10).into()).await.unwrap();
    file.sync().await.unwrap();
    assert_eq!(read(&client, b"/file").await.unwrap().len(), 1_010);
}

#[tokio::test]
async fn a_commit_that_replaces_too_much_is_made_in_parts() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    let (_, file) = made(&client, b"/file").await;
    let mut model = vec![0; 4_000];
    for at in (0..4_000).step_by(100) {
        model[at..at + 50].fill(at as u8 | 1);
        file.write_at(at as u64, vec![at as u8 | 1; 50].into())
            .await
            .unwrap();
    }
    fake.state().faults.refuses = Some(Box::new(|op| {
        let Op::CommitExtents { extents, .. } = op else {
            return None;
        };
        // Accept one extent per commit, and only short ones in two regions.
        let is_dense = |extent: &NewExtent| matches!(extent.offset.0, 300..400 | 2_000..2_100);
        let is_too_big = |extent: &NewExtent| is_dense(extent) && extent.len > 13;
        let is_refused = extents.len() > 1 || extents.iter().any(is_too_big);
        is_refused.then_some(Code::TooBig)
    }));
    file.sync().await.unwrap();
    fake.state().faults.refuses = None;
    model.truncate(3_950);
    assert!(read(&client, b"/file").await.unwrap() == model);
}

#[tokio::test]
async fn the_time_of_a_write_is_that_of_its_commit() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    let (_, file) = made(&client, b"/file").await;
    file.write_at(0, content(10).into()).await.unwrap();
    let written = file.attr().await.unwrap().mtime;
    assert!(written.0 > 0);
    tokio::time::sleep(Duration::from_millis(30)).await;
    assert_eq!(file.attr().await.unwrap().mtime, written);
    file.sync().await.unwrap();
    assert_eq!(file.attr().await.unwrap().mtime, written);
    file.write_at(0, content(10).into()).await.unwrap();
    assert!(file.attr().await.unwrap().mtime > written);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_overwrite_of_data_in_flight_is_committed_after_it() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    let (_, file) = made(&client, b"/file").await;
    let mut random = StdRng::seed_from_u64(7);
    let mut model = vec![0; 16 * MIB];
    for at in 0..16 {
        // Fill the whole file.
        file.write_at((at * MIB) as u64, vec![0; MIB].into())
            .await
            .unwrap();
    }
    for round in 0..80u8 {
        let at = random.random_range(0..60) * (MIB / 4);
        model[at..at + MIB].fill(round);
        file.write_at(at as u64, vec![round; MIB].into())
            .await
            .unwrap();
        let at = random.random_range(0..60) * (MIB / 4);
        assert!(
            seen(&file, at as u64, MIB).await == model[at..at + MIB],
            "{round}"
        );
    }
    file.sync().await.unwrap();
    assert!(read(&client, b"/file").await.unwrap() == model);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_length_never_shrinks_during_a_commit() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    let (_, file) = made(&client, b"/file").await;
    fake.state().faults.reads_late = Duration::from_millis(3);
    let (writer, written) = (file.clone(), Arc::new(AtomicU64::new(0)));
    let taken = written.clone();
    let writing = tokio::spawn(async move {
        for at in 0..u64::MAX {
            let ones = vec![1; 300].into();
            writer.write_at(at * 300, ones).await.unwrap();
            taken.store((at + 1) * 300, Ordering::SeqCst);
            if at % 3 == 0 {
                writer.sync().await.unwrap();
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    let mut least = 0;
    for _ in 0..80 {
        least = written.load(Ordering::SeqCst).max(least);
        let size = file.attr().await.unwrap().size;
        let bytes = seen(&file, 0, 1 << 20).await;
        assert!(
            size >= least && bytes.len() as u64 >= size,
            "{least} {size} {}",
            bytes.len()
        );
        assert!(bytes.iter().all(|byte| *byte == 1), "zeros were seen");
        least = size;
    }
    assert!(least > 1_000 && !writing.is_finished());
    writing.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_are_monotonic() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    let (_, file) = made(&client, b"/file").await;
    file.write_at(0, vec![0; 300].into()).await.unwrap();
    file.sync().await.unwrap();
    fake.state().faults.reads_late = Duration::from_millis(3);
    let (writer, written) = (file.clone(), Arc::new(AtomicU64::new(0)));
    let taken = written.clone();
    let writing = tokio::spawn(async move {
        for round in 0..200u8 {
            let bytes = vec![round; 300].into();
            writer.write_at(0, bytes).await.unwrap();
            taken.store(round.into(), Ordering::SeqCst);
            writer.sync().await.unwrap();
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    });
    let mut looks = 0;
    while !writing.is_finished() {
        let least = written.load(Ordering::SeqCst);
        let bytes = seen(&file, 0, 300).await;
        let is_one = bytes.iter().all(|byte| *byte == bytes[0]);
        assert!(is_one && u64::from(bytes[0]) >= least, "{least} {bytes:?}");
        looks += 1;
    }
    writing.await.unwrap();
    assert!(looks > 20, "{looks}");
}

/// A writer that outruns the dataservers stays within the memory budget.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writers_wait_while_too_much_is_not_committed() {
    let fake = Fake::new(3);
    let options = Options {
        memory_max: 8 << 20,
        ..Options::default()
    };
    let client = fake.client_with(options).await;
    fake.state().faults.stream_rate = Some(4 << 20);
    let (_, one) = made(&client, b"/one").await;
    let (_, other) = made(&client, b"/other").await;
    let begun = Instant::now();
    let write = async |file: &Arc<SharedFile>| {
        for at in 0..12 {
            let bytes = vec![at as u8; MIB];
            file.write_at(at * MIB as u64, bytes.into()).await.unwrap();
        }
    };
    tokio::join!(write(&one), write(&other));
    // Of the 24 MiB, at most 8 and one piece of each file are uncommitted at the end.
    let least = Duration::from_secs(1);
    assert!(begun.elapsed() > least, "{:?}", begun.elapsed());
    fake.state().faults.stream_rate = None;
    one.sync().await.unwrap();
    other.sync().await.unwrap();
    let bytes = read(&client, b"/other").await.unwrap();
    assert!((0..12).all(|at| {
        bytes[at * MIB..][..MIB]
            .iter()
            .all(|byte| *byte == at as u8)
    }));
}

/// Compares random operations through two handles with a vector of bytes, while sessions and pipelines fail.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_operations_match_a_vector() {
    for seed in 0..12 {
        let mut random = StdRng::seed_from_u64(seed);
        let fake = Fake::new(3);
        let client = fake.client().await;
        let (inode, one) = made(&client, b"/file").await;
        let other = client.open_shared(inode).await.unwrap().0;
        let mut model: Vec<u8> = Vec::new();
        for step in 0..250 {
            let file = if random.random() { &one } else { &other };
            let at = random.random_range(0..6000u64);
            let len = random.random_range(1..1500usize);
            let what = random.random_range(0..100);
            let put = |model: &mut Vec<u8>, at: usize, bytes: &[u8]| {
                model.resize(model.len().max(at + bytes.len()), 0);
                model[at..at + bytes.len()].copy_from_slice(bytes);
            };
            match what {
                0..50 => {
                    let bytes = vec![random.random::<u8>() | 1; len];
                    put(&mut model, at as usize, &bytes);
                    file.write_at(at, bytes.into()).await.unwrap();
                }
                50..75 => {
                    let end = model.len().min(at as usize + len);
                    let expected = model.get(at as usize..end).unwrap_or_default();
                    let bytes = seen(file, at, len).await;
                    assert!(bytes == expected, "seed {seed} step {step}: {at} {len}");
                }
                75..80 => file.sync().await.unwrap(),
                80..85 => {
                    model.resize(at as usize, 0);
                    file.set_len(at).await.unwrap();
                }
                85..90 => {
                    let bytes = vec![random.random::<u8>() | 1; len];
                    let end = model.len();
                    put(&mut model, end, &bytes);
                    if random.random() {
                        file.append_deferred(bytes.into()).await.unwrap()
                    } else {
                        assert_eq!(file.append(bytes.into()).await.unwrap(), end as u64);
                    }
                }
                90..94 => {
                    let keep = random.random();
                    let end = at as usize + len;
                    let end = if keep { end.min(model.len()) } else { end };
                    if (at as usize) < end {
                        put(&mut model, at as usize, &vec![0; end - at as usize]);
                    }
                    file.punch(at..at + len as u64, keep).await.unwrap();
                }
                94..97 => assert_eq!(file.attr().await.unwrap().size, model.len() as u64),
                _ => {
                    let mut state = fake.state();
                    match random.random_range(0..3) {
                        0 => state.faults.sessions_lost = true,
                        1 => state.faults.old_receipts = 1,
                        _ => state.faults.overloaded = 2,
                    }
                }
            }
        }
        one.sync().await.unwrap();
        assert!(
            read(&client, b"/file").await.unwrap() == model,
            "seed {seed}"
        );
    }
}

#[tokio::test]
async fn a_log_writer_does_not_wait_for_each_line() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    let (_, file) = made(&client, b"/log").await;
    let line = |number: usize| format!("line {number}\n").into_bytes();
    for number in 0..2_000 {
        file.append_deferred(line(number).into()).await.unwrap();
    }
    let all: Vec<u8> = (0..2_000).flat_map(line).collect();
    assert_eq!(file.attr().await.unwrap().size, all.len() as u64);
    assert!(seen(&file, 0, all.len() + 1).await == all);
    let commands = fake.state().meta.appends;
    assert!((1..1_000).contains(&commands), "{commands} for 2,000 lines");
    // Others see it without a sync.
    file.append_deferred(line(2_000).into()).await.unwrap();
    let begun = Instant::now();
    while read(&client, b"/log").await.unwrap().len() == all.len() {
        assert!(begun.elapsed() < Duration::from_secs(10), "they do not");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn a_lost_append_is_reported_once_to_each_writer_and_the_log_continues() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    let (_, file) = made(&client, b"/log").await;
    fake.state().faults.refuses = Some(Box::new(|op| {
        matches!(op, Op::Append { .. }).then_some(Code::ClusterFull)
    }));
    file.append_deferred((&b"lost"[..]).into()).await.unwrap();
    // Reading the attributes does not consume the writer's error.
    assert_eq!(file.attr().await.unwrap().size, 0);
    fake.state().faults.refuses = None;
    file.sync().await.unwrap();
    // Both writers get the error, because one loss may include the data of both.
    for told in [AtomicU64::new(0), AtomicU64::new(0)] {
        let error = file.check_appended(&told).unwrap_err();
        assert_eq!(error.code, Code::ClusterFull, "{error}");
        file.check_appended(&told).unwrap();
    }
    let later = AtomicU64::new(file.appended_losses());
    file.check_appended(&later).unwrap();
    file.append_deferred((&b"kept"[..]).into()).await.unwrap();
    file.sync().await.unwrap();
    assert_eq!(read(&client, b"/log").await.unwrap(), b"kept");
}

#[tokio::test]
async fn a_writer_that_stops_at_its_first_error_leaves_no_gap() {
    for seed in 0..30 {
        let mut random = StdRng::seed_from_u64(seed);
        let fake = Fake::new(3);
        let client = fake.client().await;
        let (_, file) = made(&client, b"/log").await;
        let (commits, refused) = (AtomicU64::new(0), random.random_range(0..3));
        fake.state().faults.refuses = Some(Box::new(move |op| {
            let is_append = matches!(op, Op::Append { .. });
            let is_refused = is_append && commits.fetch_add(1, Ordering::Relaxed) == refused;
            is_refused.then_some(Code::ClusterFull)
        }));
        let (reported, mut written) = (AtomicU64::new(0), Vec::new());
        for number in 0.. {
            let record = vec![number as u8; if random.random_ratio(1, 9) { 3 * MIB } else { 99 }];
            written.extend(&record);
            // Records must arrive during a commit.
            fake.state().faults.answer_late = Duration::from_millis(3);
            if (file.append_unless_lost(record.into(), &reported).await).is_err() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(random.random_range(0..3))).await;
        }
        file.sync().await.unwrap();
        let stored = read(&client, b"/log").await.unwrap();
        assert!(written.starts_with(&stored), "seed {seed}");
    }
}

/// As with tar, the data and its time are committed in one command, or in two if that is refused.
#[tokio::test]
async fn a_time_that_is_set_travels_with_the_bytes_before_it() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    let (_, file) = made(&client, b"/file").await;
    let commands = Arc::new(AtomicU64::new(0));
    for (refuses_lists, time, expected) in [(false, 5, 1), (true, 6, 3)] {
        let counted = commands.clone();
        fake.state().faults.refuses = Some(Box::new(move |op| {
            let is_grant = matches!(op, Op::GrantRange { .. });
            counted.fetch_add(u64::from(!is_grant), Ordering::Relaxed);
            let is_list = matches!(op, Op::List { .. });
            (refuses_lists && is_list).then_some(Code::AccessDenied)
        }));
        let bytes = vec![time as u8; 100_000];
        file.write_at(0, bytes.clone().into()).await.unwrap();
        let set = SetAttr {
            mtime: Some(SetTime::To(Nanos(time))),
            ..SetAttr::default()
        };
        let attr = file.set_attr_as(client.clone(), set).await.unwrap();
        assert_eq!((attr.mtime, attr.size), (Nanos(time), 100_000));
        assert_eq!(commands.swap(0, Ordering::Relaxed), expected);
        assert!(read(&client, b"/file").await.unwrap() == bytes);
        assert_eq!(file.attr().await.unwrap().mtime, Nanos(time));
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_shows_an_overwrite_that_was_seen_before_the_reply_to_the_own_commit() {
    let fake = Fake::new(3);
    let (one, other) = (fake.client().await, fake.client().await);
    let options = || quarry_client::OpenOptions {
        read: true,
        write: true,
        create: true,
        ..Default::default()
    };
    let mut handle = one.open(b"/file", options()).await.unwrap();
    let mut theirs = other.open(b"/file", options()).await.unwrap();
    let ours = handle.shared().await.unwrap();
    ours.write_at(0, "old".into()).await.unwrap();
    fake.state().faults.answer_late = Duration::from_millis(300);
    let overwriting = Box::pin(async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        theirs.write_at(0, "newer".into()).await.unwrap();
        theirs.sync().await.unwrap();
        assert_eq!(ours.attr().await.unwrap().size, 5);
        assert_eq!(ours.read_at(0, 5).await.unwrap().concat(), b"newer");
    });
    tokio::join!(ours.sync(), overwriting).0.unwrap();
}
