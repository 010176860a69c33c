//! Parses dates and times of day whose parts come in any order, such as `yesterday 3pm` and the output of date(1).

use super::parse::{Direction, Reading};
use super::zone::{parse_offset, parse_zone};
use crate::typed::{Decimal, Problem, is_digits, split_while};
use jiff::civil::{Date, DateTime, Time};
use jiff::tz::{Offset, TimeZone};
use jiff::{Span, ZonedDateTime};
use std::str::FromStr;

const MONTHS: &str =
    "january february march april may june july august september october november december";
const WEEKDAYS: &str = "monday tuesday wednesday thursday friday saturday sunday";

/// The parts of a date and time that a text has.
#[derive(Default)]
struct Fields<'a> {
    year: Option<i16>,
    month: Option<i8>,
    day: Option<i8>,
    /// From 1 for Monday.
    weekday: Option<i8>,
    days_from_today: Option<i8>,
    /// The hour, minute, second and nanosecond, not yet checked.
    clock: Option<(i8, i8, i8, i32)>,
    is_pm: Option<bool>,
    offset: Option<Offset>,
    /// An IANA name or an abbreviation.
    zone: Option<&'a str>,
}

/// Parses a clean text.
pub(super) fn parse(
    text: &str,
    now: &ZonedDateTime,
    direction: Direction,
) -> Result<Reading, Problem> {
    let mut fields = Fields::default();
    for word in text.split([' ', ',']).filter(|word| !word.is_empty()) {
        fields.add(word.trim_end_matches('.').trim_matches(['(', ')']))?;
    }
    fields.resolve(now, direction)
}

/// Finds a civil time in a zone. Where the clocks skip it, the time after the gap is chosen, and where they show it
/// twice, the first.
pub(super) fn in_zone(civil: DateTime, zone: &TimeZone) -> Result<Reading, Problem> {
    let candidates = zone.to_ambiguous_timestamp(civil);
    Ok(Reading {
        is_choice: candidates.is_ambiguous(),
        stamp: candidates.compatible().map_err(|_| Problem::Overflow)?,
    })
}

/// Fills a field that may be given only once.
fn set<T>(field: &mut Option<T>, value: T) -> Result<(), Problem> {
    match field.replace(value) {
        None => Ok(()),
        Some(_) => Err(Problem::Syntax),
    }
}

/// Parses a number of at most `len_max` digits.
fn number<T: FromStr>(text: &str, len_max: usize) -> Result<T, Problem> {
    let digits = Some(text).filter(|text| is_digits(text) && text.len() <= len_max);
    let number = digits.and_then(|digits| digits.parse().ok());
    number.ok_or(Problem::Syntax)
}

/// The position, from 1, of the name that `word` spells or abbreviates.
fn position(names: &str, word: &str) -> Option<i8> {
    let mut names = (1..).zip(names.split(' '));
    let found = names.find(|(_, name)| word.len() >= 3 && name.starts_with(word));
    found.map(|(position, _)| position)
}

/// The hours east of UTC of common abbreviations. `CST`, `IST` and `BST` are missing because they have several meanings.
fn hours_east(abbreviation: &str) -> Option<i8> {
    Some(match abbreviation {
        "PST" => -8,
        "PDT" | "MST" => -7,
        "MDT" => -6,
        "EST" | "CDT" => -5,
        "EDT" => -4,
        "WET" => 0,
        "CET" | "WEST" => 1,
        "CEST" | "EET" => 2,
        "EEST" | "MSK" => 3,
        "JST" | "KST" => 9,
        "AEST" => 10,
        "AEDT" => 11,
        _ => return None,
    })
}

impl<'a> Fields<'a> {
    fn add(&mut self, word: &'a str) -> Result<(), Problem> {
        let lower = word.to_ascii_lowercase();
        match lower.as_str() {
            "at" | "on" => return Ok(()),
            "yesterday" => return set(&mut self.days_from_today, -1),
            "today" => return set(&mut self.days_from_today, 0),
            "tomorrow" => return set(&mut self.days_from_today, 1),
            "midnight" => return set(&mut self.clock, (0, 0, 0, 0)),
            "noon" => return set(&mut self.clock, (12, 0, 0, 0)),
            "am" | "a.m" | "pm" | "p.m" => return self.add_half_of_day(&lower),
            _ => {}
        }
        if let Some(month) = position(MONTHS, &lower) {
            return set(&mut self.month, month);
        }
        if let Some(weekday) = position(WEEKDAYS, &lower) {
            return set(&mut self.weekday, weekday);
        }
        if word.starts_with(|letter: char| letter.is_ascii_digit()) {
            return self.add_numeric(&lower);
        }
        match parse_offset(word) {
            Ok(offset) => set(&mut self.offset, offset),
            Err(Problem::Syntax) => {
                let is_abbreviation = (3..=5).contains(&word.len())
                    && word.bytes().all(|byte| byte.is_ascii_uppercase());
                if is_abbreviation || word.contains('/') {
                    set(&mut self.zone, word)
                } else {
                    Err(Problem::Syntax)
                }
            }
            Err(problem) => Err(problem),
        }
    }

    /// Adds `am` or `pm`. A number before it, as in `3 pm`, was taken for a day and is the hour.
    fn add_half_of_day(&mut self, word: &str) -> Result<(), Problem> {
        if self.clock.is_none() && self.month.is_none() {
            self.clock = self.day.take().map(|hour| (hour, 0, 0, 0));
        }
        set(&mut self.is_pm, word.starts_with('p'))
    }

    /// Adds a lowercase word that starts with a digit.
    fn add_numeric(&mut self, word: &str) -> Result<(), Problem> {
        let (digits, suffix) = split_while(word, |letter| letter.is_ascii_digit());
        match suffix {
            "" if digits.len() == 4 => set(&mut self.year, number(digits, 4)?),
            "" | "st" | "nd" | "rd" | "th" => set(&mut self.day, number(digits, 2)?),
            "am" | "pm" => self.add_clock(word),
            _ if suffix.starts_with(':') => self.add_clock(word),
            _ => match word.split_once(['t', '_']) {
                Some((date, clock)) if clock.contains(':') => {
                    self.add_date(date)?;
                    self.add_clock(clock)
                }
                _ => self.add_date(word),
            },
        }
    }

    /// Adds `10:00`, `10:00:05.25`, `3pm` or `10:00+0100`.
    fn add_clock(&mut self, word: &str) -> Result<(), Problem> {
        let (clock, suffix) = split_while(word, |letter| matches!(letter, '0'..='9' | ':' | '.'));
        let (hour, minute, second) = match clock.split(':').collect::<Vec<_>>()[..] {
            [hour] => (hour, "00", "00"),
            [hour, minute] if minute.len() == 2 => (hour, minute, "00"),
            [hour, minute, second] if minute.len() == 2 => (hour, minute, second),
            _ => return Err(Problem::Syntax),
        };
        let second = Decimal::parse(second).map_err(|_| Problem::Syntax)?;
        let nanos = second.fraction_of(1_000_000_000).min(999_999_999) as i32;
        let second = i8::try_from(second.whole).map_err(|_| Problem::Syntax)?;
        let clock = (number(hour, 2)?, number(minute, 2)?, second, nanos);
        set(&mut self.clock, clock)?;
        match suffix {
            "" => Ok(()),
            "am" | "pm" => self.add_half_of_day(suffix),
            offset => set(&mut self.offset, parse_offset(offset)?),
        }
    }

    /// Adds a date of three parts. With the year last, only the values can show which part is the month.
    fn add_date(&mut self, word: &str) -> Result<(), Problem> {
        let [first, second, third] = word.split(['-', '/', '.']).collect::<Vec<_>>()[..] else {
            return Err(Problem::Syntax);
        };
        let named = position(MONTHS, second);
        let middle: i8 = named.map_or_else(|| number(second, 2), Ok)?;
        let (year, month, day): (i16, i8, i8) = if first.len() == 4 {
            (number(first, 4)?, middle, number(third, 2)?)
        } else {
            let year: i16 = number(third, 4)?;
            let first: i8 = number(first, 2)?;
            match third.len() {
                4 if named.is_some() || first > 12 || first == middle => (year, middle, first),
                4 if middle > 12 => (year, first, middle),
                4 => {
                    return Err(Problem::Other(format!(
                        "the order of day and month is unclear: write {year}-{first:02}-{middle:02} or {year}-{middle:02}-{first:02}"
                    )));
                }
                2 if second.len() > 1 => {
                    let why = "write the year with four digits, as in 2026-11-20";
                    return Err(Problem::Other(why.into()));
                }
                _ => return Err(Problem::Syntax),
            }
        };
        set(&mut self.year, year)?;
        set(&mut self.month, month)?;
        set(&mut self.day, day)
    }

    fn time(&self) -> Result<Time, Problem> {
        let (hour, minute, second, nanos) = match (self.clock, self.is_pm) {
            (None, Some(_)) => return Err(Problem::Syntax),
            (clock, _) => clock.unwrap_or_default(),
        };
        let hour = match self.is_pm {
            None => Some(hour),
            Some(is_pm) => (1..=12)
                .contains(&hour)
                .then_some(hour % 12 + 12 * i8::from(is_pm)),
        };
        let time = hour.and_then(|hour| Time::new(hour, minute, second, nanos).ok());
        time.ok_or_else(|| Problem::Other("there is no such time of day".into()))
    }

    /// The date. `shift` moves the part that the text leaves open, which is the day or the year.
    fn date(&self, today: Date, shift: i8) -> Result<Date, Problem> {
        let plus_days = |days: i8| today.checked_add(Span::new().days(i64::from(days)));
        match (self.days_from_today, self.year, self.month, self.day) {
            (Some(days), None, None, None) => plus_days(days),
            (None, None, None, None) if self.clock.is_some() && self.weekday.is_none() => {
                plus_days(shift)
            }
            (None, year, Some(month), Some(day)) => {
                Date::new(year.unwrap_or(today.year() + i16::from(shift)), month, day)
            }
            _ => return Err(Problem::Syntax),
        }
        .map_err(|_| Problem::Other("there is no such date".into()))
    }

    /// Finds a civil time in the zone of the text. `zone` is that zone, unless the text has only an abbreviation.
    fn locate(&self, civil: DateTime, zone: &TimeZone) -> Result<Reading, Problem> {
        let is_abbreviation = |name: &&str| !name.contains('/') && self.offset.is_none();
        let Some(abbreviation) = self.zone.filter(is_abbreviation) else {
            return in_zone(civil, zone);
        };
        let candidates = || zone.to_ambiguous_timestamp(civil);
        let mut stamps = [candidates().earlier(), candidates().later()]
            .into_iter()
            .flatten();
        if let Some(stamp) =
            stamps.find(|stamp| zone.to_offset_info(*stamp).abbreviation() == abbreviation)
        {
            let is_choice = false;
            return Ok(Reading { stamp, is_choice });
        }
        let hours = hours_east(abbreviation).ok_or_else(|| {
            Problem::Other(format!(
                "the zone {abbreviation} is unknown or ambiguous: use an offset such as +0100, or a name such as Europe/Berlin"
            ))
        })?;
        let reading = in_zone(civil, &TimeZone::fixed(jiff::tz::offset(hours)))?;
        Ok(Reading {
            is_choice: true,
            ..reading
        })
    }

    fn resolve(&self, now: &ZonedDateTime, direction: Direction) -> Result<Reading, Problem> {
        let time = self.time()?;
        // A text without a date or time of day is no time, whatever its zone is.
        self.date(now.date(), 0)?;
        let zone = match (self.offset, self.zone) {
            (Some(offset), _) => TimeZone::fixed(offset),
            (None, Some(name)) if name.contains('/') => {
                parse_zone(name).map_err(|error| Problem::Other(error.into()))?
            }
            (None, _) => now.time_zone().clone(),
        };
        let today = zone.to_datetime(now.timestamp()).date();
        let first = self.locate(self.date(today, 0)?.to_datetime(time), &zone)?;
        let shift = match direction {
            Direction::Past if first.stamp > now.timestamp() => -1,
            Direction::Future if first.stamp <= now.timestamp() => 1,
            _ => 0,
        };
        let date = self.date(today, shift)?;
        let weekday = date.weekday().to_monday_one_offset();
        if self.weekday.is_some_and(|typed| typed != weekday) {
            let why = date.strftime("%Y-%m-%d is a %A").to_string();
            return Err(Problem::Other(why));
        }
        let mut reading = self.locate(date.to_datetime(time), &zone)?;
        reading.is_choice |= self.year.is_none();
        Ok(reading)
    }
}
