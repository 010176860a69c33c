//! Parses the script of `quarry txn` into preconditions and changes.

use super::path::{RemotePath, escaped};
use super::words::{self, LineError};
use quarry_common::wire::meta::{Destination, Expected, NewMode, Removal, Step};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// Every command: its name, its flags and its usage.
const COMMANDS: [(&str, &str, &str); 10] = [
    ("put", "T", "put [-T] LOCAL... REMOTE"),
    ("mv", "fT", "mv [-T] SOURCE... DESTINATION"),
    ("rm", "rRdf", "rm [-r|-d] [-f] PATH..."),
    ("rmdir", "", "rmdir DIRECTORY..."),
    ("mkdir", "p", "mkdir [-p] DIRECTORY..."),
    ("ln", "sfnT", "ln [-s] [-f] [-T] TARGET LINK"),
    ("counter", "", "counter add PATH N"),
    ("absent", "", "absent PATH..."),
    ("exists", "", "exists PATH..."),
    ("unchanged", "", "unchanged PATH VERSION"),
];

/// The long spellings of the flags.
const LONG_FLAGS: [(&str, char); 7] = [
    ("--recursive", 'r'),
    ("--dir", 'd'),
    ("--force", 'f'),
    ("--parents", 'p'),
    ("--symbolic", 's'),
    ("--no-dereference", 'n'),
    ("--no-target-directory", 'T'),
];

/// One precondition or change. A line with several operands has one for each.
#[derive(Debug, PartialEq)]
pub enum Action {
    /// A precondition.
    Require(Vec<u8>, Expected),
    /// An upload of a local file.
    Put(PathBuf, Destination),
    /// Any other change.
    Step(Step),
}

/// Parses a script. Each action comes with the number of its line. `umask` applies to new directories and counters.
///
/// # Errors
/// The first line that is not a valid command.
pub fn parse(script: &[u8], umask: u16) -> Result<Vec<(usize, Action)>, LineError> {
    let mut all = Vec::new();
    for words::Line { number, words } in words::split(script)? {
        let actions = Command::of(words).and_then(|command| command.actions(umask));
        let actions = actions.map_err(|text| LineError { number, text })?;
        all.extend(actions.into_iter().map(|action| (number, action)));
    }
    Ok(all)
}

/// Parses the amount that is added to a counter.
///
/// # Errors
/// It is not a decimal integer of 64 bits.
pub fn parse_amount(text: &str) -> Result<i64, String> {
    text.trim().parse().map_err(|_| {
        format!(
            "expected a whole number from {} to {}, such as 1 or -5",
            i64::MIN,
            i64::MAX
        )
    })
}

/// One line, split into its name, flags and operands.
struct Command {
    name: &'static str,
    usage: &'static str,
    flags: String,
    operands: Vec<Vec<u8>>,
}

fn remote(word: &[u8]) -> Result<Vec<u8>, String> {
    let path = RemotePath::parse(&OsString::from_vec(word.to_vec()));
    Ok(path.map_err(|error| error.to_string())?.bytes().to_vec())
}

/// The name that a source gets inside a destination directory.
fn last_name(path: &[u8]) -> Option<&[u8]> {
    let name = path
        .rsplit(|byte| *byte == b'/')
        .find(|name| !name.is_empty())?;
    (name != b"." && name != b".." && path != b"-").then_some(name)
}

impl Command {
    fn of(words: Vec<Vec<u8>>) -> Result<Command, String> {
        let mut words = words.into_iter();
        let typed = words.next().unwrap_or_default();
        let known = COMMANDS.iter().find(|(name, ..)| name.as_bytes() == typed);
        let &(name, allowed, usage) = known.ok_or_else(|| {
            let names = COMMANDS.map(|(name, ..)| name).join(", ");
            format!(
                "unknown command '{}': expected one of {names}",
                escaped(&typed)
            )
        })?;
        let mut flags = String::new();
        let mut operands = Vec::new();
        while let Some(word) = words.next() {
            match word.as_slice() {
                b"--" => operands.extend(&mut words),
                [b'-', first, ..] if !first.is_ascii_digit() => {
                    let long = LONG_FLAGS.iter().find(|(long, _)| long.as_bytes() == word);
                    let letters =
                        long.map_or_else(|| escaped(&word[1..]), |(_, short)| short.to_string());
                    if !letters.chars().all(|letter| allowed.contains(letter)) {
                        return Err(format!(
                            "unknown option '{}': expected '{usage}'",
                            escaped(&word)
                        ));
                    }
                    flags.push_str(&letters);
                }
                _ => operands.push(word),
            }
        }
        Ok(Command {
            name,
            usage,
            flags,
            operands,
        })
    }

    fn has(&self, letters: &str) -> bool {
        self.flags.chars().any(|flag| letters.contains(flag))
    }

    /// One action for each operand.
    fn each(&self, action: impl Fn(Vec<u8>) -> Action) -> Result<Vec<Action>, String> {
        let paths = self.operands.iter();
        paths.map(|word| remote(word).map(&action)).collect()
    }

    /// One action for each source. As in the command of the same name, a directory receives the sources.
    fn each_source(
        &self,
        sources: &[Vec<u8>],
        destination: &[u8],
        action: impl Fn(&[u8], Destination) -> Result<Action, String>,
    ) -> Result<Vec<Action>, String> {
        let mut path = remote(destination)?;
        let is_exact = self.has("Tn");
        if sources.len() > 1 {
            if is_exact {
                return Err("-T takes one source".to_owned());
            }
            // The slash makes anything but a directory an error.
            path.extend((!path.ends_with(b"/")).then_some(b'/'));
        }
        let mut names = BTreeSet::new();
        let mut actions = Vec::new();
        for source in sources {
            let name = last_name(source).filter(|_| !is_exact);
            if let Some(name) = name
                && !names.insert(name)
            {
                return Err(format!("two sources have the name '{}'", escaped(name)));
            }
            let to = Destination {
                path: path.clone(),
                name_in_directory: name.map(<[u8]>::to_vec),
            };
            actions.push(action(source, to)?);
        }
        Ok(actions)
    }

    fn actions(&self, umask: u16) -> Result<Vec<Action>, String> {
        let force = self.has("f");
        let remove = |what| self.each(|path| Action::Step(Step::Remove { path, what, force }));
        match (self.name, self.operands.as_slice()) {
            ("put", [sources @ .., to]) if !sources.is_empty() => {
                self.each_source(sources, to, |local, to| match local {
                    b"" => Err("empty name: expected the path of a local file".to_owned()),
                    _ => Ok(Action::Put(OsString::from_vec(local.to_vec()).into(), to)),
                })
            }
            ("mv", [sources @ .., to]) if !sources.is_empty() => {
                self.each_source(sources, to, |from, to| {
                    let from = remote(from)?;
                    Ok(Action::Step(Step::Rename { from, to }))
                })
            }
            ("ln", [targets @ .., to]) if !targets.is_empty() => {
                self.each_source(targets, to, |target, to| {
                    Ok(Action::Step(if self.has("s") {
                        let target = target.to_vec();
                        Step::Symlink { target, to, force }
                    } else {
                        let existing = remote(target)?;
                        Step::Link {
                            existing,
                            to,
                            force,
                        }
                    }))
                })
            }
            ("rm", [_, ..]) if self.has("rR") => remove(Removal::Tree),
            ("rm", [_, ..]) if self.has("d") => remove(Removal::FileOrEmptyDirectory),
            ("rm", [_, ..]) => remove(Removal::File),
            ("rmdir", [_, ..]) => remove(Removal::EmptyDirectory),
            ("mkdir", [_, ..]) => self.each(|path| {
                Action::Step(Step::Mkdir {
                    path,
                    mode: NewMode { bits: 0o777, umask },
                    parents: self.has("p"),
                })
            }),
            ("counter", [add, path, amount]) if add == b"add" => {
                let amount = escaped(amount);
                let parsed = parse_amount(&amount);
                Ok(vec![Action::Step(Step::Add {
                    path: remote(path)?,
                    amount: parsed.map_err(|why| format!("invalid amount '{amount}': {why}"))?,
                    mode: NewMode { bits: 0o666, umask },
                })])
            }
            ("absent", [_, ..]) => self.each(|path| Action::Require(path, Expected::Absent)),
            ("exists", [_, ..]) => self.each(|path| Action::Require(path, Expected::Exists)),
            ("unchanged", [path, version]) => {
                let version = String::from_utf8_lossy(version).parse();
                let version = version.map_err(|error: quarry_common::Error| error.text)?;
                Ok(vec![Action::Require(
                    remote(path)?,
                    Expected::Unchanged(version),
                )])
            }
            _ => Err(format!("wrong operands: expected '{}'", self.usage)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to(path: &str, name: Option<&str>) -> Destination {
        Destination {
            path: path.into(),
            name_in_directory: name.map(Into::into),
        }
    }

    #[test]
    fn lines_become_actions_with_their_numbers() {
        let script =
            "put a/x y /d\n\nln -sfn ../t quarry:///l\nrm /a --force -r\ncounter add /c -2\n";
        let symlink = Step::Symlink {
            target: "../t".into(),
            to: to("/l", None),
            force: true,
        };
        let remove = Step::Remove {
            path: "/a".into(),
            what: Removal::Tree,
            force: true,
        };
        let add = Step::Add {
            path: "/c".into(),
            amount: -2,
            mode: NewMode {
                bits: 0o666,
                umask: 0o22,
            },
        };
        let expected = [
            (1, Action::Put("a/x".into(), to("/d/", Some("x")))),
            (1, Action::Put("y".into(), to("/d/", Some("y")))),
            (3, Action::Step(symlink)),
            (4, Action::Step(remove)),
            (5, Action::Step(add)),
        ];
        assert_eq!(parse(script.as_bytes(), 0o22).unwrap(), expected);
    }

    #[test]
    fn a_mistake_names_its_line_and_its_cause() {
        for (line, part) in [
            ("cp /a /b", "unknown command 'cp'"),
            ("put a", "put [-T] LOCAL... REMOTE"),
            ("put -r a /b", "unknown option '-r'"),
            ("put a/x b/x /d", "two sources have the name 'x'"),
            ("mv a /b", "absolute"),
            ("mv -T /a /b /c", "one source"),
            ("rm", "rm [-r|-d]"),
            ("unchanged /a", "unchanged PATH VERSION"),
            ("unchanged /a null", "quarry stat"),
            ("counter add /a 1.5", "whole number"),
        ] {
            let error = parse(format!("mkdir /d\n{line}").as_bytes(), 0).unwrap_err();
            assert!(
                error.number == 2 && error.text.contains(part),
                "{line}: {error}"
            );
        }
    }
}
