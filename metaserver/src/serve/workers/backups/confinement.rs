//! Starts a backup process so that it leaves most of the machine to the metaserver.

use quarry_common::machine::Machine;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::{fs, io, thread};
use tokio::process::{Child, Command};
use tokio::runtime::Handle;

/// A backup's thread gets a third of the CPU time of a competing thread of the metaserver.
const NICENESS: i32 = 5;

/// The cores that all backups share. A backup sizes its threads and buffers by them.
fn core_count(machine: Machine) -> usize {
    (machine.cores / 4).max(2)
}

fn confine_this_thread() -> io::Result<()> {
    let (allowed, mut chosen) = (sched_getaffinity(None)?, CpuSet::new());
    let cores = (0..CpuSet::MAX_CPU)
        .rev()
        .filter(|core| allowed.is_set(*core));
    for core in cores.take(core_count(Machine::current())) {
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

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{Pid, getpriority_process};

    #[tokio::test]
    async fn a_backup_yields_to_the_metaserver() {
        assert_eq!([Machine::SMALL, Machine::LARGE].map(core_count), [2, 16]);
        let own = getpriority_process(None).unwrap();
        let child = spawn(Command::new("sleep").arg("600").kill_on_drop(true)).unwrap();
        let pid = Pid::from_raw(child.id().unwrap() as i32);
        assert_eq!(getpriority_process(pid), Ok((own + NICENESS).min(19)));
        assert_eq!(getpriority_process(None), Ok(own));
        assert!(sched_getaffinity(pid).unwrap().count() as usize <= core_count(Machine::current()));
    }
}
