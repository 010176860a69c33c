//! One `auth_to_local` rule, in the syntax of MIT Kerberos with Hadoop's suffix `/L`.

use super::regex::Regex;

type Result<T> = std::result::Result<T, String>;

const SYNTAX: &str = "expected one DEFAULT or RULE:[N:FORMAT](REGEX)s/REGEX/TEXT/g/L per line, without ')' in the first REGEX";

/// A parsed `RULE:`.
pub(super) struct Rule<'a> {
    /// The number of components, and the format. Without them, the rule sees the name without its realm.
    selection: Option<(usize, &'a str)>,
    filter: Option<Regex>,
    substitutions: Vec<Substitution<'a>>,
    lowercases: bool,
}

struct Substitution<'a> {
    pattern: Regex,
    text: &'a str,
    is_global: bool,
}

fn skip(rest: &mut &str, prefix: &str) -> bool {
    let after = rest.strip_prefix(prefix);
    *rest = after.unwrap_or(rest);
    after.is_some()
}

fn take_until<'a>(rest: &mut &'a str, end: char) -> Result<&'a str> {
    let (taken, after) = rest.split_once(end).ok_or(SYNTAX)?;
    *rest = after;
    Ok(taken)
}

/// Replaces each `$N` by that part. Returns `None` if a `$` names no part.
fn expand(format: &str, parts: &[&str]) -> Option<String> {
    let mut pieces = format.split('$');
    let mut text = pieces.next()?.to_owned();
    for piece in pieces {
        let (number, literal) =
            piece.split_at(piece.bytes().take_while(u8::is_ascii_digit).count());
        text.extend([*parts.get(number.parse::<usize>().ok()?)?, literal]);
    }
    Some(text)
}

impl<'a> Substitution<'a> {
    fn parse(rest: &mut &'a str) -> Result<Substitution<'a>> {
        let pattern = Regex::new(take_until(rest, '/')?)?;
        let text = take_until(rest, '/')?;
        let is_global = skip(rest, "g");
        if text.contains('\\') || text.trim_end_matches('$').contains('$') {
            return Err("a replacement cannot refer to groups: use several s/REGEX/TEXT/".into());
        }
        // The library would never return from it.
        if is_global && pattern.find(b"", 0).is_some() {
            return Err("a pattern with 'g' must not match the empty text: remove the 'g'".into());
        }
        Ok(Substitution {
            pattern,
            text,
            is_global,
        })
    }

    fn apply(&self, name: &[u8]) -> Vec<u8> {
        let mut replaced = Vec::new();
        let mut at = 0;
        while let Some(found) = self.pattern.find(name, at) {
            replaced.extend(&name[at..found.start]);
            replaced.extend(self.text.as_bytes());
            at = found.end;
            if !self.is_global || found.is_empty() {
                break;
            }
        }
        replaced.extend(&name[at..]);
        replaced
    }
}

impl<'a> Rule<'a> {
    /// Refuses a rule that would not do what it says.
    pub fn parse(text: &'a str) -> Result<Rule<'a>> {
        let rest = &mut text.strip_prefix("RULE:").ok_or(SYNTAX)?;
        let mut selection = None;
        let mut filter = None;
        let mut substitutions = Vec::new();
        if skip(rest, "[") {
            let count = take_until(rest, ':')?.trim_start().parse::<u8>();
            let count = usize::from(count.map_err(|_| SYNTAX)?);
            let format = take_until(rest, ']')?;
            expand(format, &vec![""; count + 1])
                .ok_or_else(|| format!("the format can only refer to $0 to ${count}"))?;
            selection = Some((count, format));
        }
        if skip(rest, "(") {
            filter = Some(Regex::new(take_until(rest, ')')?)?);
        }
        while let Some(after) = rest.trim_start().strip_prefix("s/") {
            *rest = after;
            substitutions.push(Substitution::parse(rest)?);
        }
        let lowercases = match *rest {
            "" | "/" => false,
            "L" | "/L" => true,
            _ => return Err(SYNTAX.into()),
        };
        Ok(Rule {
            selection,
            filter,
            substitutions,
            lowercases,
        })
    }

    /// Returns the user for a principal without escapes, if the rule matches it.
    pub fn apply(&self, principal: &str) -> Option<String> {
        let (name, realm) = principal.split_once('@')?;
        let parts: Vec<&str> = [realm].into_iter().chain(name.split('/')).collect();
        let mut name: Vec<u8> = match self.selection {
            Some((count, format)) if count + 1 == parts.len() => expand(format, &parts)?.into(),
            Some(_) => return None,
            None => name.into(),
        };
        if let Some(filter) = &self.filter
            && filter.find(&name, 0) != Some(0..name.len())
        {
            return None;
        }
        for substitution in &self.substitutions {
            name = substitution.apply(&name);
        }
        if self.lowercases {
            name.make_ascii_lowercase();
        }
        Some(String::from_utf8_lossy(&name).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_map_principals_as_in_hadoop() {
        for (rule, principal, user) in [
            ("RULE:[1:$1]/L", "Anna@AD", Some("anna")),
            ("RULE:[1:$1]/L", "Anna/admin@AD", None),
            ("RULE:[1:$1@$0](.*@AD)s/@.*///L", "Anna@AD", Some("anna")),
            ("RULE:[1:$1@$0](.*@AD)s/@.*//L", "Anna@AD", Some("anna")),
            ("RULE:[1:$1@$0](.*@AD)s/@.*///", "Anna@AD", Some("Anna")),
            ("RULE:[1:$1@$0](.*@AD)s/@.*///L", "Anna@AD.ORG", None),
            (
                r"RULE:[2:$1.$2]s/\./_/g s/^n//g/L",
                "nn/A.b@AD",
                Some("n_a_b"),
            ),
            (r"RULE:([[:alpha:]]+[0-9\-]\w)", "a-b@AD", Some("a-b")),
        ] {
            let mapped = Rule::parse(rule).unwrap().apply(principal);
            assert_eq!(mapped.as_deref(), user, "{rule}");
        }
    }

    #[test]
    fn rules_that_the_library_would_skip_or_misread_are_refused() {
        for rule in [
            r"RULE:[1:$1](u\d+)s/.*/guest/",
            r"RULE:[1:$1]([\w]+)s/.*/guest/",
            r"RULE:[1:$1@$0](.*@\QAD\E)",
            "RULE:[1:$1]((?i)hive)",
            "RULE:[1:$1]((a|b)c)",
            "RULE:[1:$1]([a)",
            "RULE:[1:$1]s/.*?-//",
            "RULE:[1:$1]s/(.*)-x/$1/",
            "RULE:[1:$1]s/.*/guest/g",
            "RULE:[1:$1]s/.*/guest",
            "RULE:[1:$1]/U",
            "RULE:[1:$2]",
            "RULE:[1:$1](a)s/a/b/ RULE:[2:$1]",
            "rule:[1:$1]",
        ] {
            assert!(Rule::parse(rule).is_err(), "{rule}");
        }
    }
}
