//! Starts a backup process so that it leaves most of the computer to the metaserver.

use quarry_common::computer::Computer;
use quarry_common::sync::lock;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::collections::BTreeSet;
use std::process::Output;
use std::sync::Mutex;
use std::time::Duration;
use std::{fs, io, thread};
use tokio::process::{Child, Command};
use tokio::runtime::Handle;

/// A backup's thread gets a third of the CPU time of a competing thread of the metaserver.
const NICENESS: i32 = 5;

/// One in this many parts of the memory limit stays free, for the kernel's own use and for growth between two checks.
const RESERVE_PARTS: u64 = 8;
const MEMORY_CHECK_EVERY: Duration = Duration::from_millis(20);

/// The process ids of the running backups.
static RUNNING: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());

/// The cores that all backups share. A backup sizes its threads and buffers by them.
fn core_count(computer: Computer) -> usize {
    (computer.cores / 4).max(2)
}

fn confine_this_thread() -> io::Result<()> {
    let allowed = sched_getaffinity(None)?;
    let mut chosen = CpuSet::new();
    let cores = (0..CpuSet::MAX_CPU)
        .rev()
        .filter(|core| allowed.is_set(*core));
    for core in cores.take(core_count(Computer::current())) {
        chosen.set(core);
    }
    sched_setaffinity(None, &chosen)?;
    rustix::process::nice(NICENESS)?;
    Ok(())
}

/// Starts a process on some of the cores and at a low priority. If memory runs out, the kernel kills it first.
pub(super) fn spawn(command: &mut Command) -> io::Result<Child> {
    let runtime = Handle::current();
    // A process inherits both settings from the thread that starts it, and a thread cannot regain its priority.
    let start = || {
        let _entered = runtime.enter();
        if let Err(error) = confine_this_thread() {
            tracing::warn!(%error, "cannot limit the CPU use of a backup");
        }
        command.spawn()
    };
    let child = thread::scope(|scope| {
        let starter = thread::Builder::new().spawn_scoped(scope, start)?;
        starter.join().expect("a panic ends the process")
    })?;
    if let Some(pid) = child.id()
        && let Err(error) = fs::write(format!("/proc/{pid}/oom_score_adj"), "1000")
    {
        tracing::debug!(%error, "cannot raise the OOM score of a backup");
    }
    Ok(child)
}

/// The memory of a process that the kernel cannot reclaim, in bytes.
fn anonymous_memory(pid: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let field = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))?;
    let kib: u64 = field.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}

/// Counts a backup's process as running until it is dropped.
struct Running(u32);

impl Drop for Running {
    fn drop(&mut self) {
        lock(&RUNNING).remove(&self.0);
    }
}

/// Completes when the metaserver and its backups have nearly used up `limit`, and this backup is the largest.
async fn exhausts(pid: u32, limit: u64) {
    lock(&RUNNING).insert(pid);
    let _running = Running(pid);
    loop {
        tokio::time::sleep(MEMORY_CHECK_EVERY).await;
        let backups = lock(&RUNNING).clone().into_iter();
        let sizes = Vec::from_iter(backups.filter_map(|pid| Some((anonymous_memory(pid)?, pid))));
        let own = anonymous_memory(std::process::id()).unwrap_or(0);
        let used = own + sizes.iter().map(|(size, _)| size).sum::<u64>();
        let is_largest = sizes
            .iter()
            .max()
            .is_some_and(|(_, largest)| *largest == pid);
        if is_largest && used > limit - limit / RESERVE_PARTS {
            return;
        }
    }
}

/// Waits for a process that is killed on drop. It is killed before its cgroup reaches the memory `limit`, because
/// Kubernetes has the kernel kill all processes of a container at that point (`memory.oom.group`).
pub(super) async fn wait(child: Child, limit: Option<u64>) -> io::Result<Output> {
    let Some((pid, limit)) = child.id().zip(limit) else {
        return child.wait_with_output().await;
    };
    tokio::select! {
        output = child.wait_with_output() => output,
        () = exhausts(pid, limit) => {
            let text = format!(
                "it was stopped near the metaserver's memory limit of {} MiB: raise that limit",
                limit >> 20
            );
            Err(io::Error::new(io::ErrorKind::OutOfMemory, text))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{Pid, getpriority_process};

    #[tokio::test]
    async fn a_backup_is_stopped_only_near_the_memory_limit() {
        let sleep = |seconds| spawn(Command::new("sleep").arg(seconds).kill_on_drop(true)).unwrap();
        assert!(
            wait(sleep("0.1"), Some(u64::MAX))
                .await
                .unwrap()
                .status
                .success()
        );
        let used = anonymous_memory(std::process::id()).unwrap();
        let error = wait(sleep("600"), Some(used / 2)).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::OutOfMemory);
    }

    #[tokio::test]
    async fn a_backup_yields_to_the_metaserver() {
        assert_eq!([Computer::SMALL, Computer::LARGE].map(core_count), [2, 16]);
        let own = getpriority_process(None).unwrap();
        let child = spawn(Command::new("sleep").arg("600").kill_on_drop(true)).unwrap();
        let pid = Pid::from_raw(child.id().unwrap() as i32);
        assert_eq!(getpriority_process(pid), Ok((own + NICENESS).min(19)));
        assert_eq!(getpriority_process(None), Ok(own));
        assert!(
            sched_getaffinity(pid).unwrap().count() as usize <= core_count(Computer::current())
        );
    }
}
