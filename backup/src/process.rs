//! Detects whether a process on this machine has exited, so that its run announcement can be discarded without waiting
//! for the lease to expire.

use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use std::fs;

/// Identifies this process by boot id, PID namespace, PID and start time. Empty if the system does not provide them.
pub fn this() -> String {
    name(std::process::id()).unwrap_or_default()
}

/// Whether a process is known to have exited. Always false for one on another machine or in another container.
pub fn is_gone(process: &str) -> bool {
    let words: Vec<&str> = process.split(' ').collect();
    let [boot, space, number, _] = words[..] else {
        return false;
    };
    let here = here();
    let Ok(number) = number.parse() else {
        return false;
    };
    here.is_some_and(|here| here == (boot.to_owned(), space.to_owned()))
        && match name(number) {
            Some(there) => there != process,
            None => is_free(number),
        }
}

/// Whether a PID is unused. `/proc` may hide the processes of other users.
fn is_free(number: u32) -> bool {
    let process = i32::try_from(number).ok().and_then(Pid::from_raw);
    process.is_none_or(|process| test_kill_process(process) == Err(Errno::SRCH))
}

fn here() -> Option<(String, String)> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let space = fs::read_link("/proc/self/ns/pid").ok()?;
    Some((boot.trim().to_owned(), space.to_str()?.to_owned()))
}

fn name(number: u32) -> Option<String> {
    let (boot, space) = here()?;
    let stat = fs::read_to_string(format!("/proc/{number}/stat")).ok()?;
    // The program's name is in parentheses and may contain any character.
    let (_, after) = stat.rsplit_once(") ")?;
    let started = after.split(' ').nth(19)?;
    Some(format!("{boot} {space} {number} {started}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_gone_when_it_has_ended_and_not_before() {
        let mut child = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .unwrap();
        let process = name(child.id()).unwrap();
        assert!(!is_gone(&process) && !is_gone(&this()));
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(is_gone(&process) && !is_free(1));
        let elsewhere = process.replacen(|_: char| true, "?", 1);
        assert!(!is_gone(&elsewhere) && !is_gone("") && !is_gone("a b c d"));
    }
}
