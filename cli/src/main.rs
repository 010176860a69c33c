//! The `quarry` command: one binary for the servers, the mount and all client tools.
//!
//! `args` dispatches to `commands`, which build on `files`, `output`, `parse` and `os`. The crate `quarry-command` has
//! what every command needs, `quarry-admin` the health model, `quarry-deploy` the set-up of servers, and `quarry-bench`
//! the load generators.

mod args;
mod commands;
#[cfg(test)]
#[cfg(all(feature = "servers", feature = "mount"))]
#[cfg(all(feature = "hdfs", feature = "nbd", feature = "s3"))]
mod examples;
mod files;
mod help;
mod os;
mod output;
mod parse;
#[cfg(test)]
#[cfg(all(feature = "servers", feature = "mount"))]
#[cfg(all(feature = "hdfs", feature = "nbd", feature = "s3"))]
mod reference;

use quarry_command::{context, error};
use std::process::ExitCode;

#[cfg(feature = "servers")]
use quarry_allocator as _;

fn main() -> ExitCode {
    quarry_common::task::abort_on_panic();
    quarry_common::telemetry::survive_file_size_limit();
    let words: Vec<_> = std::env::args_os().collect();
    #[cfg(feature = "mount")]
    if let Some(request) = os::mount_helper::parse(&words) {
        return args::mount(request);
    }
    match args::Arguments::from_words(&words) {
        Ok(args) => args.run(),
        Err(clap_error) => args::report_clap_error(&clap_error),
    }
}
