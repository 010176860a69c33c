//! Checks that every command line in the manual parses, including those that no test can run.

use crate::args::Arguments;
use clap::CommandFactory;
use clap::error::ErrorKind;
use std::fs;
use std::path::{Path, PathBuf};

fn pages(path: PathBuf) -> Vec<PathBuf> {
    match fs::read_dir(&path) {
        Ok(entries) => entries
            .flat_map(|entry| pages(entry.unwrap().path()))
            .collect(),
        Err(_) if path.extension().is_some_and(|extension| extension == "md") => vec![path],
        Err(_) => Vec::new(),
    }
}

/// The lines of the `sh` blocks, and those of the `console` blocks that have a prompt.
fn shell_lines(page: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for block in page.replace("\\\n", " ").split("```").skip(1).step_by(2) {
        if let Some(script) = block.strip_prefix("sh\n") {
            lines.extend(script.lines().map(str::to_owned));
        } else if let Some(session) = block.strip_prefix("console\n") {
            let split = session.lines().filter_map(|line| line.split_once(' '));
            let prompted = split.filter(|(prompt, _)| prompt.ends_with(['$', '#']));
            lines.extend(prompted.map(|(_, command)| command.to_owned()));
        }
    }
    lines
}

/// The words of each simple command in a line, without quotes and redirections.
fn commands(line: &str) -> Vec<Vec<String>> {
    let mut commands = vec![vec![String::new()]];
    let mut quote = None;
    for c in line.chars() {
        let words = commands.last_mut().unwrap();
        let word = words.last_mut().unwrap();
        match (quote, c) {
            (Some(open), _) if c == open => quote = None,
            (None, '\'' | '"') => quote = Some(c),
            (None, '#') if word.is_empty() => break,
            (None, ' ') => words.push(String::new()),
            (None, '|' | '&' | ';' | '(' | ')' | '<' | '>') => {
                if c == '>' && word == "2" {
                    word.clear();
                }
                commands.push(vec![String::new()]);
            }
            _ => word.push(c),
        }
    }
    for words in &mut commands {
        words.retain(|word| !word.is_empty());
        let is_prefix = |word: &&String| {
            word.contains('=')
                || ["if", "until", "while", "do", "then", "!"].contains(&word.as_str())
        };
        let prefix = words.iter().take_while(is_prefix).count();
        words.drain(..prefix);
    }
    commands
}

#[test]
fn the_manual_uses_only_commands_and_flags_that_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut parser = Arguments::command();
    let (mut checked, mut wrong) = (0, Vec::new());
    for page in ["README.md", "docs"]
        .map(|name| pages(root.join(name)))
        .concat()
    {
        for line in shell_lines(&fs::read_to_string(&page).unwrap()) {
            for words in commands(&line) {
                if words.first().is_none_or(|program| program != "quarry") {
                    continue;
                }
                checked += 1;
                // Other errors come from placeholders and shell variables.
                if let Err(error) = parser.try_get_matches_from_mut(&words)
                    && let ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand = error.kind()
                {
                    wrong.push(format!("{}: {line}: {error}", page.display()));
                }
            }
        }
    }
    assert!(checked > 300, "only {checked} commands were found");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
