//! The formats of `stat -c` and `stat --printf`.

use crate::error::UsageError;
use crate::files::owners::{Owners, owner_and_group};
use crate::files::verbose::quoted;
use crate::output::format::mode_text;
use crate::parse::path::escaped;
use anyhow::Result;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, FileKind, FileVersion};

const DIRECTIVES: &[u8] = b"aAbBfFgGhinNstTuUvwWxXyYzZ";

/// The unit of `%b`, as in stat(2).
const BLOCK_LEN: u64 = 512;

/// A parsed format.
#[derive(Debug)]
pub struct Format(Vec<Piece>);

#[derive(Debug)]
enum Piece {
    Byte(u8),
    Directive(Directive),
}

/// `%`, flags, a width, a precision and a letter, as in printf(3).
#[derive(Debug)]
struct Directive {
    flags: Vec<u8>,
    width: usize,
    precision: Option<usize>,
    letter: u8,
}

/// The file to describe.
pub struct Subject<'a> {
    /// The file's path, prepared for standard output.
    pub name: &'a [u8],
    /// The file's path.
    pub path: &'a [u8],
    /// The file's attributes.
    pub attr: &'a Attr,
    /// The target, if it is a symbolic link.
    pub target: Option<&'a [u8]>,
    /// The names of users and groups.
    pub owners: &'a Owners,
}

impl Format {
    /// Parses the format of `-c`.
    ///
    /// # Errors
    /// [`UsageError`] for an unknown directive.
    pub fn line(text: &[u8]) -> Result<Format> {
        let mut format = Format::parse(text, false)?;
        format.0.push(Piece::Byte(b'\n'));
        Ok(format)
    }

    /// Parses the format of `--printf`.
    ///
    /// # Errors
    /// [`UsageError`] for an unknown directive.
    pub fn printf(text: &[u8]) -> Result<Format> {
        Format::parse(text, true)
    }

    fn parse(mut rest: &[u8], has_escapes: bool) -> Result<Format> {
        let mut pieces = Vec::new();
        while let Some((&byte, after)) = rest.split_first() {
            rest = after;
            pieces.push(match (byte, after) {
                (b'%', [] | [b'%', ..]) => {
                    take(&mut rest, 1, |_| true);
                    Piece::Byte(b'%')
                }
                (b'%', _) => Piece::Directive(Directive::parse(&mut rest)?),
                (b'\\', _) if has_escapes => Piece::Byte(unescape(&mut rest)),
                _ => Piece::Byte(byte),
            });
        }
        Ok(Format(pieces))
    }

    /// Returns the text for one file.
    pub fn render(&self, file: &Subject<'_>) -> Vec<u8> {
        let mut text = Vec::new();
        for piece in &self.0 {
            match piece {
                Piece::Byte(byte) => text.push(*byte),
                Piece::Directive(directive) => text.extend(directive.render(file)),
            }
        }
        text
    }
}

/// Removes and returns up to `limit` leading bytes that `is_wanted` accepts.
fn take<'a>(rest: &mut &'a [u8], limit: usize, is_wanted: fn(&u8) -> bool) -> &'a [u8] {
    let len = rest
        .iter()
        .take(limit)
        .take_while(|byte| is_wanted(byte))
        .count();
    let (taken, after) = rest.split_at(len);
    *rest = after;
    taken
}

fn number(digits: &[u8], radix: u32) -> Option<usize> {
    usize::from_str_radix(std::str::from_utf8(digits).ok()?, radix).ok()
}

/// Reads what follows a backslash.
fn unescape(rest: &mut &[u8]) -> u8 {
    if let Some(value) = number(take(rest, 3, |byte| (b'0'..=b'7').contains(byte)), 8) {
        return value as u8;
    }
    match take(rest, 1, |_| true) {
        b"x" => number(take(rest, 2, u8::is_ascii_hexdigit), 16).map_or(b'x', |value| value as u8),
        b"a" => 0x07,
        b"b" => 0x08,
        b"e" => 0x1b,
        b"f" => 0x0c,
        b"n" => b'\n',
        b"r" => b'\r',
        b"t" => b'\t',
        b"v" => 0x0b,
        other => other.first().copied().unwrap_or(b'\\'),
    }
}

impl Directive {
    /// Reads what follows a percent sign.
    fn parse(rest: &mut &[u8]) -> Result<Directive> {
        let start = *rest;
        let flags = take(rest, usize::MAX, |byte| b"-0#".contains(byte)).to_vec();
        let width = number(take(rest, 4, u8::is_ascii_digit), 10).unwrap_or(0);
        let has_precision = !take(rest, 1, |byte| *byte == b'.').is_empty();
        let precision = has_precision.then(|| number(take(rest, 4, u8::is_ascii_digit), 10));
        match take(rest, 1, |_| true) {
            [letter] if DIRECTIVES.contains(letter) => Ok(Directive {
                flags,
                width,
                precision: precision.map(|digits| digits.unwrap_or(9)),
                letter: *letter,
            }),
            _ => {
                let typed = escaped(&start[..start.len() - rest.len()]);
                let text = format!("invalid directive '%{typed}': 'quarry stat --help' lists them");
                Err(UsageError::new(text).into())
            }
        }
    }

    fn render(&self, file: &Subject<'_>) -> Vec<u8> {
        let number = self.number(file.attr);
        let is_number = number.is_some();
        let value = number.map_or_else(|| self.text(file), String::into_bytes);
        let missing = self.width.saturating_sub(value.len());
        if self.flags.contains(&b'-') {
            return [value, vec![b' '; missing]].concat();
        }
        let has_zeros = is_number && self.flags.contains(&b'0');
        [vec![if has_zeros { b'0' } else { b' ' }; missing], value].concat()
    }

    /// Returns the value of a numeric directive.
    fn number(&self, attr: &Attr) -> Option<String> {
        Some(match self.letter {
            b'a' if self.flags.contains(&b'#') && attr.mode != 0 => format!("0{:o}", attr.mode),
            b'a' => format!("{:o}", attr.mode),
            b'b' => attr.stored.div_ceil(BLOCK_LEN).to_string(),
            b'B' => BLOCK_LEN.to_string(),
            b'f' => format!("{:x}", file_type(attr).0 | attr.mode),
            b'g' => attr.gid.to_string(),
            b'h' => attr.links.to_string(),
            b'i' => attr.inode.0.to_string(),
            b's' => attr.size.to_string(),
            b't' => format!("{:x}", rustix::fs::major(attr.device)),
            b'T' => format!("{:x}", rustix::fs::minor(attr.device)),
            b'u' => attr.uid.to_string(),
            b'W'..=b'Z' => seconds(self.time(attr), self.precision.unwrap_or(0)),
            _ => return None,
        })
    }

    fn text(&self, file: &Subject<'_>) -> Vec<u8> {
        let attr = file.attr;
        let mut text = match (self.letter, file.target) {
            (b'n', _) => file.name.to_vec(),
            (b'N', None) => quoted(file.path).into(),
            (b'N', Some(target)) => format!("{} -> {}", quoted(file.path), quoted(target)).into(),
            (b'A', _) => mode_text(attr.kind, attr.mode).into(),
            (b'v', _) => FileVersion::of(attr).to_string().into(),
            (b'F', _) => file_type(attr).1.into(),
            (b'U', _) => owner_and_group(Some(file.owners), attr).0.into(),
            (b'G', _) => owner_and_group(Some(file.owners), attr).1.into(),
            _ => full_time(self.time(attr)).into(),
        };
        text.truncate(self.precision.unwrap_or(usize::MAX));
        text
    }

    fn time(&self, attr: &Attr) -> Nanos {
        match self.letter.to_ascii_lowercase() {
            b'w' => attr.btime,
            b'x' => attr.atime,
            b'y' => attr.mtime,
            _ => attr.ctime,
        }
    }
}

/// Returns the `S_IFMT` bits and the name that stat(1) gives to a file's type.
fn file_type(attr: &Attr) -> (u16, &'static str) {
    match attr.kind {
        FileKind::File if attr.size == 0 => (0o100_000, "regular empty file"),
        FileKind::File => (0o100_000, "regular file"),
        FileKind::Directory => (0o040_000, "directory"),
        FileKind::Symlink => (0o120_000, "symbolic link"),
        FileKind::Fifo => (0o010_000, "fifo"),
        FileKind::Socket => (0o140_000, "socket"),
        FileKind::CharDevice => (0o020_000, "character special file"),
        FileKind::BlockDevice => (0o060_000, "block special file"),
    }
}

/// Formats seconds since 1970 with `digits` decimals.
fn seconds(time: Nanos, digits: usize) -> String {
    if digits == 0 {
        return time.parts().0.to_string();
    }
    let sign = if time.0 < 0 { "-" } else { "" };
    let nanos = time.0.unsigned_abs();
    let fraction = format!("{:09}", nanos % 1_000_000_000);
    format!(
        "{sign}{}.{fraction:0<digits$.digits$}",
        nanos / 1_000_000_000
    )
}

/// Formats a time in the local zone, with nanoseconds and the offset.
fn full_time(time: Nanos) -> String {
    let (seconds, nanos) = time.parts();
    match jiff::Timestamp::new(seconds, nanos as i32) {
        Ok(stamp) => {
            let zoned = stamp.to_zoned_datetime(jiff::tz::TimeZone::system());
            let (clock, offset) = (zoned.strftime("%Y-%m-%d %H:%M:%S"), zoned.strftime("%z"));
            format!("{clock}.{nanos:09} {offset}")
        }
        Err(_) => format!("@{seconds}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_directives_are_named() {
        for (format, named) in [("%q", "'%q'"), ("a %-5", "'%-5'"), ("%99999s", "'%99999'")] {
            let error = Format::line(format.as_bytes()).unwrap_err();
            assert!(error.to_string().contains(named), "{error}");
        }
    }

    #[test]
    fn seconds_have_the_requested_decimals() {
        assert_eq!(seconds(Nanos(1_500_000_000), 0), "1");
        assert_eq!(seconds(Nanos(1_500_000_000), 3), "1.500");
        assert_eq!(seconds(Nanos(-1_250_000_000), 11), "-1.25000000000");
    }
}
