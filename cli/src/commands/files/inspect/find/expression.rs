//! Parses the command line of `quarry find`, which has the grammar of find(1).

use super::condition::{Clock, Condition, DAY, MINUTE};
use crate::error::UsageError;
use crate::parse::path::{RemotePath, escaped};
use crate::parse::pattern::Pattern;
use crate::parse::value;
use anyhow::Result;
use quarry_common::time::Nanos;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

/// The deepest nesting of parentheses and negations. It bounds the recursion.
const NESTING_MAX: usize = 100;

/// An expression that is evaluated for each entry.
pub enum Expression {
    All(Vec<Expression>),
    Any(Vec<Expression>),
    Not(Box<Expression>),
    Holds(Condition),
    /// A test that becomes a [`Condition`] once the cluster has been asked.
    Lookup(Lookup),
    Empty,
    LinkTarget(Pattern),
    Act(Action),
}

/// A test that refers to something in the cluster by name.
pub enum Lookup {
    Newer(Clock, RemotePath),
    User(String),
    Group(String),
}

/// A predicate with an effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Prints the path and this terminator.
    Print(u8),
    List,
    Delete,
    Prune,
    Quit,
}

/// A parsed command line.
pub struct Query {
    pub paths: Vec<OsString>,
    pub expression: Expression,
    pub settings: Settings,
}

/// The options that apply to the whole search, wherever they appear on the command line.
#[derive(Default)]
pub struct Settings {
    pub min_depth: usize,
    pub max_depth: Option<usize>,
    /// Whether a directory is visited after its contents.
    pub contents_first: bool,
    /// The actions that the expression contains.
    pub actions: Vec<Action>,
    /// Quarry's own flags, such as `--json`, with their values.
    pub flags: Vec<OsString>,
}

impl Settings {
    /// Whether the expression prints entries.
    pub fn prints(&self) -> bool {
        self.actions
            .iter()
            .any(|action| matches!(action, Action::Print(_) | Action::List))
    }
}

impl Query {
    /// Parses the paths and the expression that follows them. Ages are measured from `now`.
    ///
    /// # Errors
    /// [`UsageError`] that names the word at fault.
    pub fn parse(words: &[OsString], now: Nanos) -> Result<Query> {
        let mut parser = Parser {
            words,
            settings: Settings::default(),
            nesting: 0,
            now,
        };
        let mut paths = Vec::new();
        while let Some(word) = parser.peek() {
            match word {
                b"-P" => parser.words = &parser.words[1..],
                b"!" | b"(" | [b'-', ..] => break,
                _ => paths.extend(parser.take().cloned()),
            }
        }
        let expression = parser.whole().map_err(UsageError::new)?;
        let mut settings = parser.settings;
        let deletes = settings.actions.contains(&Action::Delete);
        if deletes && settings.actions.contains(&Action::Prune) {
            let text = "-prune does not protect anything from -delete, which visits a directory's contents first: use ! -path instead";
            return Err(UsageError::new(text).into());
        }
        if deletes && paths.is_empty() {
            return Err(UsageError::new(
                "-delete needs a starting directory, as in 'quarry find /tmp -name x -delete'",
            )
            .into());
        }
        settings.contents_first |= deletes;
        let expression = if deletes || settings.prints() || settings.actions.contains(&Action::Quit)
        {
            expression
        } else {
            Expression::All(vec![expression, Expression::Act(Action::Print(b'\n'))])
        };
        Ok(Query {
            paths,
            expression,
            settings,
        })
    }
}

struct Parser<'a> {
    words: &'a [OsString],
    settings: Settings,
    nesting: usize,
    now: Nanos,
}

impl<'a> Parser<'a> {
    /// Returns the next word that is not one of Quarry's own flags. Arguments of predicates do not come through here.
    fn peek(&mut self) -> Option<&'a [u8]> {
        loop {
            let word = self.words.first()?.as_bytes();
            let len = match word {
                b"--at" | b"--cluster" => self.words.len().min(2),
                b"--json" | b"--help" | b"-h" => 1,
                _ if word.starts_with(b"--at=") || word.starts_with(b"--cluster=") => 1,
                _ => return Some(word),
            };
            let (flag, rest) = self.words.split_at(len);
            self.settings.flags.extend_from_slice(flag);
            self.words = rest;
        }
    }

    fn take(&mut self) -> Option<&'a OsString> {
        let (word, rest) = self.words.split_first()?;
        self.words = rest;
        Some(word)
    }

    fn accept(&mut self, spellings: &[&str]) -> bool {
        let word = self.peek();
        spellings
            .iter()
            .any(|spelling| word == Some(spelling.as_bytes()))
            && self.take().is_some()
    }

    fn whole(&mut self) -> Result<Expression, String> {
        if self.peek().is_none() {
            return Ok(Expression::Holds(Condition::Constant(true)));
        }
        let expression = self.any()?;
        match self.peek() {
            None => Ok(expression),
            Some(_) => Err("')' has no matching '('".into()),
        }
    }

    fn any(&mut self) -> Result<Expression, String> {
        let mut alternatives = vec![self.all()?];
        while self.accept(&["-o", "-or"]) {
            alternatives.push(self.all()?);
        }
        Ok(Expression::Any(alternatives))
    }

    fn all(&mut self) -> Result<Expression, String> {
        let mut terms = vec![self.term()?];
        while !matches!(self.peek(), None | Some(b")" | b"-o" | b"-or")) {
            self.accept(&["-a", "-and"]);
            terms.push(self.term()?);
        }
        Ok(Expression::All(terms))
    }

    fn term(&mut self) -> Result<Expression, String> {
        if self.nesting > NESTING_MAX {
            return Err(format!(
                "the expression is nested more than {NESTING_MAX} levels deep"
            ));
        }
        self.nesting += 1;
        let term = if self.accept(&["!", "-not"]) {
            Expression::Not(Box::new(self.term()?))
        } else if self.accept(&["("]) {
            let inner = self.any()?;
            if !self.accept(&[")"]) {
                return Err("'(' has no matching ')'".into());
            }
            inner
        } else {
            let word = self
                .take()
                .ok_or("the expression ends after an operator: expected a test")?;
            self.predicate(&escaped(word.as_bytes()))?
        };
        self.nesting -= 1;
        Ok(term)
    }

    fn predicate(&mut self, word: &str) -> Result<Expression, String> {
        let constant = |value| Ok(Expression::Holds(Condition::Constant(value)));
        let action = match word {
            "-print" => Action::Print(b'\n'),
            "-print0" => Action::Print(0),
            "-ls" => Action::List,
            "-delete" => Action::Delete,
            "-prune" => Action::Prune,
            "-quit" => Action::Quit,
            "-empty" => return Ok(Expression::Empty),
            "-false" => return constant(false),
            "-true" | "-xdev" | "-mount" => return constant(true),
            "-depth" => {
                self.settings.contents_first = true;
                return constant(true);
            }
            _ => return self.test(word),
        };
        self.settings.actions.push(action);
        Ok(Expression::Act(action))
    }

    /// Parses a predicate that has an argument.
    fn test(&mut self, word: &str) -> Result<Expression, String> {
        let now = self.now;
        let typed = self
            .take()
            .ok_or_else(|| format!("{word} needs an argument"));
        let text = typed
            .clone()
            .map(|typed| typed.to_string_lossy().into_owned());
        let pattern = typed.clone().map(|typed| {
            if word.starts_with("-i") {
                Pattern::new(typed.as_bytes()).ignoring_case()
            } else {
                Pattern::new(typed.as_bytes())
            }
        });
        let clock = |at: usize| Clock::of(word.as_bytes()[at]);
        let condition = match word {
            "-name" | "-iname" => Ok(Condition::Name(pattern?)),
            "-path" | "-ipath" | "-wholename" | "-iwholename" => Ok(Condition::Path(pattern?)),
            "-lname" | "-ilname" => return Ok(Expression::LinkTarget(pattern?)),
            "-type" => Condition::kinds(&text?),
            "-size" => Condition::size(&text?),
            "-perm" => Condition::mode(&text?),
            "-links" => Condition::number(&text?, |attr| attr.links.into()),
            "-uid" => Condition::number(&text?, |attr| attr.uid.0.into()),
            "-gid" => Condition::number(&text?, |attr| attr.gid.0.into()),
            "-mtime" | "-atime" | "-ctime" => Condition::age(&text?, clock(1), DAY, now),
            "-mmin" | "-amin" | "-cmin" => Condition::age(&text?, clock(1), MINUTE, now),
            "-newermt" | "-newerat" | "-newerct" => {
                value::past_time(&text?).map(|time| Condition::newer(clock(6), time))
            }
            "-newer" | "-anewer" | "-cnewer" => {
                let path = RemotePath::parse(typed?).map_err(|error| format!("{word}: {error}"))?;
                return Ok(Expression::Lookup(Lookup::Newer(clock(1), path)));
            }
            "-user" => return Ok(Expression::Lookup(Lookup::User(text?))),
            "-group" => return Ok(Expression::Lookup(Lookup::Group(text?))),
            "-maxdepth" | "-mindepth" => {
                let text = text?;
                let depth = text.trim().parse();
                let depth = depth
                    .map_err(|_| format!("{word}: invalid depth '{text}': expected 0 or more"))?;
                match word {
                    "-maxdepth" => self.settings.max_depth = Some(depth),
                    _ => self.settings.min_depth = depth,
                }
                Ok(Condition::Constant(true))
            }
            _ => return Err(unsupported(word)),
        };
        condition
            .map(Expression::Holds)
            .map_err(|error| format!("{word}: {error}"))
    }
}

fn unsupported(word: &str) -> String {
    match word {
        "-o" | "-or" | "-a" | "-and" | ")" => format!("expected a test before '{word}'"),
        "-exec" | "-execdir" | "-ok" | "-okdir" => {
            format!(
                "{word} is not supported: pipe the paths instead, as in 'quarry find /a -print0 | xargs -0 quarry stat'"
            )
        }
        "-printf" | "-fprintf" => format!("{word} is not supported: use -ls or --json"),
        _ if word.starts_with('-') => {
            format!("{word} is not supported: 'quarry find --help' lists the tests and actions")
        }
        _ => format!(
            "unexpected '{word}': paths come before the expression, and a pattern needs quotes, as in -name '*.txt'"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Query> {
        Query::parse(
            &line.split(' ').map(OsString::from).collect::<Vec<_>>(),
            Nanos(0),
        )
    }

    #[test]
    fn own_flags_are_found_anywhere_except_in_arguments() {
        let query = parse("/a --json /b -name --at --at s -maxdepth 2").unwrap();
        assert_eq!(query.paths, ["/a", "/b"]);
        assert_eq!(query.settings.flags, ["--json", "--at", "s"]);
        assert_eq!(query.settings.max_depth, Some(2));
    }

    #[test]
    fn errors_name_the_word_at_fault() {
        for (line, part) in [
            ("/a -regex x", "-regex is not supported"),
            ("/a -nouser", "-nouser is not supported"),
            ("/a -exec rm {} ;", "xargs"),
            ("/a -name", "-name needs an argument"),
            ("/a -name x y", "unexpected 'y'"),
            ("/a -type x", "-type: invalid type"),
            ("/a ( -true", "no matching ')'"),
            ("/a -true )", "no matching '('"),
            ("/a -o -true", "before '-o'"),
            ("/a -true -o", "ends after an operator"),
            ("/a -maxdepth -1", "invalid depth"),
            ("/a -prune -delete", "-prune"),
            ("-delete", "starting directory"),
            (&format!("/a {}-true", "! ".repeat(5_000)), "nested"),
        ] {
            let error = parse(line).err().expect(line);
            assert!(
                error.is::<UsageError>() && error.to_string().contains(part),
                "{line}: {error}"
            );
        }
    }
}
