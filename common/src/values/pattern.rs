//! Shell patterns, as in fnmatch(3), over names that need not be valid UTF-8.

/// The most alternatives that the braces of one pattern may stand for.
pub const ALTERNATIVES_MAX: usize = 10_000;

/// A byte that is not part of a UTF-8 character is represented by this plus its value.
const RAW_BYTE: u32 = 0x11_0000;

const SLASH: u32 = '/' as u32;

/// The result of [`Pattern::match_path`].
#[derive(Clone, Copy, Debug)]
pub struct PathMatch {
    /// Whether the path itself matches.
    pub whole: bool,
    /// Whether a directory above it matches.
    pub ancestor: bool,
}

/// A parsed pattern. Wildcards match a leading dot.
#[derive(Clone, Debug)]
pub struct Pattern {
    tokens: Vec<Token>,
    ignores_case: bool,
}

#[derive(Clone, Debug)]
enum Token {
    Literal(u32),
    AnyCharacter,
    AnyText,
    Set { negated: bool, members: Vec<Member> },
}

#[derive(Clone, Debug)]
enum Member {
    Range(u32, u32),
    Class(fn(char) -> bool),
}

/// Whether `text` contains a wildcard that is not escaped.
pub fn has_wildcards(text: &[u8]) -> bool {
    let tokens = Pattern::new(text).tokens;
    tokens
        .iter()
        .any(|token| !matches!(token, Token::Literal(_)))
}

impl Pattern {
    /// Parses a pattern. A `[` that is never closed is an ordinary character.
    pub fn new(text: &[u8]) -> Pattern {
        let characters = characters(text);
        let mut tokens = Vec::new();
        let mut rest = characters.as_slice();
        while let Some((&first, after)) = rest.split_first() {
            let (token, after) = match (char::from_u32(first), after) {
                (Some('*'), _) => (Token::AnyText, after),
                (Some('?'), _) => (Token::AnyCharacter, after),
                (Some('['), _) => set(after).unwrap_or((Token::Literal(first), after)),
                (Some('\\'), [next, after @ ..]) => (Token::Literal(*next), after),
                _ => (Token::Literal(first), after),
            };
            tokens.push(token);
            rest = after;
        }
        Pattern {
            tokens,
            ignores_case: false,
        }
    }

    /// Makes the pattern match upper and lower case alike.
    pub fn ignoring_case(self) -> Pattern {
        Pattern {
            ignores_case: true,
            ..self
        }
    }

    /// Whether the pattern matches all of `text`. Wildcards also match `/`.
    pub fn matches(&self, text: &[u8]) -> bool {
        let text = characters(text);
        let mut token = 0;
        let mut at = 0;
        // Only the latest `*` ever needs to take more text, so the time is at most quadratic.
        let mut retry = None;
        while at < text.len() {
            match (self.tokens.get(token), retry) {
                (Some(Token::AnyText), _) => {
                    token += 1;
                    retry = Some((token, at));
                }
                (Some(one), _) if self.accepts(one, text[at]) => (token, at) = (token + 1, at + 1),
                (_, Some((after_star, from))) => {
                    (token, at) = (after_star, from + 1);
                    retry = Some((token, at));
                }
                (_, None) => return false,
            }
        }
        let mut rest = self.tokens[token..].iter();
        rest.all(|token| matches!(token, Token::AnyText))
    }

    /// Matches a relative path as rsync does: `**` is the only wildcard that matches `/`, and a pattern that is not
    /// anchored may start at any name. The time is at most proportional to the product of both lengths.
    pub fn match_path(&self, path: &[u8], is_anchored: bool) -> PathMatch {
        let path = characters(path);
        // Every position at which the tokens so far can end, in ascending order.
        let mut ends: Vec<usize> = vec![0];
        if !is_anchored {
            ends.extend((1..path.len()).filter(|at| path[at - 1] == SLASH));
        }
        let are_stars =
            |one: &Token, next: &Token| matches!((one, next), (Token::AnyText, Token::AnyText));
        for run in self.tokens.chunk_by(are_stars) {
            let Some(&first) = ends.first() else { break };
            match run {
                [Token::AnyText] => {
                    for start in std::mem::take(&mut ends) {
                        if ends.last().is_none_or(|last| *last < start) {
                            let name = path[start..].iter().take_while(|next| **next != SLASH);
                            ends.extend(start..=start + name.count());
                        }
                    }
                }
                [token] => ends.retain_mut(|at| {
                    let next = path.get(*at);
                    *at += 1;
                    next.is_some_and(|&next| match next {
                        SLASH => matches!(token, Token::Literal(SLASH)),
                        _ => self.accepts(token, next),
                    })
                }),
                _ => ends = (first..=path.len()).collect(),
            }
        }
        PathMatch {
            whole: ends.last() == Some(&path.len()),
            ancestor: ends.iter().any(|at| path.get(*at) == Some(&SLASH)),
        }
    }

    fn accepts(&self, token: &Token, character: u32) -> bool {
        let mut cases = [character; 3];
        if let Some(letter) = char::from_u32(character).filter(|_| self.ignores_case) {
            cases[1] = letter.to_lowercase().next().map_or(character, u32::from);
            cases[2] = letter.to_uppercase().next().map_or(character, u32::from);
        }
        match token {
            Token::Literal(literal) => cases.contains(literal),
            Token::AnyCharacter | Token::AnyText => true,
            Token::Set { negated, members } => {
                let is_member = |case: &u32| members.iter().any(|member| member.contains(*case));
                cases.iter().any(is_member) != *negated
            }
        }
    }
}

impl Member {
    fn contains(&self, character: u32) -> bool {
        match self {
            Member::Range(first, last) => (*first..=*last).contains(&character),
            Member::Class(test) => char::from_u32(character).is_some_and(test),
        }
    }
}

fn characters(text: &[u8]) -> Vec<u32> {
    let mut characters = Vec::with_capacity(text.len());
    for chunk in text.utf8_chunks() {
        characters.extend(chunk.valid().chars().map(u32::from));
        let raw = chunk.invalid().iter();
        characters.extend(raw.map(|byte| RAW_BYTE + u32::from(*byte)));
    }
    characters
}

fn after(text: &[u32], expected: char) -> Option<&[u32]> {
    text.strip_prefix(&[u32::from(expected)])
}

/// Parses what follows a `[`. Returns the set and the text after its `]`.
fn set(text: &[u32]) -> Option<(Token, &[u32])> {
    let negation = after(text, '!').or_else(|| after(text, '^'));
    let negated = negation.is_some();
    let mut rest = negation.unwrap_or(text);
    let mut members = Vec::new();
    loop {
        // A `]` in the first position is a member.
        if let Some(rest) = after(rest, ']').filter(|_| !members.is_empty()) {
            return Some((Token::Set { negated, members }, rest));
        }
        let member;
        (member, rest) = class(rest).or_else(|| range(rest))?;
        members.push(member);
    }
}

/// Parses `a` or `a-z`.
fn range(text: &[u32]) -> Option<(Member, &[u32])> {
    let (&first, rest) = after(text, '\\').unwrap_or(text).split_first()?;
    match after(rest, '-').filter(|rest| after(rest, ']').is_none()) {
        Some(rest) => {
            let (&last, rest) = after(rest, '\\').unwrap_or(rest).split_first()?;
            Some((Member::Range(first, last), rest))
        }
        None => Some((Member::Range(first, first), rest)),
    }
}

/// Parses a class such as `[:digit:]`.
fn class(text: &[u32]) -> Option<(Member, &[u32])> {
    let text = after(after(text, '[')?, ':')?;
    let (name, rest) = text.split_at(text.iter().position(|c| *c == u32::from(':'))?);
    let name: String = name.iter().filter_map(|c| char::from_u32(*c)).collect();
    let test: fn(char) -> bool = match name.as_str() {
        "alnum" => char::is_alphanumeric,
        "alpha" => char::is_alphabetic,
        "blank" => |c| c == ' ' || c == '\t',
        "cntrl" => char::is_control,
        "digit" => |c| c.is_ascii_digit(),
        "graph" => |c| !c.is_control() && !c.is_whitespace(),
        "lower" => char::is_lowercase,
        "print" => |c| !c.is_control(),
        "punct" => |c| c.is_ascii_punctuation(),
        "space" => char::is_whitespace,
        "upper" => char::is_uppercase,
        "xdigit" => |c| c.is_ascii_hexdigit(),
        _ => return None,
    };
    Some((Member::Class(test), after(&rest[1..], ']')?))
}

/// Expands `{a,b}` from left to right. Returns `None` beyond [`ALTERNATIVES_MAX`] results.
pub fn alternatives(text: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut done = Vec::new();
    let mut waiting = vec![text.to_vec()];
    while let Some(text) = waiting.pop() {
        match first_braces(&text) {
            Some(marks) => {
                let before = &text[..marks[0]];
                let after = &text[marks[marks.len() - 1] + 1..];
                let choice = |ends: &[usize]| [before, &text[ends[0] + 1..ends[1]], after].concat();
                waiting.extend(marks.windows(2).rev().map(choice));
            }
            None => done.push(text),
        }
        if done.len() + waiting.len() > ALTERNATIVES_MAX {
            return None;
        }
    }
    Some(done)
}

/// Returns the positions of the `{`, the commas and the `}` of the leftmost list.
fn first_braces(text: &[u8]) -> Option<Vec<usize>> {
    let mut open = Vec::<Vec<usize>>::new();
    let mut lists = Vec::new();
    let mut bytes = text.iter().enumerate();
    while let Some((at, byte)) = bytes.next() {
        match (byte, open.last_mut()) {
            (b'\\', _) => drop(bytes.next()),
            (b'{', _) => open.push(vec![at]),
            (b',', Some(marks)) => marks.push(at),
            (b'}', Some(marks)) => {
                marks.push(at);
                lists.extend(open.pop().filter(|marks| marks.len() > 2));
            }
            _ => {}
        }
    }
    lists.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_a_shell() {
        for (pattern, text, expected) in [
            ("*.txt", "a.txt", true),
            ("*.txt", "a.txt.gz", false),
            ("a*b*c", "abxbxcxc", true),
            ("*", "", true),
            ("?", "é", true),
            ("??", "é", false),
            ("[a-c]x", "bx", true),
            ("[!a-c]x", "bx", false),
            ("[^a-c]x", "dx", true),
            ("[]-]", "-", true),
            ("[[:digit:]_]*", "1st", true),
            ("[[:upper:]]", "a", false),
            ("a[b", "a[b", true),
            (r"\*", "*", true),
            (r"\*", "a", false),
        ] {
            let matches = Pattern::new(pattern.as_bytes()).matches(text.as_bytes());
            assert_eq!(matches, expected, "{pattern} against {text}");
        }
        assert!(Pattern::new(b"a?c").matches(b"a\xffc"));
        assert!(!Pattern::new(b"a\xfe").matches(b"a\xff"));
        let any_case = Pattern::new("É[a-c]".as_bytes()).ignoring_case();
        assert!(any_case.matches("éB".as_bytes()));
        assert!(has_wildcards(b"[ab]") && !has_wildcards(br"a\*["));
    }

    #[test]
    fn many_stars_do_not_take_exponential_time() {
        let pattern = Pattern::new(format!("{}b", "*a".repeat(100)).as_bytes());
        assert!(!pattern.matches(&[b'a'; 255]));
    }

    #[test]
    fn braces_expand_in_order_and_are_limited() {
        let expand = |text: &str| alternatives(text.as_bytes()).map(|all| all.join(&b' '));
        assert_eq!(expand("{a,b{1,2}}{,~}").unwrap(), b"a a~ b1 b1~ b2 b2~");
        assert_eq!(expand(r"{a} \{b,c} {d,").unwrap(), br"{a} \{b,c} {d,");
        assert_eq!(expand(&"{a,b}".repeat(40)), None);
    }
}
