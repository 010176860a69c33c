//! The process umask, which applies to new files and directories in the cluster too.

use quarry_common::wire::meta::NewMode;

/// The permissions of what is made.
pub fn new_mode(bits: u16) -> NewMode {
    NewMode {
        bits,
        umask: umask(),
    }
}

/// The permissions that a new file or directory does not get, from the process (umask(2)).
pub fn umask() -> u16 {
    use rustix::fs::Mode;
    // There is no call that only reads it; nothing else runs yet that makes files.
    let mask = rustix::process::umask(Mode::empty());
    rustix::process::umask(mask);
    mask.bits() as u16 & 0o777
}
