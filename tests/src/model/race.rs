//! Two mounts that make calls in one directory concurrently.
//!
//! A local disk cannot predict the result of each call. But no call may fail in a way that a local disk could not, and
//! once both mounts have synced, each must match a third mount that caches nothing: no race may leave a stale cache
//! entry.

use super::call::{Call, Step};
use super::look::{Look, Times, difference, look};
use super::side::{Seen, Side};
use anyhow::{Context, Result};
use std::io;
use std::path::{Path, PathBuf};
use std::thread;

/// Errors that no race on a local disk causes.
const UNKNOWN_TO_DISKS: [i32; 3] = [libc::EIO, libc::ESTALE, libc::ENOTCONN];

/// Makes calls through the first two of these paths of one directory. The third is the witness. Returns the fault, if
/// any.
pub fn race(roots: Vec<PathBuf>, steps: &[Step]) -> Result<Option<String>> {
    let witness = roots.get(2).context("there are three mounts")?;
    let mut sides = [0, 1].map(|_| Side::new(roots.clone()));
    for heat in steps.split(|step| matches!(step.call, Call::Look)) {
        let [first, second] = &mut sides;
        let failed = thread::scope(|threads| {
            let first = threads.spawn(|| run(first, 0, heat));
            let second = run(second, 1, heat);
            first.join().expect("it returns what failed").or(second)
        });
        if failed.is_some() {
            return Ok(failed);
        }
        let (truth, true_times) = look_at(witness).context("the witness")?;
        for (via, root) in roots[..2].iter().enumerate() {
            let (found, times) = look_at(root).with_context(|| format!("mount {via}"))?;
            let other_times = || format!("{times:?} instead of {true_times:?}");
            let wrong = difference(&truth, &found);
            if let Some(wrong) = wrong.or_else(|| (times != true_times).then(other_times)) {
                return Ok(Some(format!(
                    "mount {via}, with the witness as local disk: {wrong}\nafter {heat:?}"
                )));
            }
        }
    }
    Ok(None)
}

/// Makes the calls of one mount and syncs. Returns the first call that failed with a forbidden error.
fn run(side: &mut Side, via: usize, heat: &[Step]) -> Option<String> {
    // A truncation would raise SIGBUS in a process that has the file mapped.
    let is_made = |step: &&Step| step.via == via && !matches!(step.call, Call::Map(..));
    for step in heat.iter().filter(is_made) {
        let seen = side.call(step);
        if is_unknown_to_disks(&seen) {
            return Some(format!("{step:?}: {seen:?}"));
        }
    }
    let failed = side.sync_all(via).into_iter().find(is_unknown_to_disks);
    failed.map(|seen| format!("sync of mount {via}: {seen:?}"))
}

fn is_unknown_to_disks(seen: &Seen) -> bool {
    let failure = |errno| Seen::of::<(), _>(Err(io::Error::from_raw_os_error(errno)));
    UNKNOWN_TO_DISKS.map(failure).contains(seen)
}

/// Captures all named files, with their exact times.
fn look_at(root: &Path) -> io::Result<(Look, Times)> {
    let (side, mut times) = (Side::new(vec![root.to_owned()]), Times::default());
    Ok((look(&side, 0, &mut times, &|_| false)?, times))
}
