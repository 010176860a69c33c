//! The parts that the parsers of sizes, durations, times and retention rules share.
//!
//! A parser never guesses silently. It refuses a spelling with two plausible meanings, unless a released program gave
//! it one of them. Then it keeps that meaning and returns a note for the user.

use std::fmt;

/// A value that a user typed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Typed<T> {
    /// The value.
    pub value: T,
    /// How the text was understood, if it could have meant something else.
    pub note: Option<String>,
}

/// Why a text is not a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Problem {
    /// The text does not look like a value of this kind.
    Syntax,
    /// The value exceeds the largest of its kind.
    Overflow,
    /// The text looks like a value, but is ambiguous or impossible for this reason.
    Other(String),
}

/// A text that is not a value. It displays as a complete message for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParseError {
    /// The cause.
    pub problem: Problem,
    message: String,
}

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for ParseError {}

impl From<ParseError> for String {
    fn from(error: ParseError) -> String {
        error.message
    }
}

/// The wording of the errors for one kind of value.
pub(crate) struct Wording {
    pub name: &'static str,
    pub syntax: &'static str,
    pub overflow: &'static str,
}

impl Wording {
    pub fn error(&self, text: &str, problem: Problem) -> ParseError {
        let why: &str = match &problem {
            Problem::Syntax => self.syntax,
            Problem::Overflow => self.overflow,
            Problem::Other(why) => why,
        };
        let message = format!("invalid {} '{}': {why}", self.name, text.escape_debug());
        ParseError { problem, message }
    }
}

/// Undoes the changes that editors and copying make to a value: removes invisible characters and surrounding quotes,
/// and replaces each run of white space by one space and typographic dashes by `-`.
pub fn clean(text: &str) -> String {
    let visible = text.chars().filter_map(|letter| match letter {
        '\u{feff}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}' => None,
        '\u{2010}'..='\u{2013}' | '\u{2212}' => Some('-'),
        letter => Some(letter),
    });
    let visible: String = visible.collect();
    let unquoted = visible.trim().trim_matches(['"', '\'', '“', '”', '‘', '’']);
    unquoted.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Splits `text` before the first character that `belongs` rejects.
pub(crate) fn split_while(text: &str, belongs: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|letter| !belongs(letter)).unwrap_or(text.len()))
}

/// Whether `text` consists of one or more ASCII digits.
pub(crate) fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// A non-negative decimal number, without the rounding errors of floating point.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Decimal {
    pub whole: u64,
    /// The fraction, in parts of [`Decimal::ONE`].
    fraction: u64,
}

impl Decimal {
    const FRACTION_DIGITS: usize = 18;
    const ONE: u128 = 10u128.pow(Decimal::FRACTION_DIGITS as u32);

    /// Parses `12`, `1.5` or `.5`.
    pub fn parse(text: &str) -> Result<Decimal, Problem> {
        let (whole, fraction) = match text.split_once('.') {
            Some(("", fraction)) => ("0", fraction),
            Some(parts) => parts,
            None => (text, "0"),
        };
        if !is_digits(whole) || !is_digits(fraction) {
            return Err(Problem::Syntax);
        }
        let fraction = format!("{fraction:0<len$.len$}", len = Decimal::FRACTION_DIGITS);
        Ok(Decimal {
            whole: whole.parse().map_err(|_| Problem::Overflow)?,
            fraction: fraction.parse().map_err(|_| Problem::Syntax)?,
        })
    }

    /// The fraction times `unit`, rounded up.
    pub fn fraction_of(self, unit: u64) -> u128 {
        (u128::from(self.fraction) * u128::from(unit)).div_ceil(Decimal::ONE)
    }

    /// The number times `unit`, rounded up.
    pub fn times(self, unit: u64) -> u128 {
        u128::from(self.whole) * u128::from(unit) + self.fraction_of(unit)
    }
}

/// The reason for refusing `1,5G` and `1,000d`.
pub(crate) fn ambiguous_comma() -> Problem {
    let why = "a comma can mark a fraction or group thousands: use a point for a fraction, and no separator for thousands";
    Problem::Other(why.into())
}
