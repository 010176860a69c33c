//! The `quarry` command: one binary for every role and every tool.

mod args;
mod commands;
mod context;
mod error;
mod files;
mod os;
mod output;
mod parse;
#[cfg(feature = "servers")]
mod server;

use clap::Parser;
use std::process::ExitCode;

/// (Measured: with the allocator of glibc a metaserver makes a tenth to a fifth fewer files a second, in as much memory.)
#[cfg(feature = "servers")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    quarry_common::task::abort_on_panic();
    #[cfg(feature = "mount")]
    if let Some(asked) = os::mount_helper::asked(&std::env::args_os().collect::<Vec<_>>()) {
        return args::mount(asked);
    }
    match args::Arguments::try_parse() {
        Ok(args) => args.run(),
        Err(said) => args::say(&said),
    }
}
