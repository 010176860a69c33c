//! Renders the manual's command reference from the definitions that also produce `--help`.

use crate::args::Arguments;
use clap::{Arg, Command, CommandFactory};
use std::path::{Path, PathBuf};

const PAGE: &str = "docs/reference/commands.md";

const UPDATE: &str = "run the tests of quarry-cli with QUARRY_UPDATE_REFERENCE=1";

fn page() -> String {
    let mut root = Arguments::command().disable_help_subcommand(true);
    root.build();
    let mut text = format!(
        "# Command reference\n\n<!-- Generated from the help texts. To update it, {UPDATE}. -->\n\n{}\
         Every command accepts `--help`, `--version` and these options:\n\n{}",
        description(&root),
        arguments(&root, None)
    );
    for (heading, commands) in crate::help::groups(&root) {
        text += &format!("| {heading} | Purpose |\n| --- | --- |\n");
        for command in commands {
            let name = command.get_name();
            let about = inline(&command.get_about().unwrap_or_default().to_string());
            text += &format!("| [{name}](#quarry-{name}) | {about} |\n");
        }
        text += "\n";
    }
    text += &sections(&root, "quarry", "##");
    format!("{}\n", text.trim_end())
}

fn visible(parent: &Command) -> impl Iterator<Item = &Command> {
    parent.get_subcommands().filter(|one| !one.is_hide_set())
}

/// One section for each command below `parent`, which is typed as `prefix`.
fn sections(parent: &Command, prefix: &str, heading: &str) -> String {
    let mut text = String::new();
    for command in visible(parent) {
        let name = format!("{prefix} {}", command.get_name());
        text += &format!("{heading} {name}\n\n");
        let usage = command.clone().render_usage().to_string();
        for line in usage.trim_start_matches("Usage:").lines() {
            text += &format!("`{}`\n\n", line.trim());
        }
        text += &description(command);
        for alias in command.get_visible_aliases() {
            text += &format!("Alias: `{prefix} {alias}`.\n\n");
        }
        text += &arguments(command, Some(parent));
        text += &sections(command, &name, "###");
    }
    text
}

/// The long help as paragraphs. Indented lines are examples or tables, and keep their layout.
fn description(command: &Command) -> String {
    let about = command.get_long_about().or(command.get_about());
    let after = command.get_after_long_help().or(command.get_after_help());
    let help = format!(
        "{}\n\n{}",
        about.unwrap_or_default(),
        after.unwrap_or_default()
    );
    let is_indented = |line: &str| line.starts_with("  ");
    let mut text = String::new();
    for paragraph in help.split("\n\n") {
        let lines: Vec<&str> = paragraph.lines().collect();
        for run in lines.chunk_by(|a, b| is_indented(a) == is_indented(b)) {
            let run = run.join("\n");
            text += &match run.strip_prefix("  ") {
                Some(block) => format!("```text\n{}\n```\n\n", block.replace("\n  ", "\n")),
                None => format!("{}\n\n", inline(&run)),
            };
        }
    }
    text
}

/// A table of a command's arguments, without those that it inherits.
fn arguments(command: &Command, parent: Option<&Command>) -> String {
    let is_listed = |arg: &&Arg| {
        let mut above = parent.into_iter().flat_map(Command::get_arguments);
        let is_inherited = arg.is_global_set() && above.any(|one| one.get_id() == arg.get_id());
        !is_inherited && !arg.is_hide_set() && !matches!(arg.get_long(), Some("help" | "version"))
    };
    let mut listed: Vec<&Arg> = command.get_arguments().filter(is_listed).collect();
    if listed.is_empty() {
        return String::new();
    }
    listed.sort_by_key(|arg| !arg.is_positional());
    let rows: String = listed.into_iter().map(row).collect();
    format!("| Argument | Description |\n| --- | --- |\n{rows}\n")
}

fn row(arg: &Arg) -> String {
    let short = arg.get_short().filter(|_| arg.get_long().is_some());
    let mut names = Vec::from_iter(short.map(|letter| format!("-{letter}")));
    names.push(arg.to_string());
    let letters = arg.get_visible_short_aliases().unwrap_or_default();
    names.extend(letters.iter().map(|letter| format!("-{letter}")));
    let aliases = arg.get_visible_aliases().unwrap_or_default();
    names.extend(aliases.iter().map(|alias| format!("--{alias}")));

    let help = arg.get_long_help().or(arg.get_help());
    let help = help.unwrap_or_default().to_string();
    let mut parts: Vec<String> = help.split("\n\n").map(inline).collect();
    if arg.get_action().takes_values() {
        for value in arg.get_possible_values() {
            if !value.is_hide_set() && !arg.is_hide_possible_values_set() {
                let help = value.get_help().map(|help| format!(": {help}"));
                parts.push(code(value.get_name()) + &inline(&help.unwrap_or_default()));
            }
        }
        let defaults = arg.get_default_values().iter();
        let defaults = Vec::from_iter(defaults.map(|value| value.to_string_lossy())).join(",");
        if !defaults.is_empty() && !arg.is_hide_default_value_set() {
            parts.push(format!("Default: {}", code(&defaults)));
        }
    }
    if let Some(variable) = arg.get_env() {
        parts.push(format!("Environment: `{}`", variable.display()));
    }
    format!("| {} | {} |\n", code(&names.join(", ")), parts.join("<br>"))
}

/// Code in a table's cell.
fn code(text: &str) -> String {
    format!("`{}`", text.replace('|', "\\|"))
}

/// Joins lines, and escapes what Markdown would interpret.
fn inline(text: &str) -> String {
    let mut escaped = String::new();
    for letter in Vec::from_iter(text.split_whitespace()).join(" ").chars() {
        // An underscore inside a word is no emphasis, and stays searchable.
        let is_emphasis = letter == '_' && !escaped.ends_with(char::is_alphanumeric);
        let is_link = letter == '(' && escaped.ends_with(']');
        if is_emphasis || is_link || "\\`*<|~$#".contains(letter) {
            escaped.push('\\');
        }
        escaped.push(letter);
    }
    escaped
}

#[test]
fn markup_in_help_texts_is_escaped() {
    assert_eq!(
        inline("<X> a|b\n *.c [d](e) F_G"),
        r"\<X> a\|b \*.c [d]\(e) F_G"
    );
}

#[test]
fn the_command_reference_is_current() {
    let expected = page();
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    if std::env::var_os("QUARRY_UPDATE_REFERENCE").is_some_and(|value| value == "1") {
        // The scripts run the tests in a copy of the checkout.
        let checkout = std::env::var_os("QUARRY_CHECKOUT").map_or(sources, PathBuf::from);
        std::fs::write(checkout.join(PAGE), expected).unwrap();
        return;
    }
    let stored = std::fs::read_to_string(sources.join(PAGE)).unwrap_or_default();
    let first = stored.lines().zip(expected.lines()).find(|(a, b)| a != b);
    assert!(
        stored == expected,
        "{PAGE} is out of date: {UPDATE}; first difference: {first:#?}"
    );
}
