//! The scale rig: real metaservers under hollow dataservers and clients. `docs/internals/rig.md` describes the method.

#![allow(clippy::print_stdout, clippy::print_stderr)]

mod calibrate;
mod clients;
mod dial_queue;
mod hosts;
mod meter;
mod namespace;
mod process;
mod relay;
mod rig;
mod scenarios;
mod site;

use anyhow::{Result, bail};
use clap::Parser;
use quarry_allocator as _;
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};
use tracing::level_filters::LevelFilter;

/// Measure real metaservers under the load of a large site
#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    setup: site::Setup,
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Run scenarios with hollow dataservers and clients
    Run(scenarios::Args),
    /// Compare hollow dataservers with real ones on tmpfs
    Calibrate(calibrate::Args),
    /// Measure metaservers with a very large namespace
    Namespace(namespace::Args),
}

async fn run(cli: Cli) -> Result<()> {
    match cli.command {
        Command::Run(args) => scenarios::run(&cli.setup, args).await,
        Command::Calibrate(args) => calibrate::run(&cli.setup, args).await,
        Command::Namespace(args) => namespace::run(&cli.setup, args).await,
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let cli = Cli::parse();
    quarry_common::telemetry::init_from(false, LevelFilter::ERROR);
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;
    // Dropping the run kills its servers and removes its directory.
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        outcome = Box::pin(run(cli)) => outcome,
        _ = tokio::signal::ctrl_c() => bail!("interrupted"),
        _ = terminate.recv() => bail!("terminated"),
    }
}
