//! Ordered rules that exclude and include paths, with the patterns of rsync.

use super::pattern::Pattern;

/// Decides which entries of a tree are left out. The first rule that matches a path decides.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    rules: Vec<Rule>,
}

impl Filter {
    /// Parses the output of [`Filter::rules`].
    pub fn of<'a>(rules: impl IntoIterator<Item = &'a [u8]>) -> Filter {
        let rules = rules
            .into_iter()
            .filter_map(|rule| Rule::parse(rule, false));
        Filter {
            rules: rules.collect(),
        }
    }

    /// Appends a rule, unless the pattern is empty. A leading `+ ` or `- ` overrides `includes`.
    pub fn add(&mut self, pattern: &[u8], includes: bool) {
        self.rules.extend(Rule::parse(pattern, includes));
    }

    /// Makes the rules match upper and lower case alike.
    pub fn ignoring_case(self) -> Filter {
        let rules = self.rules.into_iter().map(|rule| Rule {
            pattern: rule.pattern.ignoring_case(),
            prefix: Vec::new(),
            ..rule
        });
        Filter {
            rules: rules.collect(),
        }
    }

    /// The rules in order, each `+ PATTERN` or `- PATTERN`. Backups and schedules store this form.
    pub fn rules(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.rules.iter().map(|rule| &rule.text[..])
    }

    /// Whether there are no rules.
    pub fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// Whether an entry is left out. `path` is relative to the top of the tree, and its directories are not checked.
    pub fn excludes(&self, path: &[u8], is_directory: bool) -> bool {
        let rule = self
            .rules
            .iter()
            .find(|rule| rule.matches(path, is_directory));
        rule.is_some_and(|rule| !rule.includes)
    }

    /// Returns false only if no rule can match anything below `directory`.
    pub fn may_match_below(&self, directory: &[u8]) -> bool {
        let start = [directory, b"/"].concat();
        let mut prefixes = self.rules.iter().map(|rule| &rule.prefix);
        prefixes.any(|prefix| prefix.starts_with(&start) || start.starts_with(prefix))
    }
}

#[derive(Clone, Debug)]
struct Rule {
    text: Vec<u8>,
    pattern: Pattern,
    /// The bytes with which every matching path starts.
    prefix: Vec<u8>,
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
        let signed = [if includes { b"+ " } else { b"- " }, text].concat();
        let is_anchored = text.starts_with(b"/") || text.starts_with(b"./");
        let has_contents = text.ends_with(b"/***") && text.len() > 4;
        let text = if has_contents { &text[..text.len() - 3] } else { text };
        let names = text.split(|byte| *byte == b'/');
        let mut names: Vec<&[u8]> = names.filter(|name| !matches!(name, [] | [b'.'])).collect();
        if !is_anchored && names.len() > 1 && names[0] == b"**" {
            names.remove(0);
        }
        let pattern = names.join(&b'/');
        let is_fixed = |byte: &u8| is_anchored && !br"*?[\".contains(byte);
        (!names.is_empty()).then(|| Rule {
            text: signed,
            pattern: Pattern::new(&pattern),
            prefix: pattern.iter().copied().take_while(is_fixed).collect(),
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

    /// Tests a filter that was stored and read back. A path that ends in a slash is a directory.
    fn excludes(patterns: &str, path: &str) -> bool {
        let filter = Filter::of(Filter::of(patterns.lines().map(str::as_bytes)).rules());
        let name = path.trim_end_matches('/');
        let excludes = filter.excludes(name.as_bytes(), path.ends_with('/'));
        for (at, _) in name.match_indices('/') {
            assert!(!excludes || filter.may_match_below(&name.as_bytes()[..at]));
        }
        excludes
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
}
