//! Parses absolute and relative times.

use super::Nanos;
use super::calendar::{self, in_zone};
use super::format::format_second;
use super::zone::format_offset;
use crate::duration::{CalendarDuration, Sign};
use crate::typed::{Decimal, ParseError, Problem, Typed, Wording, clean, is_digits};
use jiff::civil::DateTime;
use jiff::{Timestamp, ZonedDateTime};

const WORDING: Wording = Wording {
    name: "time",
    syntax: "expected a date or a duration, such as 2026-11-20, '2026-11-20 10:00 UTC', yesterday, 10:00, 3h or @1767261600",
    overflow: "it is after the year 2261",
};

/// Where to look for a time that does not say on which side of now it is, such as `3h` or `10:00`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// `3h` is three hours ago, and `10:00` is the latest time at which the clock showed it.
    Past,
    /// `3h` is in three hours, and `10:00` is the next time at which the clock shows it.
    Future,
    /// As in date(1): `3h` is in three hours, and `10:00` is today.
    Any,
}

/// A parsed time whose range has not been checked.
pub(super) struct Reading {
    pub stamp: Timestamp,
    /// Whether the parser had to choose among several times that the text could mean.
    pub is_choice: bool,
}

/// Parses a time. A time without a zone is in that of `now`, and a day without a time of day means its start.
///
/// # Errors
/// The text is not a time, is ambiguous (`01/02/2026`), or is outside the range of [`Nanos`].
pub fn parse_time(
    text: &str,
    now: &ZonedDateTime,
    direction: Direction,
) -> Result<Typed<Nanos>, ParseError> {
    parse_clean(&clean(text), now, direction).map_err(|problem| WORDING.error(text, problem))
}

fn parse_clean(
    text: &str,
    now: &ZonedDateTime,
    direction: Direction,
) -> Result<Typed<Nanos>, Problem> {
    if let Some(seconds) = text.strip_prefix('@') {
        let (sign, seconds) = match seconds.strip_prefix('-') {
            Some(seconds) => (-1, seconds),
            None => (1, seconds),
        };
        let nanos = Decimal::parse(seconds)?.times(1_000_000_000) as i128;
        let value = in_range(sign * nanos)?;
        return Ok(Typed { value, note: None });
    }
    let (reading, note) = match relative(text, now, direction) {
        Ok(Typed { value, note }) => (value, note),
        Err(Problem::Syntax) => (absolute(text, now, direction)?, None),
        Err(problem) => return Err(problem),
    };
    let value = in_range(reading.stamp.as_nanosecond())?;
    let note = note.or_else(|| {
        reading.is_choice.then(|| {
            let zone = now.time_zone();
            let offset = format_offset(zone.to_offset(reading.stamp));
            let time = format_second(value, zone);
            let time = time.strip_suffix(&offset).unwrap_or(&time);
            format!("'{text}' is read as {time} {offset}")
        })
    });
    Ok(Typed { value, note })
}

fn too_early() -> Problem {
    Problem::Other("it is before the year 1678".into())
}

fn in_range(nanos: i128) -> Result<Nanos, Problem> {
    match i64::try_from(nanos) {
        Ok(nanos) => Ok(Nanos(nanos)),
        Err(_) if nanos < 0 => Err(too_early()),
        Err(_) => Err(Problem::Overflow),
    }
}

/// Parses `now`, or a duration from now.
fn relative(
    text: &str,
    now: &ZonedDateTime,
    direction: Direction,
) -> Result<Typed<Reading>, Problem> {
    // 10:00:00 is a time of day here.
    if text.contains(':') {
        return Err(Problem::Syntax);
    }
    let is_now = text.eq_ignore_ascii_case("now");
    let (sign, typed) = CalendarDuration::parse_signed(if is_now { "0s" } else { text })?;
    let stamp = match (sign, direction) {
        (Sign::Back, _) | (Sign::Unstated | Sign::Plus, Direction::Past) => {
            typed.value.before(now).ok_or_else(too_early)?
        }
        _ => typed.value.after(now).ok_or(Problem::Overflow)?,
    };
    // Release 0.1.0 read '--at +3h' as three hours ago.
    let is_choice = (sign, direction) == (Sign::Plus, Direction::Past);
    Ok(Typed {
        value: Reading { stamp, is_choice },
        note: typed.note,
    })
}

/// Parses ISO 8601 and RFC 9557, and then the less regular forms.
fn absolute(text: &str, now: &ZonedDateTime, direction: Direction) -> Result<Reading, Problem> {
    if let Ok(stamp) = text.parse::<Timestamp>() {
        let is_choice = false;
        return Ok(Reading { stamp, is_choice });
    }
    // The civil parser skips an offset or a zone in brackets.
    match text.parse::<DateTime>() {
        Ok(civil) if text.ends_with(']') => match text.parse::<ZonedDateTime>() {
            Ok(zoned) => in_zone(civil, zoned.time_zone()),
            Err(error) => Err(Problem::Other(error.to_string())),
        },
        Ok(civil) => in_zone(civil, now.time_zone()),
        Err(_) if is_digits(text) && text.len() == 10 => Err(Problem::Other(format!(
            "write @{text} for seconds since 1970"
        ))),
        Err(_) => calendar::parse(text, now, direction),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::format_minute;
    use proptest::prelude::*;

    /// A Friday.
    fn now() -> ZonedDateTime {
        "2026-11-20T12:00:00+01:00[Europe/Berlin]".parse().unwrap()
    }

    /// The time in UTC, and whether it has a note.
    fn read(text: &str, direction: Direction) -> (String, bool) {
        let typed = parse_time(text, &now(), direction).unwrap();
        (typed.value.timestamp().to_string(), typed.note.is_some())
    }

    #[test]
    fn one_time_has_many_spellings() {
        for text in [
            "2026-11-20T10:00",
            "2026-11-20 10:00:00",
            "2026-11-20T09:00:00Z",
            "2026-11-20T18:00[Asia/Tokyo]",
            "2026-11-20 18:00 Asia/Tokyo",
            "2026-11-20 09:00 UTC",
            "2026-11-20 09:00utc",
            "2026-11-20 10:00:00 +0100",
            "2026-11-20 10:00:00.000000000 +0100 CET",
            "2026-11-20 04:00 UTC-5",
            "2026-11-20_10:00",
            "2026/11/20 10:00",
            "20.11.2026 10:00",
            "11/20/2026 10:00 AM",
            "20-Oct-2026 11:00 +02:00",
            "Fri Nov 20 10:00:00 CET 2026",
            "Fri 20 Nov 2026 09:00:00 AM UTC",
            "Fri, 20 Nov 2026 09:00:00 GMT",
            "Friday, November 20th, 2026 at 10am",
            "November 20, 2026 10:00\u{202f}a.m.",
            "\u{feff}2026\u{2011}11\u{2011}20\u{a0}10:00\r\n",
            "@1795165200",
            "2h",
            "2 hours ago",
            "-120min",
        ] {
            let month = if text.contains("Oct") { 10 } else { 11 };
            let expected = (format!("2026-{month}-20T09:00:00Z"), false);
            assert_eq!(read(text, Direction::Past), expected, "{text}");
        }
    }

    #[test]
    fn a_choice_among_several_times_gets_a_note() {
        use Direction::{Any, Future, Past};
        for (text, direction, expected, has_note) in [
            ("now", Past, "2026-11-20T11:00:00Z", false),
            ("2026-11-20", Past, "2026-11-19T23:00:00Z", false),
            ("1.5d", Past, "2026-11-18T23:00:00Z", false),
            ("1mo", Past, "2026-10-20T10:00:00Z", false),
            ("last week", Any, "2026-11-13T11:00:00Z", false),
            ("1y", Future, "2027-11-20T11:00:00Z", false),
            ("in 3 hours", Past, "2026-11-20T14:00:00Z", false),
            ("+3h", Past, "2026-11-20T08:00:00Z", true),
            ("6m", Future, "2026-11-20T11:06:00Z", true),
            ("yesterday", Past, "2026-11-18T23:00:00Z", true),
            ("Yesterday 3pm", Past, "2026-11-19T14:00:00Z", true),
            ("tomorrow noon", Future, "2026-11-21T11:00:00Z", true),
            ("10:00", Past, "2026-11-20T09:00:00Z", true),
            ("10:00", Future, "2026-11-21T09:00:00Z", true),
            ("13:00:00", Past, "2026-11-19T12:00:00Z", true),
            ("13:00", Any, "2026-11-20T12:00:00Z", true),
            ("Dec 24 12:30am", Past, "2025-12-23T23:30:00Z", true),
            ("Jan 5", Future, "2027-01-04T23:00:00Z", true),
            ("2026-11-20 04:00 EST", Past, "2026-11-20T09:00:00Z", true),
            // The clocks skip the first of these times, and show the second twice.
            ("2026-03-29 02:30", Past, "2026-03-29T01:30:00Z", true),
            ("2026-10-25 02:30", Past, "2026-10-25T00:30:00Z", true),
            ("2026-10-25 02:30 CET", Past, "2026-10-25T01:30:00Z", false),
        ] {
            let expected = (expected.to_owned(), has_note);
            assert_eq!(read(text, direction), expected, "{text}");
        }
    }

    #[test]
    fn errors_name_the_cause() {
        for (text, cause) in [
            ("01/02/2026", "2026-01-02 or 2026-02-01"),
            ("01.02.26", "four digits"),
            ("2026-02-30", "no such date"),
            ("2026-11-20 25:00", "no such time of day"),
            ("13:00 pm", "no such time of day"),
            ("Mon Nov 20 2026", "is a Friday"),
            ("2026-11-20 10:00 IST", "offset"),
            ("2026-11-20T10:00[Europe/Nowhere]", "Nowhere"),
            ("2026-11-20 10:00 Europe/Nowhere", "Nowhere"),
            ("1795165200", "@1795165200"),
            ("2300-01-01", "after the year"),
            ("9999-12-31", "after the year"),
            ("@1795165200000", "after the year"),
            ("1000-01-01", "before the year"),
            ("99999y", "before the year"),
            ("6M", "6mo"),
        ] {
            let error = parse_time(text, &now(), Direction::Past).unwrap_err();
            assert!(error.to_string().contains(cause), "{error}");
        }
    }

    #[test]
    fn usual_snapshot_names_are_not_times() {
        for text in [
            "",
            "0",
            "2026",
            "1.2.3",
            "monday",
            "may",
            "UTC",
            "before-the-upgrade",
            "2026-11-20T10-00-05",
            "auto-2026-11-20T10-00-00",
            "2026-11-20-old",
            "2026-11-20 old",
        ] {
            let error = parse_time(text, &now(), Direction::Past).unwrap_err();
            assert_eq!(error.problem, Problem::Syntax, "{text}");
        }
    }

    proptest! {
        #[test]
        fn a_printed_time_can_be_typed_back(
            // The second range surrounds the end of daylight saving time in 2026.
            seconds in prop_oneof![0..9_000_000_000i64, 1_792_880_000..1_792_900_000i64],
            nanos: i64,
        ) {
            let now = now();
            let typed = |text: String| {
                let typed = parse_time(&text, &now, Direction::Past).unwrap();
                assert_eq!(typed.note, None, "{text}");
                typed.value
            };
            let time = Nanos::from_parts(seconds, 0);
            let minute = Nanos::from_parts(seconds - seconds % 60, 0);
            prop_assert_eq!(typed(format_second(time, now.time_zone())), time);
            prop_assert_eq!(typed(format_minute(time, now.time_zone())), minute);
            prop_assert_eq!(typed(Nanos(nanos).timestamp().to_string()), Nanos(nanos));
        }

        #[test]
        fn no_text_panics(text in "([0-9]{1,4}|[ :./+@Tté-]|am|pm|nov|UTC|today){0,12}") {
            parse_time(&text, &now(), Direction::Past).ok();
        }
    }
}
