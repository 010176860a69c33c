//! The `--exclude` and `--exclude-from` flags, whose patterns follow rsync.

use crate::error::UsageError;
use crate::parse::path::escaped;
use crate::parse::pattern::Pattern;
use anyhow::{Context as _, Result};
use quarry_client::Exclude;
use quarry_common::input_file;
use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The longest list of patterns that is read. It ends the reading of a device.
const FILE_LEN_MAX: u64 = 64 << 20;

/// The flags that leave entries out of a comparison of two trees.
#[derive(Debug, clap::Args)]
pub struct Excludes {
    /// Leave out entries that match PATTERN, in both trees (repeatable)
    ///
    /// As in rsync: '*.o' matches a name at any depth, '/build' only at the top,
    /// 'cache/' only directories, and '**' also matches slashes.
    #[arg(
        long,
        value_name = "PATTERN",
        allow_hyphen_values = true,
        verbatim_doc_comment
    )]
    exclude: Vec<OsString>,
    /// Read patterns from FILE, one per line, or from standard input for '-' (repeatable)
    #[arg(long, value_name = "FILE")]
    exclude_from: Vec<PathBuf>,
}

impl Excludes {
    /// Reads the files and returns the filter, or `None` if there are no patterns.
    ///
    /// # Errors
    /// A file cannot be read or is not text.
    pub fn filter(&self) -> Result<Option<Exclude>> {
        let typed = self.exclude.iter().map(|pattern| pattern.as_bytes());
        let mut rules: Vec<Rule> = typed.filter_map(Rule::parse).collect();
        for path in &self.exclude_from {
            let name = escaped(path.as_os_str().as_bytes());
            let text = read(path).with_context(|| format!("{name}: cannot read the patterns"))?;
            rules.extend(lines(&text).filter_map(Rule::parse));
        }
        if rules.is_empty() {
            return Ok(None);
        }
        Ok(Some(Arc::new(move |path: &[u8], is_directory| {
            is_excluded(&rules, path, is_directory)
        })))
    }
}

fn read(path: &Path) -> Result<String> {
    let input: Box<dyn Read> = match path.as_os_str() == "-" {
        true => Box::new(std::io::stdin()),
        false => Box::new(std::fs::File::open(path)?),
    };
    let mut bytes = Vec::new();
    if input.take(FILE_LEN_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_LEN_MAX {
        return Err(UsageError::new("it is longer than 64M: expected one pattern per line").into());
    }
    Ok(input_file::decode(&bytes)?)
}

/// The patterns of a file, without comments, blank lines and surrounding whitespace.
fn lines(text: &str) -> impl Iterator<Item = &[u8]> {
    let lines = text
        .lines()
        .map(|line| line.trim_start_matches('\u{feff}').trim());
    lines
        .filter(|line| !line.starts_with(['#', ';']))
        .map(str::as_bytes)
}

/// The first rule that matches decides.
fn is_excluded(rules: &[Rule], path: &[u8], is_directory: bool) -> bool {
    let rule = rules.iter().find(|rule| rule.matches(path, is_directory));
    rule.is_some_and(|rule| !rule.includes)
}

struct Rule {
    parts: Vec<Part>,
    is_anchored: bool,
    only_directories: bool,
    /// Whether it also matches everything below a match.
    has_contents: bool,
    includes: bool,
}

/// The text between two slashes.
struct Part {
    pattern: Pattern,
    /// Whether it contains `**`, and so may match several names.
    is_wide: bool,
}

impl Rule {
    /// Returns `None` for an empty pattern.
    fn parse(text: &[u8]) -> Option<Rule> {
        let (includes, text) = match text {
            [b'+', b' ', rest @ ..] => (true, rest),
            [b'-', b' ', rest @ ..] => (false, rest),
            _ => (false, text),
        };
        let is_anchored = text.starts_with(b"/") || text.starts_with(b"./");
        let has_contents = text.ends_with(b"/***") && text.len() > 4;
        let text = if has_contents {
            &text[..text.len() - 3]
        } else {
            text
        };
        let names = text.split(|byte| *byte == b'/');
        let mut names: Vec<&[u8]> = names.filter(|name| !matches!(name, [] | [b'.'])).collect();
        if !is_anchored && names.len() > 1 && names[0] == b"**" {
            names.remove(0);
        }
        let part = |name: &[u8]| Part {
            pattern: Pattern::new(name),
            is_wide: name.windows(2).any(|two| two == b"**"),
        };
        (!names.is_empty()).then(|| Rule {
            parts: names.into_iter().map(part).collect(),
            only_directories: text.ends_with(b"/"),
            is_anchored,
            has_contents,
            includes,
        })
    }

    fn matches(&self, path: &[u8], is_directory: bool) -> bool {
        let matches = |path: &[u8]| {
            matches_all(&self.parts, path)
                || !self.is_anchored
                    && slashes(path).any(|slash| matches_all(&self.parts, &path[slash + 1..]))
        };
        (is_directory || !self.only_directories) && matches(path)
            || self.has_contents && slashes(path).any(|slash| matches(&path[..slash]))
    }
}

fn slashes(path: &[u8]) -> impl Iterator<Item = usize> {
    (0..path.len()).filter(|at| path[*at] == b'/')
}

/// Whether `parts` match the whole of `path`.
fn matches_all(parts: &[Part], path: &[u8]) -> bool {
    match parts {
        [] => false,
        [last] => (last.is_wide || !path.contains(&b'/')) && last.pattern.matches(path),
        [first, rest @ ..] => slashes(path)
            .take(if first.is_wide { usize::MAX } else { 1 })
            .any(|slash| {
                first.pattern.matches(&path[..slash]) && matches_all(rest, &path[slash + 1..])
            }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A path that ends in a slash is a directory.
    fn excludes(patterns: &str, path: &str) -> bool {
        let rules: Vec<Rule> = lines(patterns).filter_map(Rule::parse).collect();
        is_excluded(
            &rules,
            path.trim_end_matches('/').as_bytes(),
            path.ends_with('/'),
        )
    }

    #[test]
    fn patterns_match_as_in_rsync() {
        for (pattern, matching, others) in [
            ("*.o", "a.o x/y/.o d.o/", "a.oo a.o/b"),
            ("/top", "top top/", "x/top"),
            ("./top", "top", "x/top"),
            ("cache/", "cache/ a/cache/", "cache a/cache"),
            ("a/b", "a/b x/a/b", "xa/b a/x/b"),
            ("a/*.c", "a/x.c", "a/b/x.c"),
            ("a/**", "a/x a/x/y z/a/x", "a/"),
            ("/a/**/z", "a/b/z a/b/c/z", "a/z b/a/b/z"),
            ("**/z", "z a/z", "az"),
            ("/a**.c", "a.c ab/x.c", "b/a.c"),
            ("/a/***", "a/ a/b a/b/c", "a b/a/"),
            ("- f[0-9]?", "f1x", "fx1 f1"),
            ("+ keep.o\n*.o", "a.o", "keep.o"),
        ] {
            for path in matching.split(' ') {
                assert!(excludes(pattern, path), "{pattern} {path}");
            }
            for path in others.split(' ') {
                assert!(!excludes(pattern, path), "{pattern} {path}");
            }
        }
    }

    #[test]
    fn files_from_other_editors_work() {
        let text = "\u{feff}first\r\n# comment\r\n\r\n  with space \r\n";
        assert!(excludes(text, "first") && excludes(text, "with space"));
        assert!(!excludes(text, "# comment"));
    }
}
