//! Verifies the files of a running metaserver in the background, so that damage in rarely read records is found while
//! the other members still have them.

use super::alarm::Alarm;
use quarry_common::ids::{ServerId, ShardId};
use quarry_common::task::{self, Stop};
use quarry_common::test_hooks;
use quarry_common::worker::{Pace, Progress, Unit, Worker, Workers};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_raft::{Finding, Inspection};
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The pace of a pass, in bytes of records.
const LEN_PER_SECOND: u64 = 16 << 20;

/// The pace is checked after this many bytes.
const STEP_LEN: u64 = 256 << 10;

/// After a pass the verifier rests this many times as long as the pass took, within the bounds below.
const REST_FACTOR: u32 = 100;
const REST_MIN: Duration = Duration::from_secs(10);
const REST_MAX: Duration = Duration::from_secs(24 * 3_600);

/// A pass fails if RocksDB replaces a file while it is being opened, so only this many failures in a row count.
const FAILURES_MAX: u32 = 3;
const AGAIN_AFTER: Duration = Duration::from_millis(500);

/// The verifier of one directory.
pub(super) struct Verifier {
    dir: PathBuf,
    server: ServerId,
    shard: ShardId,
    worker: Worker,
    stop: Stop,
}

impl Verifier {
    pub(super) fn new(
        dir: PathBuf,
        (server, shard): (ServerId, ShardId),
        workers: &Workers,
        stop: Stop,
    ) -> Verifier {
        let worker = workers.register("verify metadata", Pace::BytesPerSecond(LEN_PER_SECOND));
        Verifier {
            dir,
            server,
            shard,
            worker,
            stop,
        }
    }

    /// Runs passes until the metaserver stops, and reports damage to `alarm`.
    pub(super) async fn run(self, alarm: Arc<Alarm>) {
        let verifier = Arc::new(self);
        let hook = test_hooks::value("VERIFY_SECONDS").and_then(|text| text.parse().ok());
        let rest_min = hook.map_or(REST_MIN, Duration::from_secs);
        let mut rest = rest_min;
        let mut failures = 0;
        while verifier.stop.sleep(rest).await {
            let began = Instant::now();
            let passing = Arc::clone(&verifier);
            let Ok(passed) = task::spawn_blocking(move || passing.pass()).await else {
                return;
            };
            verifier.worker.set_progress(None);
            failures = if passed.is_ok() { 0 } else { failures + 1 };
            if (1..FAILURES_MAX).contains(&failures) {
                rest = AGAIN_AFTER;
                continue;
            }
            rest = (began.elapsed() * REST_FACTOR).clamp(rest_min, REST_MAX);
            verifier.worker.record(passed.as_ref().copied());
            if let Err(error) = passed
                && error.code == Code::ChecksumMismatch
            {
                alarm.read_failed(error);
            }
        }
    }

    fn pass(&self) -> Result<()> {
        let began = Instant::now();
        let mut done = 0;
        let mut checked = 0;
        let mut pace = |len: usize| {
            done += len as u64;
            if done - checked >= STEP_LEN {
                if self.stop.is_stopped() {
                    return ControlFlow::Break(());
                }
                checked = done;
                self.worker.set_progress(Some(Progress {
                    done,
                    total: None,
                    unit: Unit::Bytes,
                }));
                let due = Duration::from_millis(done * 1_000 / LEN_PER_SECOND);
                std::thread::sleep(due.saturating_sub(began.elapsed()));
            }
            ControlFlow::Continue(())
        };
        let inspection = Inspection {
            dir: &self.dir,
            server: self.server,
            shard: self.shard,
            is_running: true,
            check_state: &|_| Ok::<(), Error>(()),
            pace: &mut pace,
        };
        match inspection.run()? {
            Finding::Intact => Ok(()),
            Finding::DamagedSnapshot(error) | Finding::Damaged(error) => Err(error),
        }
    }
}
