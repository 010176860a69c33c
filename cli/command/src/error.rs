//! The errors that select an exit code, and the formatting of error messages.

pub use quarry_admin::text::error_text as text;

use quarry_common::note;
use std::fmt;
use std::process::ExitCode;

/// Invalid usage of a command: exit code 2.
#[derive(Debug)]
pub struct UsageError(String);

impl UsageError {
    /// Creates an error. The text should state the problem and the expected input.
    pub fn new(text: impl Into<String>) -> UsageError {
        UsageError(text.into())
    }
}

impl fmt::Display for UsageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for UsageError {}

/// The failures have already been printed individually: exit code 1.
#[derive(Debug)]
pub struct Reported;

impl fmt::Display for Reported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("some operations failed")
    }
}

impl std::error::Error for Reported {}

/// A backup was created without some unreadable files, which have been reported: exit code 3.
/// Metaservers that run scheduled backups rely on this code.
#[derive(Debug)]
pub struct Incomplete;

impl fmt::Display for Incomplete {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("some files could not be read")
    }
}

impl std::error::Error for Incomplete {}

/// The command has printed its own messages, and ends with this exit code.
#[derive(Debug)]
pub struct Exit(pub u8);

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "exit code {}", self.0)
    }
}

impl std::error::Error for Exit {}

/// Ctrl-C or SIGTERM: exit code 130, as shells report for SIGINT.
#[derive(Debug)]
pub struct Interrupted;

impl fmt::Display for Interrupted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("interrupted")
    }
}

impl std::error::Error for Interrupted {}

/// Prints the error and returns the exit code: 1 for a failure, 2 for a usage error, 3 for an
/// incomplete backup and 130 for an interruption. A closed pipe (`quarry ls | head`) counts as
/// success.
pub fn report(command: &str, error: &anyhow::Error) -> ExitCode {
    if is_broken_pipe(error) {
        return ExitCode::SUCCESS;
    }
    if let Some(Exit(code)) = error.downcast_ref() {
        return ExitCode::from(*code);
    }
    if error.is::<Reported>() {
        return ExitCode::from(1);
    }
    if error.is::<Incomplete>() {
        return ExitCode::from(3);
    }
    // `command` is the name of a module.
    note!("quarry: {}: {}", command.replace('_', "-"), text(error));
    if error.is::<UsageError>() {
        ExitCode::from(2)
    } else if error.chain().any(|cause| cause.is::<Interrupted>()) {
        ExitCode::from(130)
    } else {
        ExitCode::from(1)
    }
}

/// Whether any cause in the chain is a broken pipe.
fn is_broken_pipe(error: &anyhow::Error) -> bool {
    let mut causes = error.chain();
    causes.any(|cause| {
        let cause = cause.downcast_ref::<std::io::Error>();
        cause.is_some_and(|cause| cause.kind() == std::io::ErrorKind::BrokenPipe)
    })
}

/// Whether an error should abort a command that normally continues after a failure.
pub fn is_fatal(error: &anyhow::Error) -> bool {
    error.is::<Interrupted>() || error.is::<std::io::Error>() || is_broken_pipe(error)
}

/// Prints one failure of a command that continues with its other operands.
pub fn report_one(command: &str, error: &anyhow::Error) {
    if !error.is::<Reported>() {
        note!("quarry: {command}: {}", text(error));
    }
}

/// Tracks the failures of a command that continues after them.
pub struct Failures {
    command: &'static str,
    any: bool,
}

impl Failures {
    /// Starts with no failures. `command` prefixes the messages.
    pub fn new(command: &'static str) -> Failures {
        Failures {
            command,
            any: false,
        }
    }

    /// Prints and records a failure.
    pub fn report(&mut self, error: &anyhow::Error) {
        report_one(self.command, error);
        self.any = true;
    }

    /// Returns the overall result.
    ///
    /// # Errors
    /// [`Reported`] if anything failed.
    pub fn end(&self) -> anyhow::Result<()> {
        if self.any { Err(Reported.into()) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broken_pipe_is_found_anywhere_in_the_chain() {
        let broken = || std::io::Error::from(std::io::ErrorKind::BrokenPipe);
        let library = || quarry_common::Error::new(quarry_common::Code::Io, "the output");
        for error in [
            broken().into(),
            anyhow::Error::from(broken()).context("/file"),
            library().with_source(broken()).into(),
        ] {
            assert!(is_broken_pipe(&error) && is_fatal(&error), "{error:?}");
            assert_eq!(report("cat", &error), ExitCode::SUCCESS);
        }
        assert!(!is_broken_pipe(&library().into()) && !is_fatal(&library().into()));
    }

    /// Metaservers rely on the exit code to tell that the backup exists.
    #[test]
    fn incomplete_backup_has_its_own_exit_code() {
        assert_eq!(report("backup", &Reported.into()), ExitCode::from(1));
        assert_eq!(report("backup", &Incomplete.into()), ExitCode::from(3));
    }

    #[test]
    fn causes_are_not_repeated() {
        let error = anyhow::anyhow!("no space").context("a.txt: no space");
        assert_eq!(text(&error), "a.txt: no space");
        let error = anyhow::anyhow!("no space").context("a.txt");
        assert_eq!(text(&error), "a.txt: no space");
    }

    #[test]
    fn names_are_not_repeated() {
        let of = |cause: &'static str, context: &'static str| {
            text(&anyhow::anyhow!(cause).context(context))
        };
        assert_eq!(of("/x/wo: no space", "/x/wo"), "/x/wo: no space");
        assert_eq!(of("/wo: no space", "a to /wo"), "a to /wo: no space");
        assert_eq!(of("'/wo': not there", "/wo"), "/wo: not there");
        assert_eq!(of("/wo: a: is a pipe", "a to /wo"), "a to /wo: is a pipe");
        assert_eq!(of("b: is a pipe", "a to /wo"), "a to /wo: b: is a pipe");
        assert_eq!(of("wo: no space", "/x/wo"), "/x/wo: wo: no space");
        assert_eq!(of("/x: no space", "/x/wo"), "/x/wo: /x: no space");
    }
}
