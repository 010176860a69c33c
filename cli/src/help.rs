//! The top-level help, with the commands grouped by task, and the hints for commands that other tools have.

use clap::Command;
use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use std::ffi::OsString;

/// The headings of `quarry --help` and their commands. A build lists only those that it has.
const GROUPS: &[(&str, &str)] = &[
    ("Upload and download", "put get sync check append"),
    ("Browse", "ls tree find stat readlink du df watch"),
    ("Read files", "cat head tail checksum"),
    ("Change files", "mkdir cp mv rm rmdir ln touch truncate"),
    (
        "Permissions and limits",
        "chmod chown chgrp acl xattr quota policy",
    ),
    (
        "Protect and restore",
        "undelete snapshot backup schedule mirror",
    ),
    ("Mount and connect", "mount umount cache gateway volume csi"),
    ("Coordinate programs", "txn counter lock"),
    (
        "Run servers",
        "dev cluster metaserver dataserver config upgrade",
    ),
    (
        "Check health",
        "status top doctor dashboard what-if scrub fsck bench",
    ),
    (
        "Users and security",
        "whoami user group machine sessions cert keys server",
    ),
    (
        "Manage storage",
        "disk pool pg balance convert shard locate",
    ),
    ("Shell and manual", "completions man-pages"),
];

/// Words that people try as commands, and what to run instead.
const HINTS: &[(&str, &str)] = &[
    (
        "upload push",
        "to upload files, run 'quarry put LOCAL REMOTE'",
    ),
    (
        "download fetch pull",
        "to download files, run 'quarry get REMOTE [LOCAL]'",
    ),
    (
        "delete del remove unlink",
        "to delete files, run 'quarry rm PATH'",
    ),
    (
        "restore recover",
        "to restore a deleted file, run 'quarry undelete PATH'",
    ),
    (
        "restore recover",
        "to restore from a snapshot, run 'quarry snapshot restore'",
    ),
    (
        "restore recover",
        "to restore from a backup, run 'quarry backup restore'",
    ),
    (
        "health info",
        "to see the cluster's health, run 'quarry status'",
    ),
    (
        "health",
        "to find the cause of a problem, run 'quarry doctor'",
    ),
    ("version", "to see the version, run 'quarry --version'"),
    ("list dir", "to list a directory, run 'quarry ls PATH'"),
    (
        "copy",
        "to copy within the cluster, run 'quarry cp FROM TO'",
    ),
    (
        "move rename",
        "to move or rename files, run 'quarry mv FROM TO'",
    ),
];

/// The headings, each with the commands of `root` that belong under it.
pub fn groups(root: &Command) -> impl Iterator<Item = (&'static str, Vec<&Command>)> {
    GROUPS.iter().map(|(heading, names)| {
        let commands = names
            .split(' ')
            .filter_map(|name| root.find_subcommand(name));
        (*heading, commands.collect())
    })
}

/// Replaces clap's single list of commands with the groups.
pub fn grouped(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let mut page =
        format!("{{about}}\n\n{{usage-heading}} {{usage}}\n\n{header}Commands:{header:#}\n");
    for (heading, commands) in groups(&root) {
        let names = Vec::from_iter(commands.into_iter().map(Command::get_name)).join(", ");
        page += &format!("  {heading:<24}{literal}{names}{literal:#}\n");
    }
    page += &format!(
        "\nRun 'quarry help COMMAND' for details.\n\n{header}Options:{header:#}\n{{options}}{{after-help}}"
    );
    root.help_template(page)
}

/// Points an unknown top-level command to the one with that meaning. Clap goes by spelling, and would suggest `undelete`
/// for `delete`.
pub fn with_hints(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidSubcommand) else {
        return error;
    };
    let commands = || GROUPS.iter().flat_map(|(_, names)| names.split(' '));
    let mut before = words.iter().take_while(|word| *word != typed.as_str());
    let is_nested = before.any(|word| commands().any(|name| word == name));
    let typed = typed.to_lowercase();
    let hints = HINTS
        .iter()
        .filter(|(words, _)| words.split(' ').any(|word| word == typed));
    let hints: Vec<StyledStr> = hints.map(|(_, hint)| (*hint).into()).collect();
    if error.kind() == ErrorKind::InvalidSubcommand && !is_nested && !hints.is_empty() {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(hints));
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Arguments;
    use clap::CommandFactory;

    fn message(line: &str) -> String {
        let words = Vec::from_iter(line.split(' ').map(Into::into));
        Arguments::from_words(&words).unwrap_err().to_string()
    }

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let root = Arguments::command();
        let listed = groups(&root).flat_map(|(_, commands)| commands);
        let mut listed = Vec::from_iter(listed.map(Command::get_name));
        let mut all = Vec::from_iter(root.get_subcommands().map(Command::get_name));
        listed.sort_unstable();
        all.sort_unstable();
        assert_eq!(listed, all);
    }

    #[test]
    fn the_help_shows_examples_before_the_groups() {
        for line in ["quarry", "quarry -h", "quarry --help", "quarry help"] {
            let help = message(line);
            let (examples, _) = help.split_once("Upload and download").unwrap();
            assert!(examples.contains("quarry put "), "{help}");
        }
        assert!(!message("quarry snapshot --help").contains("Upload and download"));
    }

    #[test]
    fn commands_of_other_tools_point_to_ours() {
        for (line, hint) in [
            ("quarry upload a /b", "quarry put"),
            ("quarry --json Download /a", "quarry get"),
            ("quarry delete -r /a", "quarry rm"),
            ("quarry restore", "quarry snapshot restore"),
            ("quarry health", "quarry status"),
            ("quarry version", "quarry --version"),
            ("quarry snapshto", "'snapshot'"),
        ] {
            assert!(message(line).contains(hint), "{}", message(line));
        }
        assert!(!message("quarry delete /a").contains("undelete"));
        assert!(!message("quarry user delete anna").contains("quarry rm"));
    }
}
