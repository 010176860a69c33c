//! Writes logs and messages to standard error. If a write fails, the text is dropped and the process continues.

use std::io::{IsTerminal, Write};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

/// The environment variable with the log filter, such as `info,quarry_common::net=debug`.
pub const LOG_VARIABLE: &str = "QUARRY_LOG";

/// s3s logs every refused request as an error, and signatures at debug level. It is on only if the variable names it.
const S3S_OFF: &str = "s3s=off";

/// Prints a line to standard error. Unlike `eprintln!`, it does not panic if the line cannot be written.
#[doc(hidden)]
#[macro_export]
macro_rules! note {
    ($($format:tt)+) => {
        $crate::telemetry::write_stderr(&(::std::format!($($format)+) + "\n"))
    };
}

/// Writes to standard error. A failure is ignored, because there is nowhere left to report it.
#[doc(hidden)]
pub fn write_stderr(text: &str) {
    std::io::stderr().write_all(text.as_bytes()).ok();
}

/// Makes a write beyond the file size limit fail with `EFBIG`, instead of killing the process with SIGXFSZ.
#[doc(hidden)]
pub fn survive_file_size_limit() {
    // Child processes would inherit `SIG_IGN`, but they do not inherit a handler.
    extern "C" fn ignore(_: libc::c_int) {}
    let handler = ignore as *const () as libc::sighandler_t;
    // SAFETY: the handler does nothing, so it is async-signal-safe.
    unsafe {
        if libc::signal(libc::SIGXFSZ, handler) == libc::SIG_IGN {
            libc::signal(libc::SIGXFSZ, libc::SIG_IGN);
        }
    }
}

/// Starts logging at level `info`, unless `QUARRY_LOG` overrides that. With `json`, each line is an object. Otherwise it
/// is text, with colours on a terminal. Later calls have no effect.
pub fn init(json: bool) {
    init_from(json, LevelFilter::INFO);
}

/// Like [`init`], with `usual` as the default level.
pub fn init_from(json: bool, usual: LevelFilter) {
    // openraft logs an error at each read barrier while a member is down. The metaserver logs fatal errors itself.
    let quiet = format!("{usual},openraft=off,{S3S_OFF}");
    let named = std::env::var(LOG_VARIABLE).unwrap_or_default();
    let asked = if named.is_empty() {
        Ok(EnvFilter::new(&quiet))
    } else {
        EnvFilter::builder()
            .with_default_directive(usual.into())
            .parse(format!("{S3S_OFF},{named}"))
    };
    let (filter, problem) = match asked {
        Ok(filter) => (filter, None),
        Err(error) => (EnvFilter::new(&quiet), Some(error)),
    };
    let logger = tracing_subscriber::fmt()
        // The logger would report a failed write with `eprintln!`, which panics.
        .log_internal_errors(false)
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(!json && std::io::stderr().is_terminal());
    let started = if json { logger.json().try_init() } else { logger.try_init() };
    if started.is_err() {
        return;
    }
    if let Some(error) = problem {
        tracing::warn!("invalid {LOG_VARIABLE} ({error}): logging at level {usual} and above");
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn starting_twice_is_harmless() {
        super::init(false);
        super::init(true);
    }
}
