//! The `--exclude` and `--include` flags, whose patterns follow rsync.

use crate::error::UsageError;
use crate::os::pipeline::Whole;
use crate::parse::path::escaped;
use crate::parse::value;
use anyhow::{Context as _, Result};
use clap::{ArgMatches, Args, Command, FromArgMatches};
use quarry_client::Exclude;
use quarry_common::filter::Filter;
use quarry_common::input_file;
use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The longest list of patterns that is read. It ends the reading of a device.
const FILE_LEN_MAX: u64 = 64 << 20;

/// The most rules that one line names.
const LISTED_MAX: usize = 8;

/// The flags that leave entries out of a sync, a comparison or a backup.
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
    /// Leave out entries that match PATTERN (repeatable)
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
        let filter = self.read()?;
        if filter.is_empty() {
            return Ok(None);
        }
        Ok(Some(Arc::new(move |path: &[u8], is_directory| {
            filter.excludes(path, is_directory)
        })))
    }

    /// Whether any of the flags was given.
    pub fn is_given(&self) -> bool {
        !self.sources.is_empty()
    }

    /// Reads the files and returns all rules.
    ///
    /// # Errors
    /// A file cannot be read or is not text.
    pub fn read(&self) -> Result<Filter> {
        let mut filter = Filter::default();
        for (source, includes) in &self.sources {
            match source {
                Source::Pattern(text) => add(&mut filter, text.as_bytes(), *includes)?,
                Source::File(path) => {
                    let name = escaped(path.as_os_str().as_bytes());
                    let text =
                        read(path).with_context(|| format!("{name}: cannot read the patterns"))?;
                    lines(&text).try_for_each(|line| add(&mut filter, line, *includes))?;
                }
            }
        }
        let last = filter.rules().next_back();
        if last.is_some_and(|rule| rule.starts_with(b"+"))
            && self.sources.last().is_some_and(|(_, includes)| *includes)
        {
            value::note(
                "as in rsync, --include has no effect unless an --exclude follows it, such as --exclude '*'",
            );
        }
        Ok(filter)
    }
}

/// Appends a rule. Refuses the negation of `.gitignore`, which would silently keep nothing.
fn add(filter: &mut Filter, pattern: &[u8], includes: bool) -> Result<()> {
    if let Some(rest) = pattern.strip_prefix(b"!").map(escaped) {
        let (sign, flag) = if includes { ('-', "exclude") } else { ('+', "include") };
        let text = format!(
            "invalid pattern '!{rest}': '!' makes no exception: put --{flag} '{rest}' or the line '{sign} {rest}' before \
             the other patterns, or write '\\!{rest}' for a name that starts with '!'"
        );
        return Err(UsageError::new(text).into());
    }
    if let Some(text) = missing_space(pattern, includes) {
        value::note(&text);
    }
    filter.add(pattern, includes);
    Ok(())
}

/// A note for a pattern such as `+keep`, which names files that start with the sign, as in rsync.
fn missing_space(pattern: &[u8], includes: bool) -> Option<String> {
    let (sign, verb) = if includes { ("-", "exclude") } else { ("+", "keep") };
    let rest = pattern.strip_prefix(sign.as_bytes())?;
    let rest = escaped(Some(rest).filter(|rest| !matches!(rest, [] | [b' ', ..]))?);
    Some(format!(
        "the pattern '{sign}{rest}' matches names that start with '{sign}': write '{sign} {rest}' to {verb} '{rest}', or \
         '\\{sign}{rest}' to hide this note"
    ))
}

/// The first few rules of a filter, for one line of text.
pub fn listed<'a>(mut rules: impl Iterator<Item = &'a [u8]>) -> String {
    let first = rules
        .by_ref()
        .take(LISTED_MAX)
        .map(|rule| format!("'{}'", escaped(rule)));
    let first = first.collect::<Vec<_>>().join(", ");
    match rules.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

fn read(path: &Path) -> Result<String> {
    let input = Whole::open(path)?;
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

#[cfg(test)]
mod tests {
    use super::*;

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
    fn a_sign_without_its_space_gets_a_note() {
        let note = missing_space(b"+a", false).unwrap();
        assert!(note.contains("write '+ a' to keep 'a'"), "{note}");
        assert!(missing_space(b"-a", true).is_some());
        for pattern in ["+ a", "+", "-a", r"\+a"] {
            assert_eq!(missing_space(pattern.as_bytes(), false), None, "{pattern}");
        }
        assert!(Filter::of([&br"\+a"[..]]).excludes(b"+a", false));
    }

    #[test]
    fn files_from_other_editors_work() {
        let text = "\u{feff}first\r\n# comment\r\n\r\n  with space \r\n";
        let filter = Filter::of(lines(text));
        assert!(filter.rules().eq([&b"- first"[..], b"- with space"]));
    }
}
