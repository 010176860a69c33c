//! The `--exclude` and `--include` flags, whose patterns follow rsync.

use crate::error::UsageError;
use crate::parse::path::escaped;
use crate::parse::pattern::Pattern;
use crate::parse::value;
use anyhow::{Context as _, Result};
use clap::{ArgMatches, Args, Command, FromArgMatches};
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
#[derive(Debug)]
pub struct Excludes {
    /// In the order in which they apply, each with whether it includes.
    sources: Vec<(Source, bool)>,
}

#[derive(Debug)]
enum Source {
    Pattern(OsString),
    File(PathBuf),
}

// The derived parser loses the order between different flags, which `Excludes` recovers.
#[derive(Debug, Args)]
struct PatternFlags {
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
    /// Keep entries that match PATTERN although a later --exclude matches them (repeatable)
    ///
    /// As in rsync, the first match decides, and an excluded directory is not entered.
    /// For only the C files, use --include '*/' --include '*.c' --exclude '*'.
    #[arg(
        long,
        value_name = "PATTERN",
        allow_hyphen_values = true,
        verbatim_doc_comment
    )]
    include: Vec<OsString>,
    /// Like --exclude-from, for patterns to include (repeatable)
    #[arg(long, value_name = "FILE")]
    include_from: Vec<PathBuf>,
}

impl Args for Excludes {
    fn augment_args(command: Command) -> Command {
        PatternFlags::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        PatternFlags::augment_args_for_update(command)
    }
}

impl FromArgMatches for Excludes {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Excludes, clap::Error> {
        let flags = PatternFlags::from_arg_matches(matches)?;
        let patterns = |all: Vec<OsString>| Vec::from_iter(all.into_iter().map(Source::Pattern));
        let files = |all: Vec<PathBuf>| Vec::from_iter(all.into_iter().map(Source::File));
        let mut placed = Vec::new();
        for (id, sources, includes) in [
            ("exclude", patterns(flags.exclude), false),
            ("exclude_from", files(flags.exclude_from), false),
            ("include", patterns(flags.include), true),
            ("include_from", files(flags.include_from), true),
        ] {
            let positions = matches.indices_of(id).into_iter().flatten();
            for (position, source) in positions.zip(sources) {
                placed.push((position, (source, includes)));
            }
        }
        // A command line that release 0.2.0 accepts keeps its meaning: --exclude comes before the files.
        if placed.iter().any(|(_, (_, includes))| *includes) {
            placed.sort_by_key(|(position, _)| *position);
        }
        let sources = placed.into_iter().map(|(_, source)| source).collect();
        Ok(Excludes { sources })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Excludes::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Excludes {
    /// Reads the files and returns the filter, or `None` if there are no patterns.
    ///
    /// # Errors
    /// A file cannot be read or is not text.
    pub fn filter(&self) -> Result<Option<Exclude>> {
        let mut rules: Vec<Rule> = Vec::new();
        for (source, includes) in &self.sources {
            match source {
                Source::Pattern(text) => rules.extend(Rule::parse(text.as_bytes(), *includes)),
                Source::File(path) => {
                    let name = escaped(path.as_os_str().as_bytes());
                    let text =
                        read(path).with_context(|| format!("{name}: cannot read the patterns"))?;
                    rules.extend(lines(&text).filter_map(|line| Rule::parse(line, *includes)));
                }
            }
        }
        let Some(last) = rules.last() else {
            return Ok(None);
        };
        if last.includes && self.sources.last().is_some_and(|(_, includes)| *includes) {
            value::note(
                "as in rsync, --include has no effect unless an --exclude follows it, such as --exclude '*'",
            );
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
        .split(['\n', '\r'])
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
    pattern: Pattern,
    is_anchored: bool,
    only_directories: bool,
    /// Whether it also matches everything below a match.
    has_contents: bool,
    includes: bool,
}

impl Rule {
    /// Returns `None` for an empty pattern. A leading `+ ` or `- ` overrides `includes`.
    fn parse(text: &[u8], includes: bool) -> Option<Rule> {
        let (includes, text) = match text {
            [b'+', b' ', rest @ ..] => (true, rest),
            [b'-', b' ', rest @ ..] => (false, rest),
            _ => (includes, text),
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
        (!names.is_empty()).then(|| Rule {
            pattern: Pattern::new(&names.join(&b'/')),
            only_directories: text.ends_with(b"/"),
            is_anchored,
            has_contents,
            includes,
        })
    }

    fn matches(&self, path: &[u8], is_directory: bool) -> bool {
        let found = self.pattern.match_path(path, self.is_anchored);
        found.whole && (is_directory || !self.only_directories)
            || found.ancestor && self.has_contents
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A path that ends in a slash is a directory.
    fn excludes(patterns: &str, path: &str) -> bool {
        let rules: Vec<Rule> = lines(patterns)
            .filter_map(|line| Rule::parse(line, false))
            .collect();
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
            ("/**x*.c", "x.c a/xy.c", "x/y.c"),
            ("a?b", "a.b", "a/b"),
            ("a[!.]b", "axb", "a/b"),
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
    fn many_double_stars_do_not_take_exponential_time() {
        let (pattern, path) = ("**/a/".repeat(50) + "b", "a/".repeat(1_000));
        assert!(!excludes(&pattern, &format!("{path}c")));
        assert!(excludes(&pattern, &format!("{path}b")));
    }

    #[test]
    fn the_first_matching_flag_decides() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "# comment\r+ a\nb\n").unwrap();
        for (flags, expected) in [
            ("--include a --exclude *", "bc"),
            ("--exclude a --include [ab] --exclude *", "ac"),
            ("--include-from FILE --exclude *", "c"),
            ("--include b --exclude-from FILE --exclude *", "c"),
            ("--exclude-from FILE --exclude a", "ab"),
        ] {
            let words = flags
                .split(' ')
                .map(|word| word.replace("FILE", file.path().to_str().unwrap()));
            let command = Excludes::augment_args(Command::new("sync").no_binary_name(true));
            let parsed = Excludes::from_arg_matches(&command.try_get_matches_from(words).unwrap());
            let filter = parsed.unwrap().filter().unwrap().unwrap();
            let excluded = ["a", "b", "c"]
                .into_iter()
                .filter(|name| filter(name.as_bytes(), false));
            assert_eq!(excluded.collect::<String>(), expected, "{flags}");
        }
    }

    #[test]
    fn files_from_other_editors_work() {
        let text = "\u{feff}first\r\n# comment\r\n\r\n  with space \r\n";
        assert!(excludes(text, "first") && excludes(text, "with space"));
        assert!(!excludes(text, "# comment"));
    }
}
