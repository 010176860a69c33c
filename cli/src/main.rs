//! The `quarry` command: one binary for the servers, the mount and all client tools.
//!
//! `args` dispatches to `commands`, which build on `files`, `output`, `parse` and `os`. The crate `quarry-command` has
//! what every command needs, `quarry-admin` the health model, `quarry-deploy` the set-up of servers, and `quarry-bench`
//! the load generators.

mod args;
mod commands;
mod files;
mod os;
mod output;
mod parse;
#[cfg(test)]
#[cfg(all(feature = "servers", feature = "mount"))]
#[cfg(all(feature = "hdfs", feature = "nbd", feature = "s3"))]
mod reference;

use clap::Parser;
use quarry_command::{context, error};
use std::process::ExitCode;

/// With glibc's allocator a metaserver creates 10 to 20% fewer files per second in the same memory.
#[cfg(feature = "servers")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    quarry_common::task::abort_on_panic();
    quarry_common::telemetry::survive_file_size_limit();
    #[cfg(feature = "mount")]
    if let Some(request) = os::mount_helper::parse(&std::env::args_os().collect::<Vec<_>>()) {
        return args::mount(request);
    }
    match args::Arguments::try_parse() {
        Ok(args) => args.run(),
        Err(clap_error) => args::report_clap_error(&clap_error),
    }
}
