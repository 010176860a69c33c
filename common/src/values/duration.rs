//! Parses and prints durations, such as `90s`, `1h30m`, `1.5d` and `2 weeks`.

use crate::typed::{
    Decimal, ParseError, Problem, Typed, Wording, ambiguous_comma, clean, split_while,
};
use jiff::{Span, Timestamp, ZonedDateTime};
use std::time::Duration;

const WORDING: Wording = Wording {
    name: "duration",
    syntax: "expected a number with a unit, such as 90s, 15min, 1h30m or 1.5d; the units are ms, s, min, h, d, w, mo and y",
    overflow: "it is too long",
};

// The lengths of the units in nanoseconds. Those from a day on apply where there is no calendar.
const SECOND: u64 = 1_000_000_000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
const WEEK: u64 = 7 * DAY;
const MONTH: u64 = 30 * DAY;
const YEAR: u64 = 365 * DAY;

/// The length of the unit with this lowercase name.
fn unit_named(name: &str) -> Option<u64> {
    Some(match name {
        "ns" | "nsec" | "nsecs" | "nano" | "nanos" | "nanosecond" | "nanoseconds" => 1,
        "us" | "µs" | "μs" | "usec" | "usecs" | "microsecond" | "microseconds" => 1_000,
        "ms" | "msec" | "msecs" | "millisecond" | "milliseconds" => 1_000_000,
        "s" | "sec" | "secs" | "second" | "seconds" => SECOND,
        "m" | "min" | "mins" | "minute" | "minutes" => MINUTE,
        "h" | "hr" | "hrs" | "hour" | "hours" => HOUR,
        "d" | "day" | "days" => DAY,
        "w" | "wk" | "wks" | "week" | "weeks" => WEEK,
        "mo" | "mos" | "mon" | "mth" | "mths" | "month" | "months" => MONTH,
        "y" | "yr" | "yrs" | "year" | "years" => YEAR,
        _ => return None,
    })
}

/// The direction that the text of a duration states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sign {
    /// `3h`
    Unstated,
    /// `+3h`
    Plus,
    /// `in 3h`, `3h from now`
    Ahead,
    /// `-3h`, `3h ago`
    Back,
}

/// A duration as it was typed. The length of its days, months and years depends on when it starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CalendarDuration {
    years: u64,
    months: u64,
    days: u64,
    nanos: u128,
}

/// Parses a duration with a unit. A day has 24 hours, a month 30 days and a year 365 days.
///
/// # Errors
/// A message for the user.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    Ok(parse(text)?.value)
}

/// Like [`parse_duration`], but a number without a unit counts seconds.
///
/// # Errors
/// A message for the user.
pub fn parse_seconds(text: &str) -> Result<Duration, String> {
    Ok(parse_or_seconds(text)?.value)
}

/// Like [`parse_duration`], with a note on `m` and on the length of months and years.
///
/// # Errors
/// The text is not a duration, or is ambiguous, negative or too long.
pub fn parse(text: &str) -> Result<Typed<Duration>, ParseError> {
    let Typed { value, note } = CalendarDuration::parse(text)?;
    let fixed = value.fixed();
    let fixed = fixed.ok_or_else(|| WORDING.error(text, Problem::Overflow))?;
    let note = note.or_else(|| {
        let text = clean(text);
        let fixed = format_duration(fixed);
        (value.years > 0 || value.months > 0).then(|| format!("'{text}' is read as {fixed}"))
    });
    Ok(Typed { value: fixed, note })
}

/// Like [`parse`], but a number without a unit counts seconds.
///
/// # Errors
/// As [`parse`].
pub fn parse_or_seconds(text: &str) -> Result<Typed<Duration>, ParseError> {
    match clean(text).parse::<f64>() {
        Ok(seconds) if seconds >= 0.0 => match Duration::try_from_secs_f64(seconds) {
            Ok(value) => Ok(Typed { value, note: None }),
            Err(_) => Err(WORDING.error(text, Problem::Overflow)),
        },
        _ => parse(text),
    }
}

/// Prints a duration exactly, in the largest unit up to days that divides it: `250ms`, `15m`, `36h`, `7d`.
pub fn format_duration(duration: Duration) -> String {
    let units = [
        (DAY, "d"),
        (HOUR, "h"),
        (MINUTE, "m"),
        (SECOND, "s"),
        (1_000_000, "ms"),
    ];
    let nanos = duration.as_nanos();
    let mut units = units.into_iter().map(|(len, name)| (u128::from(len), name));
    match units.find(|(len, _)| nanos.is_multiple_of(*len)) {
        _ if nanos == 0 => "0".into(),
        Some((len, name)) => format!("{}{name}", nanos / len),
        None => format!("{}.{:09}s", duration.as_secs(), duration.subsec_nanos()),
    }
}

impl CalendarDuration {
    /// Parses a duration. Only `0` needs no unit.
    ///
    /// # Errors
    /// The text is not a duration, or is ambiguous, negative or too long.
    pub fn parse(text: &str) -> Result<Typed<CalendarDuration>, ParseError> {
        let cleaned = clean(text);
        let parsed = match cleaned.as_str() {
            "0" => CalendarDuration::parse_signed("0s"),
            cleaned => CalendarDuration::parse_signed(cleaned),
        };
        match parsed {
            Ok((Sign::Back, _)) => Err(Problem::Other("it cannot be negative".into())),
            Ok((_, typed)) => Ok(typed),
            Err(problem) => Err(problem),
        }
        .map_err(|problem| WORDING.error(text, problem))
    }

    /// Parses a clean text that may state a direction.
    pub(crate) fn parse_signed(text: &str) -> Result<(Sign, Typed<CalendarDuration>), Problem> {
        let (sign, unsigned) = split_sign(text);
        let problem = match parse_terms(&unsigned) {
            Ok(typed) => return Ok((sign, typed)),
            Err(problem) => problem,
        };
        // Release 0.1.0 also took ISO 8601 (PT90M), 01:30:00 and a decimal comma (1,5h).
        let has_decimal_comma = text.as_bytes().windows(3).any(|around| {
            around[0].is_ascii_digit() && around[1] == b',' && around[2].is_ascii_digit()
        });
        let Ok(span) = text.parse::<Span>() else {
            let is_duration = parse_terms(&unsigned.replace(',', ".")).is_ok();
            return Err(if has_decimal_comma && is_duration { ambiguous_comma() } else { problem });
        };
        let value = CalendarDuration::of_span(span.abs());
        let note = value.fixed().filter(|_| has_decimal_comma).map(|fixed| {
            let fixed = format_duration(fixed);
            format!("'{text}' is read with a decimal comma, as {fixed}")
        });
        let sign = if span.is_negative() { Sign::Back } else { sign };
        Ok((sign, Typed { value, note }))
    }

    fn of_span(span: Span) -> CalendarDuration {
        let count = |count: i64| count.unsigned_abs();
        let clock = [
            (i64::from(span.get_hours()), HOUR),
            (span.get_minutes(), MINUTE),
            (span.get_seconds(), SECOND),
            (span.get_milliseconds(), 1_000_000),
            (span.get_microseconds(), 1_000),
            (span.get_nanoseconds(), 1),
        ];
        let nanos = clock.map(|(units, len)| u128::from(count(units)) * u128::from(len));
        CalendarDuration {
            years: count(span.get_years().into()),
            months: count(span.get_months().into()),
            days: 7 * count(span.get_weeks().into()) + count(span.get_days().into()),
            nanos: nanos.iter().sum(),
        }
    }

    fn add(&mut self, number: Decimal, unit: u64) -> Option<()> {
        let (field, factor) = match unit {
            YEAR => (&mut self.years, 1),
            MONTH => (&mut self.months, 1),
            WEEK => (&mut self.days, 7),
            DAY => (&mut self.days, 1),
            _ => {
                self.nanos += number.times(unit);
                return Some(());
            }
        };
        *field = field.checked_add(number.whole.checked_mul(factor)?)?;
        self.nanos += number.fraction_of(unit);
        Some(())
    }

    /// The length without a calendar; `None` on overflow.
    fn fixed(self) -> Option<Duration> {
        let calendar = [(self.years, YEAR), (self.months, MONTH), (self.days, DAY)];
        let calendar = calendar.map(|(count, len)| u128::from(count) * u128::from(len));
        duration_of(calendar.iter().sum::<u128>() + self.nanos)
    }

    /// The time this long after `start`, by the calendar of its zone; `None` if that is out of range.
    pub fn after(self, start: &ZonedDateTime) -> Option<Timestamp> {
        let day = start.checked_add(self.calendar_part()?).ok()?;
        day.timestamp().checked_add(duration_of(self.nanos)?).ok()
    }

    /// The time this long before `end`, by the calendar of its zone; `None` if that is out of range.
    pub fn before(self, end: &ZonedDateTime) -> Option<Timestamp> {
        let day = end.checked_sub(self.calendar_part()?).ok()?;
        day.timestamp().checked_sub(duration_of(self.nanos)?).ok()
    }

    fn calendar_part(self) -> Option<Span> {
        let span = Span::new().try_years(i64::try_from(self.years).ok()?);
        let span = span.ok()?.try_months(i64::try_from(self.months).ok()?);
        span.ok()?.try_days(i64::try_from(self.days).ok()?).ok()
    }
}

fn duration_of(nanos: u128) -> Option<Duration> {
    let seconds = u64::try_from(nanos / u128::from(SECOND)).ok()?;
    Some(Duration::new(seconds, (nanos % u128::from(SECOND)) as u32))
}

/// Separates the direction from the terms of a duration.
fn split_sign(text: &str) -> (Sign, String) {
    // ASCII case folding keeps the offsets.
    let lower = text.to_ascii_lowercase();
    for (prefix, suffix, sign, count) in [
        ("", " ago", Sign::Back, ""),
        ("", " from now", Sign::Ahead, ""),
        ("-", "", Sign::Back, ""),
        ("+", "", Sign::Plus, ""),
        ("in ", "", Sign::Ahead, ""),
        ("last ", "", Sign::Back, "a "),
        ("next ", "", Sign::Ahead, "a "),
    ] {
        let inner = lower.strip_prefix(prefix);
        if let Some(inner) = inner.and_then(|inner| inner.strip_suffix(suffix)) {
            let inner = &text[prefix.len()..][..inner.len()];
            return (sign, format!("{count}{}", inner.trim()));
        }
    }
    (Sign::Unstated, text.to_owned())
}

/// Parses a sequence of numbers with units, such as `1h30m` or `a day and 2 hours`.
fn parse_terms(text: &str) -> Result<Typed<CalendarDuration>, Problem> {
    let mut value = CalendarDuration::default();
    let mut units: Vec<u64> = Vec::new();
    let mut single_m = None;
    let mut rest = text;
    loop {
        let (number, after) = match rest.split_once(' ') {
            Some(("a" | "an", after)) => ("1", after),
            _ => split_while(rest, |letter| letter.is_ascii_digit() || letter == '.'),
        };
        let (name, after) = split_while(after.trim_start(), char::is_alphabetic);
        let unit = unit_named(&name.to_lowercase()).filter(|unit| !units.contains(unit));
        let unit = unit.ok_or(Problem::Syntax)?;
        let added = value.add(Decimal::parse(number)?, unit);
        added.ok_or(Problem::Overflow)?;
        if name.eq_ignore_ascii_case("m") {
            single_m = Some((units.len(), number, name));
        }
        units.push(unit);
        if after.is_empty() {
            break;
        }
        let after = after.strip_prefix(',').unwrap_or(after).trim_start();
        rest = after.strip_prefix("and ").unwrap_or(after);
    }
    // After hours or before seconds, 'm' can only mean minutes.
    let is_clear =
        |at: usize| units[..at].last() == Some(&HOUR) || units.get(at + 1) == Some(&SECOND);
    let note = match single_m.filter(|(at, ..)| !is_clear(*at)) {
        Some((_, number, "M")) => {
            let why = format!("write {number}min for minutes or {number}mo for months");
            return Err(Problem::Other(why));
        }
        Some((_, number, _)) => Some(format!(
            "'{number}m' is read as {number} minutes; write {number}min for minutes or {number}mo for months"
        )),
        None => None,
    };
    Ok(Typed { value, note })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn durations_are_read_as_people_type_them() {
        for (text, seconds) in [
            ("0", 0),
            ("0d", 0),
            ("90s", 90),
            ("7D", 604_800),
            ("1.5d", 129_600),
            ("1h30m", 5_400),
            ("1H30M", 5_400),
            ("1m30s", 90),
            ("15 Min", 900),
            ("2\u{a0}weeks\r\n", 1_209_600),
            ("a day and 2 hours", 93_600),
            ("1 day, 2 hours", 93_600),
            ("PT90M", 5_400),
            ("01:30:00", 5_400),
        ] {
            let parsed = parse(text).unwrap();
            let expected = (Duration::from_secs(seconds), None);
            assert_eq!((parsed.value, parsed.note), expected, "{text}");
        }
        for text in ["0.5", "500ms", "5e-1"] {
            assert_eq!(parse_seconds(text), Ok(Duration::from_millis(500)));
        }
    }

    #[test]
    fn ambiguous_spellings_get_a_note() {
        for (text, seconds, note) in [
            ("6m", 360, "6 minutes"),
            ("1y6m", 31_536_360, "6 minutes"),
            ("1mo", 2_592_000, "30d"),
            ("1y", 31_536_000, "365d"),
            ("1,5h", 5_400, "90m"),
        ] {
            let parsed = parse(text).unwrap();
            assert_eq!(parsed.value.as_secs(), seconds, "{text}");
            assert!(parsed.note.unwrap().contains(note), "{text}");
        }
    }

    #[test]
    fn errors_name_the_cause() {
        for (texts, cause) in [
            (
                &["", "7", "d", "soon", "1h30", "1d1d", "12:00", "1x"][..],
                "expected a number with a unit",
            ),
            (&["-1d", "3 days ago"], "negative"),
            (&["6M"], "6mo for months"),
            (&["1,5d", "1,000 days"], "comma"),
            (&["99999999999999999999s", "999999999999999y"], "too long"),
        ] {
            for text in texts {
                let error = parse_duration(text).unwrap_err();
                assert!(error.contains(text) && error.contains(cause), "{error}");
            }
        }
        for text in ["-1", "nan", "inf", "1e30"] {
            assert!(parse_seconds(text).is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn a_printed_duration_can_be_typed_back(count: u32, unit in 0..6usize) {
            let unit = [1, 1_000_000, SECOND, MINUTE, HOUR, DAY][unit];
            let duration = Duration::from_nanos(unit) * count;
            prop_assert_eq!(parse_duration(&format_duration(duration)), Ok(duration));
            prop_assert!(parse_duration(&crate::time::rounded(duration)).is_ok());
        }

        /// Release 0.1.0 parsed durations as jiff spans.
        #[test]
        fn released_spellings_keep_their_meaning(
            text in "[+-]?([0-9] ?y,? ?)?([0-9]mo ?)?([0-9]w)?([0-9] days )?([0-9]([.,][0-9]{1,3})?h ?)?([0-9]{1,3}m)?([0-9]s)?( ago)?"
        ) {
            let now: ZonedDateTime = "2026-01-31T12:00[Europe/Berlin]".parse().unwrap();
            if let Ok(span) = text.parse::<Span>() {
                let (sign, typed) = CalendarDuration::parse_signed(&clean(&text)).unwrap();
                let time = match sign {
                    Sign::Back => typed.value.before(&now),
                    _ => typed.value.after(&now),
                };
                prop_assert_eq!(time, Some(now.checked_add(span).unwrap().timestamp()));
            }
        }

        #[test]
        fn no_text_panics(text in "(in |last )?[0-9., +:PTdhmMyµé-]{0,24}( ago)?") {
            parse_seconds(&text).ok();
        }
    }
}
