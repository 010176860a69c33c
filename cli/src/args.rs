//! The top-level command line: global flags, the list of subcommands and dispatch.

use crate::commands;
use crate::context::Context;
use crate::context::runtime::{run_client, run_pipe_reader};
use crate::{error, help};
use anyhow::Result;
use clap::error::{ContextKind, ContextValue};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use quarry_common::note;
use std::ffi::OsString;
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

const INTRODUCTION: &str = "\
Quarry, a distributed file system

Examples (paths in the cluster are absolute):
  quarry dev --detach              Start a cluster on this machine
  quarry put -r photos /           Upload a directory
  quarry ls -l /photos             List it
  quarry get /photos/cat.jpg       Download a file to the current directory
  quarry snapshot create /photos   Take a snapshot
  quarry mount mnt                 Use the cluster as a file system
  quarry status                    Show the cluster's health";

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  failure
  2  usage error
  3  a backup was created or restored, but it is incomplete
  4  a precondition of a transaction is false
  5  a transaction or an addition to a counter may or may not have been applied";

/// Quarry, a distributed file system
#[derive(Debug, Parser)]
#[command(
    name = "quarry",
    version,
    propagate_version = true,
    long_about = INTRODUCTION,
    after_long_help = EXIT_CODES
)]
pub struct Arguments {
    /// Client file with the cluster's addresses and your credentials [default: $QUARRY_CLUSTER, or
    /// quarry/client.toml in the XDG config directory]
    #[arg(long, global = true, value_name = "FILE")]
    cluster: Option<PathBuf>,

    /// Print machine-readable JSON
    #[arg(long, global = true)]
    json: bool,

    #[command(subcommand)]
    command: Command,
}

/// Declares the subcommands, which `help` groups by task. Each row has the module, which is also
/// the command's name, its arguments, its folder, and the function that completes what `run` returns:
/// `run_client` for an async command, and `convert::identity` for one that creates its own runtime.
macro_rules! subcommands {
    ($($(#[$condition:meta])? $module:ident::$arguments:ident $(in $($folder:ident)::+)? => $($complete:ident)::+,)*) => {
        #[derive(Debug, Subcommand)]
        enum Command {
            $($(#[$condition])? $arguments(commands::$($($folder::)+)?$module::$arguments),)*
        }

        impl Command {
            fn run(self, cluster: Option<PathBuf>, json: bool) -> ExitCode {
                match self {$(
                    $(#[$condition])?
                    Command::$arguments(arguments) => {
                        quarry_common::wire::origin::set_program(concat!("quarry ", stringify!($module)));
                        let context = Context::new(cluster, json, stringify!($module));
                        finish(&context, $($complete)::+(arguments.run(&context)))
                    }
                )*}
            }
        }
    };
}

subcommands! {
    put::Put in files::transfer => run_pipe_reader,
    get::Get in files::transfer => run_client,
    sync::Sync in files::transfer => run_client,
    check::Check in files::transfer => run_client,
    ls::Ls in files::inspect => run_client,
    tree::Tree in files::inspect => run_client,
    find::Find in files::inspect => run_client,
    stat::Stat in files::inspect => run_client,
    cat::Cat in files::inspect => run_client,
    head::Head in files::inspect => run_client,
    tail::Tail in files::inspect => run_client,
    watch::Watch in files::inspect => run_client,
    checksum::Checksum in files::inspect => run_client,
    mkdir::Mkdir in files::edit => run_client,
    touch::Touch in files::edit => run_client,
    rm::Rm in files::edit => run_client,
    rmdir::Rmdir in files::edit => run_client,
    mv::Mv in files::edit => run_client,
    ln::Ln in files::edit => run_client,
    readlink::Readlink in files::inspect => run_client,
    cp::Cp in files::transfer => run_client,
    append::Append in files::transfer => run_pipe_reader,
    truncate::Truncate in files::edit => run_client,
    chmod::Chmod in files::attributes => run_client,
    chown::Chown in files::attributes => run_client,
    chgrp::Chgrp in files::attributes => run_client,
    acl::Acl in files::attributes => run_client,
    xattr::Xattr in files::attributes => run_client,
    locate::Locate in files::inspect => run_client,
    du::Du in files::inspect => run_client,
    df::Df in files::inspect => run_client,
    txn::Txn in files::coordination => run_pipe_reader,
    counter::Counter in files::coordination => run_client,
    lock::Lock in files::coordination => std::convert::identity,
    snapshot::Snapshot in history => run_client,
    schedule::Schedule in history => run_client,
    undelete::Undelete in history => run_client,
    policy::Policy in files::attributes => run_client,
    convert::Convert in admin::storage => run_client,
    quota::Quota in files::attributes => run_client,
    volume::Volume in files => run_client,
    backup::Backup in history => run_client,
    mirror::Mirror in history => run_client,
    #[cfg(feature = "mount")]
    mount::Mount in files => std::convert::identity,
    #[cfg(feature = "mount")]
    umount::Umount in files => std::convert::identity,
    #[cfg(feature = "mount")]
    cache::Cache in files => run_client,
    #[cfg(feature = "servers")]
    dev::Dev in servers => std::convert::identity,
    #[cfg(feature = "servers")]
    cluster::Cluster in servers => std::convert::identity,
    #[cfg(feature = "servers")]
    metaserver::Metaserver in servers => std::convert::identity,
    #[cfg(feature = "servers")]
    dataserver::Dataserver in servers => std::convert::identity,
    #[cfg(feature = "servers")]
    config::Config in servers => std::convert::identity,
    #[cfg(any(feature = "hdfs", feature = "nbd", feature = "s3"))]
    gateway::Gateway in servers => std::convert::identity,
    #[cfg(feature = "csi")]
    csi::Csi in servers => std::convert::identity,
    status::Status in admin::health => run_client,
    top::Top in admin::health => run_client,
    dashboard::Dashboard in admin::health => run_client,
    doctor::Doctor in admin::health => run_client,
    user::User in admin::access => run_client,
    group::Group in admin::access => run_client,
    machine::Machine in admin::access => run_client,
    whoami::Whoami in admin::access => run_client,
    sessions::Sessions in admin::access => run_client,
    cert::Cert in admin::access => run_client,
    server::Server in admin::access => run_client,
    shard::Shard in admin::storage => run_client,
    keys::Keys in admin::access => run_client,
    upgrade::Upgrade in admin => run_client,
    disk::Disk in admin::storage => run_client,
    what_if::WhatIf in admin::health => run_client,
    pool::Pool in admin::storage => run_client,
    pg::Pg in admin::storage => run_client,
    balance::Balance in admin::storage => run_client,
    scrub::Scrub in admin::health => run_client,
    fsck::Fsck in admin::health => run_client,
    bench::Bench => run_client,
    completions::Completions => run_client,
    man_pages::ManPages => std::convert::identity,
}

impl Arguments {
    /// Parses a command line, which starts with the program's name.
    pub fn from_words(words: &[OsString]) -> Result<Arguments, clap::Error> {
        let root = Arguments::command().about(INTRODUCTION);
        match help::grouped(root).try_get_matches_from(words) {
            Ok(mut matches) => Arguments::from_arg_matches_mut(&mut matches),
            Err(error) => Err(help::with_hints(error, words)),
        }
    }

    /// Runs the command and returns its exit code.
    pub fn run(self) -> ExitCode {
        self.command.run(self.cluster, self.json)
    }
}

/// Handles an invocation as a helper of mount(8) or umount(8).
#[cfg(feature = "mount")]
pub fn mount(
    request: std::result::Result<crate::os::mount_helper::HelperRequest, String>,
) -> ExitCode {
    use crate::os::mount_helper::HelperRequest;
    match request {
        Ok(HelperRequest::Nothing) => ExitCode::SUCCESS,
        Ok(HelperRequest::Run(words)) => match Arguments::try_parse_from(words) {
            Ok(args) => args.run(),
            Err(clap_error) => report_clap_error(&clap_error),
        },
        Err(usage) => error::report("mount", &error::UsageError::new(usage).into()),
    }
}

/// Prints clap's help text or usage error and returns the matching exit code.
pub fn report_clap_error(clap_error: &clap::Error) -> ExitCode {
    let printed = clap_error.print().and_then(|()| std::io::stdout().flush());
    if let (Err(error), false) = (printed, clap_error.use_stderr()) {
        return error::report(
            "help",
            &anyhow::Error::from(error).context("cannot write to standard output"),
        );
    }
    if let Some(variable) = invalid_variable(clap_error) {
        note!("quarry: this value comes from the environment variable {variable}");
    }
    ExitCode::from(clap_error.exit_code() as u8)
}

/// Returns the environment variable that supplied an invalid value. Clap's message names only the
/// flag.
fn invalid_variable(clap_error: &clap::Error) -> Option<String> {
    let Some(ContextValue::String(argument)) = clap_error.get(ContextKind::InvalidArg) else {
        return None;
    };
    let flag = argument.split(' ').next()?;
    let name = flag.strip_prefix("--")?.replace('-', "_").to_uppercase();
    let variable = format!("QUARRY_{name}");
    let is_flag = std::env::args_os().any(|word| word.to_string_lossy().starts_with(flag));
    (!is_flag && std::env::var_os(&variable).is_some()).then_some(variable)
}

fn finish(context: &Context, done: Result<()>) -> ExitCode {
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => error::report(context.command, &error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_definitions_are_consistent() {
        Arguments::command().debug_assert();
    }

    /// `debug_assert` checks this only when debug assertions are on.
    #[test]
    fn short_flags_are_unique() {
        fn check(command: &clap::Command) {
            let mut letters = std::collections::BTreeSet::new();
            for arg in command.get_arguments() {
                for letter in arg.get_short_and_visible_aliases().unwrap_or_default() {
                    let name = command.get_name();
                    assert!(letters.insert(letter), "-{letter} of {name}: {letters:?}");
                }
            }
            command.get_subcommands().for_each(check);
        }
        let mut all = Arguments::command();
        all.build();
        check(&all);
    }

    #[test]
    fn every_command_has_a_help_text() {
        for command in Arguments::command().get_subcommands() {
            assert!(command.get_about().is_some(), "{}", command.get_name());
        }
    }

    #[test]
    fn documented_command_lines_parse() {
        for line in [
            "put -r -j 8 a b /c",
            "put - /c",
            "get -r /a -",
            "get /a",
            "get /a /b . --json",
            "ls -lahRdtrS /a",
            "rm -rf /a /b",
            "mkdir -p /a/b",
            "ln -s a /b",
            "cp -r /a /b",
            "truncate -s 1G /a",
            "chmod u+x,go-w /a",
            "chmod -R 755 /a",
            "chown 1000:100 /a",
            "chown -h -R anna /a",
            "xattr set /a user.k v",
            "xattr get /a user.k",
            "xattr list /a",
            "xattr remove /a user.k",
            "ls --at yesterday /a",
            "get -r --at 2026-11-20T10:00 /a b",
            "du --snapshots /a",
            "rm -r --snapshots /a",
            "schedule add /a --every 1h --keep 24h,7d",
            "schedule add /a --cron=0_2_*_*_* --backup s3://b",
            "schedule add /a --every 1d --backup /b --keep-backups 30d,12m,3y",
            "schedule list",
            "schedule pause /a",
            "schedule run /a 7",
            "undelete /a/b",
            "undelete /a/b --to /c --number 7",
            "undelete list /a",
            "policy get /a",
            "policy set /a undelete=7d",
            "quota set /a --bytes 10T --files 1M",
            "quota set /a --files none",
            "quota list --json",
            "snapshot create /a",
            "snapshot create /a before",
            "snapshot list /a --json",
            "snapshot delete /a one two",
            "snapshot rename /a one two",
            "snapshot hold /a one backup --release",
            "snapshot lock /a one --until 30d",
            "snapshot diff /a one two",
            "snapshot restore /a --at one b --to /c",
            "--cluster f status",
            #[cfg(feature = "mount")]
            "mount --subdir /a --read-only --allow-other --foreground -o timeout=5,ro /mnt",
            #[cfg(feature = "mount")]
            "mount -o ro -o ttl=1 /mnt",
            #[cfg(feature = "mount")]
            "umount --lazy /mnt",
            #[cfg(feature = "servers")]
            "dev --metaservers 3 --dataservers 5 --processes --detach --dir d",
            #[cfg(feature = "servers")]
            "dev kill meta-2",
            #[cfg(feature = "servers")]
            "dev pause data-3 --dir d",
            #[cfg(feature = "servers")]
            "dev resume data-3 --json",
            #[cfg(feature = "servers")]
            "dev start meta-2",
            "backup init --encrypt s3://b/c",
            "backup create /a /b",
            "backup show /b:2026",
            "backup show /b:2026 /a --json",
            "backup restore /b:2026 /a c",
            "backup restore /b quarry://other/a",
            "backup prune --keep 24h,7d --now /b",
            "backup --while-heard prune --keep 7d --directory /a /b",
            "upgrade status --json",
            "upgrade finalize --skip-dataserver 2 --skip-dataserver 4,5",
            "shard add --on 1,2,3",
            "shard move 1 --on 2 --on 4,5",
            "txn list --json",
            "txn -n script",
            "disk list",
            "disk remove 3 --wait --force",
            "what-if --disk 1,2 --server 3 --rack a --rack b",
            "pg list",
            "pool create cold --erasure 6+3",
            "pool list --json",
            "du --stored /a",
            "df --pool cold -h",
            "bench write --size 4G --files 4 --writers 2",
            "bench small --files 100 --size 4K --clients 32",
            "bench meta --clients 1,32,128 --count 1000",
            "user add anna --uid 1000 --gid 100 --gid 4 --admin --out f",
            "user renew anna --out f",
            "user list",
        ] {
            let words = std::iter::once("quarry").chain(line.split(' '));
            if let Err(error) = Arguments::try_parse_from(words) {
                panic!("{line}: {error}");
            }
        }
    }

    #[test]
    fn invalid_command_lines_are_rejected() {
        for line in [
            "",
            "put",
            "get",
            "frobnicate",
            "txn",
            "shard move 1",
            "quota set /a",
            "pool create cold",
            "pool create cold --erasure 6+1",
            "chmod rwx /a",
            "truncate /a",
            "ls --sideways",
            "backup restore /b",
            "backup prune --keep 7x /b",
            "backup prune --directory /a /b",
            "schedule add /a --every 1d --keep-backups 7d",
            "schedule add /a --every 1d --backup /b --keep-backups 7x",
        ] {
            let words =
                std::iter::once("quarry").chain(line.split(' ').filter(|word| !word.is_empty()));
            assert!(Arguments::try_parse_from(words).is_err(), "{line}");
        }
    }
}
