//! The process umask, which applies to new files and directories in the cluster too.

use quarry_common::wire::meta::NewMode;

/// Returns the mode for a new file or directory, with the process umask.
pub fn new_mode(bits: u16) -> NewMode {
    NewMode {
        bits,
        umask: umask(),
    }
}

/// Returns the process umask.
pub fn umask() -> u16 {
    use rustix::fs::Mode;
    // umask(2) cannot read without writing. No other thread creates files at this point.
    let mask = rustix::process::umask(Mode::empty());
    rustix::process::umask(mask);
    mask.bits() as u16 & 0o777
}
