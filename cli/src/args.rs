//! The top-level command line: global flags, the list of subcommands and dispatch.

use crate::commands;
use crate::context::{Context, runtime};
use crate::error;
use anyhow::Result;
use clap::error::{ContextKind, ContextValue};
use clap::{Parser, Subcommand};
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

/// Quarry, a distributed file system
///
/// Paths in the cluster are absolute, such as /home/anna/file. To get started, run
/// 'quarry dev', which starts a cluster on this machine.
///
/// Exit codes:
///   0  success
///   1  failure
///   2  usage error
///   3  a backup was created, but some files could not be read
#[derive(Debug, Parser)]
#[command(
    name = "quarry",
    version,
    propagate_version = true,
    verbatim_doc_comment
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

#[derive(Debug, Subcommand)]
enum Command {
    #[cfg(feature = "servers")]
    Dev(commands::dev::Dev),
    #[cfg(feature = "servers")]
    Cluster(commands::cluster::Cluster),
    #[cfg(feature = "servers")]
    Metaserver(commands::metaserver::Metaserver),
    #[cfg(feature = "servers")]
    Dataserver(commands::dataserver::Dataserver),
    #[cfg(feature = "servers")]
    Config(commands::config::Config),
    User(commands::user::User),
    Cert(commands::cert::Cert),
    Group(commands::group::Group),
    Whoami(commands::whoami::Whoami),
    Server(commands::server::Server),
    Put(commands::put::Put),
    Get(commands::get::Get),
    Ls(commands::ls::Ls),
    Stat(commands::stat::Stat),
    Cat(commands::cat::Cat),
    Mkdir(commands::mkdir::Mkdir),
    Rm(commands::rm::Rm),
    Rmdir(commands::rmdir::Rmdir),
    Mv(commands::mv::Mv),
    Ln(commands::ln::Ln),
    Cp(commands::cp::Cp),
    Append(commands::append::Append),
    Truncate(commands::truncate::Truncate),
    Chmod(commands::chmod::Chmod),
    Chown(commands::chown::Chown),
    Xattr(commands::xattr::Xattr),
    Locate(commands::locate::Locate),
    Du(commands::du::Du),
    Snapshot(commands::snapshot::Snapshot),
    Schedule(commands::schedule::Schedule),
    Undelete(commands::undelete::Undelete),
    Policy(commands::policy::Policy),
    Backup(commands::backup::Backup),
    #[cfg(feature = "mount")]
    Mount(commands::mount::Mount),
    #[cfg(feature = "mount")]
    Umount(commands::umount::Umount),
    Status(commands::status::Status),
    Upgrade(commands::upgrade::Upgrade),
    Disk(commands::disk::Disk),
    Pg(commands::pg::Pg),
    Keys(commands::keys::Keys),
    Bench(commands::bench::Bench),
}

/// Runs the selected subcommand. The listed variants are async client commands; the others create
/// their own runtime.
macro_rules! dispatch {
    ($command:expr, $context:ident, $($variant:ident => $word:literal),* $(,)?) => {
        match $command {
            #[cfg(feature = "servers")]
            Command::Dev(args) => { let $context = $context("dev"); finish(&$context, args.run(&$context)) }
            #[cfg(feature = "servers")]
            Command::Cluster(args) => { let $context = $context("cluster"); finish(&$context, args.run(&$context)) }
            #[cfg(feature = "servers")]
            Command::Metaserver(args) => { let $context = $context("metaserver"); finish(&$context, args.run(&$context)) }
            #[cfg(feature = "servers")]
            Command::Dataserver(args) => { let $context = $context("dataserver"); finish(&$context, args.run(&$context)) }
            #[cfg(feature = "servers")]
            Command::Config(args) => { let $context = $context("config"); finish(&$context, args.run(&$context)) }
            #[cfg(feature = "mount")]
            Command::Mount(args) => { let $context = $context("mount"); finish(&$context, args.run(&$context)) }
            #[cfg(feature = "mount")]
            Command::Umount(args) => { let $context = $context("umount"); finish(&$context, args.run(&$context)) }
            $(Command::$variant(args) => { let $context = $context($word); finish(&$context, runtime::run_client(args.run(&$context))) })*
        }
    };
}

impl Arguments {
    /// Runs the command and returns its exit code.
    pub fn run(self) -> ExitCode {
        let Arguments {
            cluster,
            json,
            command,
        } = self;
        let context = |word| Context::new(cluster, json, word);
        dispatch!(command, context,
            User => "user", Put => "put", Get => "get", Ls => "ls", Stat => "stat", Cat => "cat",
            Cert => "cert", Mkdir => "mkdir", Rm => "rm", Rmdir => "rmdir", Mv => "mv", Ln => "ln", Cp => "cp",
            Group => "group", Whoami => "whoami", Server => "server",
            Append => "append", Truncate => "truncate", Chmod => "chmod", Chown => "chown",
            Xattr => "xattr", Locate => "locate", Du => "du", Snapshot => "snapshot", Schedule => "schedule", Undelete => "undelete",
            Policy => "policy", Backup => "backup", Status => "status", Disk => "disk", Pg => "pg", Keys => "keys",
            Upgrade => "upgrade",
            Bench => "bench",
        )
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
        eprintln!("quarry: this value comes from the environment variable {variable}");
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
    use clap::CommandFactory;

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
            "disk list",
            "pg list",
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
            "put a",
            "frobnicate",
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
