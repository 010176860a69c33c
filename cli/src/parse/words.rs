//! Splits a script into lines of words, with the quoting rules of the shell and none of its expansions.

use quarry_common::input_file;
use std::fmt;

const BOM: &[u8] = b"\xef\xbb\xbf";

/// A shell would give these a meaning, so taking them literally would do something that was not intended.
const SPECIAL: &[u8] = b";|&<>*?$`";

/// The words of one command.
#[derive(Debug, PartialEq, Eq)]
pub struct Line {
    /// The line on which the command starts, counted from 1.
    pub number: usize,
    /// At least one word.
    pub words: Vec<Vec<u8>>,
}

/// A mistake in a script.
#[derive(Debug, PartialEq, Eq)]
pub struct LineError {
    /// The line, counted from 1.
    pub number: usize,
    /// The cause and the remedy.
    pub text: String,
}

impl fmt::Display for LineError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.number, self.text)
    }
}

struct Scanner<'a> {
    rest: &'a [u8],
    number: usize,
}

impl Scanner<'_> {
    /// The next byte. CRLF and CR are one newline each.
    fn peek(&self) -> Option<u8> {
        match self.rest {
            [b'\r', ..] => Some(b'\n'),
            rest => rest.first().copied(),
        }
    }

    fn take(&mut self) -> Option<u8> {
        let byte = self.peek()?;
        let len = if self.rest.starts_with(b"\r\n") { 2 } else { 1 };
        self.rest = &self.rest[len..];
        self.number += usize::from(byte == b'\n');
        Some(byte)
    }

    /// Inside quotes, a CR without an LF is part of the word.
    fn take_quoted(&mut self, quote: char) -> Result<u8, String> {
        if let [b'\r', rest @ ..] = self.rest
            && !rest.starts_with(b"\n")
        {
            self.rest = rest;
            return Ok(b'\r');
        }
        self.take()
            .ok_or_else(|| format!("the closing {quote} is missing"))
    }

    /// Reads the words up to the end of the line.
    fn words(&mut self) -> Result<Vec<Vec<u8>>, String> {
        let mut words = Vec::new();
        let mut word: Option<Vec<u8>> = None;
        while let Some(byte) = self.take() {
            match byte {
                b'\n' => break,
                b' ' | b'\t' => words.extend(word.take()),
                b'#' if word.is_none() => {
                    while self.peek().is_some_and(|byte| byte != b'\n') {
                        self.take();
                    }
                }
                b'\\' => match self.take() {
                    Some(b'\n') => {}
                    Some(byte) => word.get_or_insert_default().push(byte),
                    None => return Err("the script ends with a backslash".to_owned()),
                },
                b'\'' => self.single_quoted(word.get_or_insert_default())?,
                b'"' => self.double_quoted(word.get_or_insert_default())?,
                b'$' if self.peek() == Some(b'\'') => {
                    self.take();
                    self.escape_quoted(word.get_or_insert_default())?;
                }
                _ if SPECIAL.contains(&byte) => {
                    return Err(format!(
                        "unexpected '{}': a script has one command per line and expands neither \
                         patterns nor variables; quote the character if it is part of a name",
                        char::from(byte)
                    ));
                }
                _ => word.get_or_insert_default().push(byte),
            }
        }
        words.extend(word);
        Ok(words)
    }

    fn single_quoted(&mut self, word: &mut Vec<u8>) -> Result<(), String> {
        loop {
            match self.take_quoted('\'')? {
                b'\'' => return Ok(()),
                byte => word.push(byte),
            }
        }
    }

    fn double_quoted(&mut self, word: &mut Vec<u8>) -> Result<(), String> {
        loop {
            match self.take_quoted('"')? {
                b'"' => return Ok(()),
                b'\\' => match self.take_quoted('"')? {
                    b'\n' => {}
                    byte @ (b'"' | b'\\' | b'$' | b'`') => word.push(byte),
                    byte => word.extend([b'\\', byte]),
                },
                byte => word.push(byte),
            }
        }
    }

    /// Reads `$'...'`, which `printf %q` writes for names with control characters.
    fn escape_quoted(&mut self, word: &mut Vec<u8>) -> Result<(), String> {
        loop {
            match self.take_quoted('\'')? {
                b'\'' => return Ok(()),
                b'\\' => word.push(self.escape()?),
                byte => word.push(byte),
            }
        }
    }

    fn escape(&mut self) -> Result<u8, String> {
        if matches!(self.peek(), Some(b'0'..=b'7')) {
            return self.byte_in_digits(8, 3);
        }
        Ok(match self.take_quoted('\'')? {
            b'x' => return self.byte_in_digits(16, 2),
            b'a' => 0x07,
            b'b' => 0x08,
            b'e' | b'E' => 0x1b,
            b'f' => 0x0c,
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            b'v' => 0x0b,
            byte @ (b'\\' | b'\'' | b'"' | b'?') => byte,
            byte => return Err(format!("unknown escape '\\{}'", byte.escape_ascii())),
        })
    }

    fn byte_in_digits(&mut self, radix: u32, len_max: usize) -> Result<u8, String> {
        let mut digits = String::new();
        while digits.len() < len_max
            && let Some(digit) = self.peek().map(char::from)
            && digit.is_digit(radix)
        {
            digits.push(digit);
            self.take();
        }
        u8::from_str_radix(&digits, radix).map_err(|_| format!("invalid byte escape '{digits}'"))
    }
}

/// Splits a script into commands. Blank lines, comments and a byte order mark are skipped.
///
/// # Errors
/// A quote is not closed, or a character has a meaning in the shell that it does not have here.
pub fn split(script: &[u8]) -> Result<Vec<Line>, LineError> {
    // Only UTF-16 is decoded, because names need not be valid UTF-8.
    let decoded = script
        .contains(&0)
        .then(|| input_file::decode(script).ok())
        .flatten();
    let script = decoded.as_ref().map_or(script, String::as_bytes);
    if let Some(at) = script.iter().position(|byte| *byte == 0) {
        let number = script[..at].split(|byte| *byte == b'\n').count();
        let text = "unexpected NUL byte: save the script as UTF-8 text".to_owned();
        return Err(LineError { number, text });
    }
    let mut scanner = Scanner {
        rest: script,
        number: 1,
    };
    let mut lines = Vec::new();
    while !scanner.rest.is_empty() {
        // Files that were concatenated can have one each.
        scanner.rest = scanner.rest.strip_prefix(BOM).unwrap_or(scanner.rest);
        let number = scanner.number;
        let words = scanner.words().map_err(|text| LineError { number, text })?;
        if !words.is_empty() {
            lines.push(Line { number, words });
        }
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_quoted_as_in_the_shell() {
        let cases: [(&str, &[&[u8]]); 8] = [
            ("  a\tb  # c 'd", &[b"a", b"b"]),
            ("a#b '#' ''", &[b"a#b", b"#", b""]),
            (r#"'a "b'"c 'd"e\ f"#, &[b"a \"bc 'de f"]),
            (r#""\"\\\$\n" '\'"#, &[b"\"\\$\\n", b"\\"]),
            (r"$'a\n\303\xff\''", &[b"a\n\xc3\xff'"]),
            ("a \\\r\n b\r\n", &[b"a", b"b"]),
            ("\u{feff}'*' \\? \"$x;\"", &[b"*", b"?", b"$x;"]),
            ("'a\nb'", &[b"a\nb"]),
        ];
        for (script, words) in cases {
            let lines = split(script.as_bytes()).unwrap();
            assert_eq!(lines.len(), 1, "{script:?}");
            assert_eq!(lines[0].words, words, "{script:?}");
        }
    }

    #[test]
    fn line_ends_and_encodings_do_not_change_a_script() {
        let script = "# comment\na \\\n é\n\nb # comment\nc\n";
        let expected = split(script.as_bytes()).unwrap();
        assert_eq!(expected.len(), 3);
        for text in [
            script.replace('\n', "\r"),
            script.replace('\n', "\r\n"),
            script.replacen('\n', "\r", 2),
        ] {
            assert_eq!(split(text.as_bytes()).unwrap(), expected, "{text:?}");
            let marked = format!("\u{feff}{text}");
            let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            assert_eq!(split(&utf16).unwrap(), expected, "{text:?}");
        }
        assert_eq!(split(b"'Icon\r'\xff").unwrap()[0].words, [b"Icon\r\xff"]);
    }

    #[test]
    fn commands_and_mistakes_have_the_number_of_their_first_line() {
        let lines = split(b"# comment\r\n\r\na \\\n b\n'c\nd'\ne").unwrap();
        let numbers: Vec<usize> = lines.iter().map(|line| line.number).collect();
        assert_eq!(numbers, [3, 5, 7]);
        for bad in [
            "'b\nc", "\"b", "b; c", "/*", "$HOME", "b\\", "b\0", r"$'\q'", r"$'\777'",
        ] {
            let error = split(format!("a\n{bad}").as_bytes()).unwrap_err();
            assert_eq!(error.number, 2, "{bad:?}: {error}");
        }
    }
}
