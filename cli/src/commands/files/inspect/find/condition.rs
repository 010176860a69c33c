//! The tests of `quarry find` that need only an entry's path and attributes.

use crate::parse::mode::parse_mode;
use crate::parse::pattern::Pattern;
use crate::parse::value;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, FileKind};
use std::cmp::Ordering;

/// A minute in nanoseconds.
pub const MINUTE: i128 = 60_000_000_000;

/// A day in nanoseconds.
pub const DAY: i128 = 24 * 60 * MINUTE;

/// One of a file's timestamps.
#[derive(Clone, Copy, Debug)]
pub enum Clock {
    Access,
    Change,
    Modification,
}

impl Clock {
    /// The clock that a letter of a predicate stands for, such as the `m` of `-mtime`.
    pub fn of(letter: u8) -> Clock {
        match letter {
            b'a' => Clock::Access,
            b'c' => Clock::Change,
            _ => Clock::Modification,
        }
    }

    fn read(self, attr: &Attr) -> Nanos {
        match self {
            Clock::Access => attr.atime,
            Clock::Change => attr.ctime,
            Clock::Modification => attr.mtime,
        }
    }
}

/// A test of one entry.
pub enum Condition {
    Constant(bool),
    Name(Pattern),
    Path(Pattern),
    Kind(Vec<FileKind>),
    /// The size in units of the last number, rounded up, compared with the first number.
    Size(Ordering, u64, u64),
    /// An attribute compared with a number.
    Number(fn(&Attr) -> u64, Ordering, u64),
    /// The time is after the first bound and not after the second, in nanoseconds.
    Time(Clock, i128, i128),
    ModeIs(u16),
    ModeHasAll(u16),
    ModeHasAny(u16),
}

impl Condition {
    /// Whether the entry passes the test.
    pub fn holds(&self, name: &[u8], path: &[u8], attr: &Attr) -> bool {
        match self {
            Condition::Constant(value) => *value,
            Condition::Name(pattern) => pattern.matches(name),
            Condition::Path(pattern) => pattern.matches(path),
            Condition::Kind(kinds) => kinds.contains(&attr.kind),
            Condition::Size(order, count, unit) => attr.size.div_ceil(*unit).cmp(count) == *order,
            Condition::Number(read, order, number) => read(attr).cmp(number) == *order,
            Condition::Time(clock, after, until) => {
                (after + 1..=*until).contains(&clock.read(attr).0.into())
            }
            Condition::ModeIs(mode) => attr.mode == *mode,
            Condition::ModeHasAll(bits) => attr.mode & bits == *bits,
            Condition::ModeHasAny(bits) => *bits == 0 || attr.mode & bits != 0,
        }
    }

    /// The time is later than `time`.
    pub fn newer(clock: Clock, time: Nanos) -> Condition {
        Condition::Time(clock, time.0.into(), i128::MAX)
    }

    /// Parses the argument of `-type`.
    pub fn kinds(text: &str) -> Result<Condition, String> {
        let kinds = text.split(',').map(|letter| match letter {
            "f" => Ok(FileKind::File),
            "d" => Ok(FileKind::Directory),
            "l" => Ok(FileKind::Symlink),
            "p" => Ok(FileKind::Fifo),
            "s" => Ok(FileKind::Socket),
            "c" => Ok(FileKind::CharDevice),
            "b" => Ok(FileKind::BlockDevice),
            _ => Err(format!(
                "invalid type '{text}': expected f, d, l, p, s, c or b, or a list such as f,l"
            )),
        });
        kinds.collect::<Result<_, _>>().map(Condition::Kind)
    }

    /// Parses the argument of `-size`. The spellings of find(1) round up to their unit, and all others are exact.
    pub fn size(text: &str) -> Result<Condition, String> {
        let (order, size) = signed(text);
        let digits = size.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
        let unit = match &size[digits.len()..] {
            "c" => Some(1),
            "w" => Some(2),
            "" | "b" => Some(512),
            "k" => Some(1 << 10),
            "M" => Some(1 << 20),
            "G" => Some(1 << 30),
            _ => None,
        };
        match (digits.parse(), unit) {
            (Ok(count), Some(unit)) => Ok(Condition::Size(order, count, unit)),
            _ => Ok(Condition::Size(order, value::size(size)?, 1)),
        }
    }

    /// Parses `N`, `+N` or `-N` as a test of the attribute that `read` returns.
    pub fn number(text: &str, read: fn(&Attr) -> u64) -> Result<Condition, String> {
        let (order, digits) = signed(text);
        let number = digits
            .parse()
            .map_err(|_| format!("invalid number '{text}': expected N, +N or -N"))?;
        Ok(Condition::Number(read, order, number))
    }

    /// Parses the argument of `-mtime` or `-mmin`, whose `unit` is [`DAY`] or [`MINUTE`]. As in find(1), ages are
    /// rounded down to days but up to minutes. A duration with its own unit, such as `-2h`, is exact.
    pub fn age(text: &str, clock: Clock, unit: i128, now: Nanos) -> Result<Condition, String> {
        let (order, number) = signed(text);
        let now = i128::from(now.0);
        let is_plain = number
            .bytes()
            .all(|byte| byte.is_ascii_digit() || byte == b'.');
        let (age, slack) = match number.parse::<f64>() {
            Ok(count) if is_plain => (
                (count.min(1e12) * unit as f64) as i128,
                if unit == DAY { DAY } else { 0 },
            ),
            _ if order == Ordering::Equal || is_plain => {
                return Err(format!(
                    "invalid age '{text}': expected N, +N or -N, or a duration such as -2h or +30d"
                ));
            }
            _ => (value::duration(number)?.as_nanos() as i128, 0),
        };
        Ok(match order {
            Ordering::Less => Condition::Time(clock, now - age, i128::MAX),
            Ordering::Greater => Condition::Time(clock, i128::MIN, now - age - slack),
            Ordering::Equal => Condition::Time(clock, now - age - slack, now - age - slack + unit),
        })
    }

    /// Parses the argument of `-perm`.
    pub fn mode(text: &str) -> Result<Condition, String> {
        let bits = |mode: &str| Ok::<_, String>(parse_mode(mode)?.apply(0, false, 0));
        Ok(match text.split_at_checked(1) {
            Some(("-", mode)) => Condition::ModeHasAll(bits(mode)?),
            Some(("/", mode)) => Condition::ModeHasAny(bits(mode)?),
            _ => Condition::ModeIs(bits(text)?),
        })
    }
}

/// Splits off the `+` or `-` that means more or less.
fn signed(text: &str) -> (Ordering, &str) {
    let text = text.trim();
    match text.split_at_checked(1) {
        Some(("+", rest)) => (Ordering::Greater, rest),
        Some(("-", rest)) => (Ordering::Less, rest),
        _ => (Ordering::Equal, text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_round_up_to_the_units_of_find() {
        for (text, size, expected) in [
            ("1k", 1, true),
            ("1k", 1025, false),
            ("-1M", 1, false),
            ("-1M", 0, true),
            ("+1", 513, true),
            ("+1", 512, false),
            ("5c", 5, true),
            ("-1MB", 1, true),
            ("+1.5K", 1537, true),
        ] {
            let attr = Attr {
                size,
                ..Attr::default()
            };
            assert_eq!(
                Condition::size(text).unwrap().holds(b"", b"", &attr),
                expected,
                "{text} {size}"
            );
        }
        assert!(Condition::size("big").is_err());
    }

    #[test]
    fn ages_round_as_in_find() {
        for (text, unit, seconds, expected) in [
            ("0", DAY, 86_399, true),
            ("1", DAY, 86_399, false),
            ("1", DAY, 100_000, true),
            ("+1", DAY, 100_000, false),
            ("+0", DAY, 100_000, true),
            ("-1", DAY, 100_000, false),
            ("-1", DAY, -5, true),
            ("1", MINUTE, 30, true),
            ("+1", MINUTE, 61, true),
            ("-1", MINUTE, 61, false),
            ("-2h", DAY, 7_000, true),
            ("+2h", DAY, 7_000, false),
        ] {
            let attr = Attr {
                mtime: Nanos::from_parts(-seconds, 0),
                ..Attr::default()
            };
            let condition = Condition::age(text, Clock::Modification, unit, Nanos(0)).unwrap();
            assert_eq!(
                condition.holds(b"", b"", &attr),
                expected,
                "{text} {seconds}"
            );
        }
        for text in ["", "+", "2h", "nan", "1.2.3"] {
            assert!(
                Condition::age(text, Clock::Modification, DAY, Nanos(0)).is_err(),
                "{text}"
            );
        }
    }
}
