//! Prompts for a password on the terminal, with echo turned off.

use crate::error::Interrupted;
use quarry_common::{Code, Error, Result};
use rustix::io::Errno;
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr,
};
use std::io::Write;
use std::os::fd::AsFd;

/// The longest password, which is also a terminal's limit on a line.
const LEN_MAX: usize = 4_096;

/// A terminal whose echo is off until this is dropped.
struct Hidden<'a, T: AsFd> {
    terminal: &'a T,
    before: Termios,
}

impl<T: AsFd> Drop for Hidden<'_, T> {
    fn drop(&mut self) {
        // This fails only if the terminal is gone.
        let _ = tcsetattr(self.terminal, OptionalActions::Now, &self.before);
    }
}

/// Asks on standard error, and reads from standard input, which is a terminal.
///
/// # Errors
/// Those of the terminal; one with the source [`Interrupted`] after Ctrl-C.
pub fn ask(prompt: &str) -> Result<Vec<u8>> {
    let stdin = std::io::stdin();
    let typed = read(&stdin, || eprint_now(prompt));
    eprint_now("\n");
    let typed = typed.map_err(|error| Error::new(Code::Configuration, error.to_string()))?;
    typed.ok_or_else(|| Error::new(Code::Configuration, "interrupted").with_source(Interrupted))
}

fn eprint_now(text: &str) {
    // The password can be read even if the prompt cannot be written.
    let _ = std::io::stderr().write_all(text.as_bytes());
}

/// Reads a line without echo, or returns `None` after Ctrl-C. Ctrl-C is made an end-of-line character, because the
/// command handles signals itself, so SIGINT would not end the read.
fn read<T: AsFd>(terminal: &T, prompt: impl FnOnce()) -> rustix::io::Result<Option<Vec<u8>>> {
    let before = tcgetattr(terminal)?;
    let mut hidden = before.clone();
    let interrupt = before.special_codes[SpecialCodeIndex::VINTR];
    hidden.local_modes.remove(LocalModes::ECHO);
    hidden.special_codes[SpecialCodeIndex::VINTR] = 0;
    hidden.special_codes[SpecialCodeIndex::VEOL] = interrupt;
    let _hidden = Hidden { terminal, before };
    tcsetattr(terminal, OptionalActions::Now, &hidden)?;
    prompt();
    let mut line = Vec::new();
    let mut piece = [0; LEN_MAX];
    loop {
        let len = match rustix::io::read(terminal, &mut piece) {
            Err(Errno::INTR) => continue,
            len => len?,
        };
        line.extend_from_slice(&piece[..len]);
        match line.last().copied() {
            Some(last) if interrupt != 0 && last == interrupt => return Ok(None),
            Some(b'\n') => {
                line.pop();
                return Ok(Some(line));
            }
            // Ctrl-D flushes the pending input. With none pending, it ends the line.
            _ if len == 0 => return Ok(Some(line)),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{Mode, OFlags};
    use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
    use std::os::fd::OwnedFd;

    /// The user's end and the command's end of a pseudoterminal.
    fn terminal() -> (OwnedFd, OwnedFd) {
        let person = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
        grantpt(&person).unwrap();
        unlockpt(&person).unwrap();
        let name = ptsname(&person, Vec::new()).unwrap();
        let flags = OFlags::RDWR | OFlags::NOCTTY;
        let command = rustix::fs::open(name.as_c_str(), flags, Mode::empty()).unwrap();
        (person, command)
    }

    #[test]
    fn a_password_is_read_and_not_shown_and_ctrl_c_needs_no_enter() {
        let (person, command) = terminal();
        let shows = || {
            let modes = tcgetattr(&command).unwrap().local_modes;
            modes.contains(LocalModes::ECHO)
        };
        for (typed, expected) in [
            ("open sesame\n", Some("open sesame")),
            ("open\x03", None),
            ("\x03", None),
            ("\n", Some("")),
        ] {
            assert!(shows());
            let read = read(&command, || {
                assert!(!shows());
                rustix::io::write(&person, typed.as_bytes()).unwrap();
            });
            let expected = expected.map(|line| line.as_bytes().to_vec());
            assert_eq!(read.unwrap(), expected);
        }
        assert!(shows());
    }
}
