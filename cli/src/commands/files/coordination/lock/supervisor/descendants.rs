//! Finds and kills the descendants of this process.

use quarry_common::note;
use rustix::process::{Pid, Signal, getpid, kill_process};
use std::fs;
use std::io;
use std::time::{Duration, Instant};

/// How long killing is repeated. A process of another user, or one that hangs in the kernel, may never end.
const KILL_FOR: Duration = Duration::from_secs(5);

/// Makes this process the parent of its orphaned descendants, so that none can leave the tree.
pub(super) fn adopt_orphans() -> io::Result<()> {
    Ok(rustix::process::set_child_subreaper(Some(getpid()))?)
}

/// The parent of a process, and whether the process is a zombie, from its `stat` file.
fn parse_stat(stat: &[u8]) -> Option<(Pid, bool)> {
    // The program's name comes first, and can contain anything.
    let name_end = stat.iter().rposition(|byte| *byte == b')')?;
    let mut fields = str::from_utf8(&stat[name_end + 1..])
        .ok()?
        .split_whitespace();
    let is_zombie = fields.next()? == "Z";
    Some((Pid::from_raw(fields.next()?.parse().ok()?)?, is_zombie))
}

/// The live descendants, parents first, except for the trees of `spared`.
pub(super) fn list(spared: &[Pid]) -> Vec<Pid> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut all: Vec<(Pid, Pid, bool)> = entries
        .filter_map(|entry| {
            let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
            let (parent, is_zombie) = parse_stat(&fs::read(entry.path().join("stat")).ok()?)?;
            (!spared.contains(&pid)).then_some((pid, parent, is_zombie))
        })
        .collect();
    let mut parents = vec![getpid()];
    let mut live = Vec::new();
    while let Some(current) = parents.pop() {
        for (pid, _, is_zombie) in all.extract_if(.., |(_, parent, _)| *parent == current) {
            parents.push(pid);
            live.extend((!is_zombie).then_some(pid));
        }
    }
    live
}

/// Sends a signal to all descendants, and returns them.
pub(super) fn signal_all(signal: Signal, spared: &[Pid]) -> Vec<Pid> {
    let all = list(spared);
    for pid in &all {
        // It may have ended meanwhile.
        kill_process(*pid, signal).ok();
    }
    all
}

/// Kills all descendants, including those that are forked meanwhile, and waits until they have ended.
pub(super) fn kill_all(spared: &[Pid]) {
    let until = Instant::now() + KILL_FOR;
    while let Some(pid) = signal_all(Signal::KILL, spared).first() {
        if Instant::now() >= until {
            let pid = pid.as_raw_nonzero();
            note!("quarry: lock: cannot kill process {pid}, which may go on without the lock");
            return;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_name_cannot_disguise_the_parent() {
        let parent = Pid::from_raw(7).unwrap();
        assert_eq!(
            parse_stat(b"9 (a) Z 1 \xff) S 7 9 9"),
            Some((parent, false))
        );
        assert_eq!(parse_stat(b"9 (sh) Z 7 9 9"), Some((parent, true)));
        assert_eq!(parse_stat(b"1 (init) S 0 1 1"), None);
    }
}
