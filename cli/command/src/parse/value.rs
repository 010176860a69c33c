//! Parses sizes, durations, times, retention rules and time zones, and prints a note on standard error when a
//! spelling could have meant something else. The parsers suit clap's `value_parser`.

use jiff::ZonedDateTime;
use jiff::tz::TimeZone;
use quarry_common::duration::{self, format_duration};
use quarry_common::retention::Retention;
use quarry_common::size::{self, Kilobyte};
use quarry_common::sync::lock;
use quarry_common::time::{Direction, Nanos, parse_time, parse_zone};
use quarry_common::typed::{Typed, clean};
use std::collections::BTreeSet;
use std::io::Write;
use std::sync::Mutex;
use std::time::Duration;

/// Prints a note on standard error, once per process.
pub fn note(text: &str) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut printed = lock(&PRINTED);
    if printed.insert(text.to_owned()) {
        // A closed standard error must not stop the command.
        writeln!(std::io::stderr(), "quarry: note: {text}").ok();
    }
}

/// Returns the value, after printing its note.
pub fn noted<T>(typed: Typed<T>) -> T {
    if let Some(text) = &typed.note {
        note(text);
    }
    typed.value
}

/// Parses a size in bytes. `1KB` is 1,024 bytes.
pub fn size(text: &str) -> Result<u64, String> {
    Ok(noted(size::parse(text, Kilobyte::Binary)?))
}

/// Parses a size in bytes for a command that has a GNU namesake. `1KB` is 1,000 bytes.
pub fn unix_size(text: &str) -> Result<u64, String> {
    Ok(noted(size::parse(text, Kilobyte::Decimal)?))
}

/// Parses bytes per second, such as `10M` or `10M/s`.
pub fn rate(text: &str) -> Result<u64, String> {
    size(clean(text).strip_suffix("/s").unwrap_or(text))
}

/// Parses a duration with a unit.
pub fn duration(text: &str) -> Result<Duration, String> {
    Ok(noted(duration::parse(text)?))
}

/// Parses a duration, in seconds if it has no unit.
pub fn seconds(text: &str) -> Result<Duration, String> {
    Ok(noted(duration::parse_or_seconds(text)?))
}

/// Parses a duration with a unit into the whole seconds that the cluster stores.
pub fn whole_seconds(text: &str) -> Result<u32, String> {
    let typed = duration(text)?;
    let invalid = |why: &str| format!("invalid duration '{}': {why}", text.escape_debug());
    let seconds = u32::try_from(typed.as_secs());
    let seconds = seconds.map_err(|_| invalid("it must be at most 136 years"))?;
    if typed.subsec_nanos() > 0 {
        if seconds == 0 {
            return Err(invalid("it is shorter than a second"));
        }
        let whole = format_duration(Duration::from_secs(seconds.into()));
        note(&format!("'{}' is rounded down to {whole}", clean(text)));
    }
    Ok(seconds)
}

/// Parses a time. `3h` is three hours ago.
pub fn past_time(text: &str) -> Result<Nanos, String> {
    time(text, Direction::Past)
}

/// Parses a time as date(1) does. `3h` is in three hours.
pub fn any_time(text: &str) -> Result<Nanos, String> {
    time(text, Direction::Any)
}

fn time(text: &str, direction: Direction) -> Result<Nanos, String> {
    Ok(noted(parse_time(text, &ZonedDateTime::now(), direction)?))
}

/// Parses the name of a time zone.
pub fn zone(text: &str) -> Result<TimeZone, String> {
    Ok(parse_zone(text)?)
}

/// Parses a retention rule, and checks its time zone if it names one.
pub fn retention(text: &str) -> Result<Retention, String> {
    let rule = noted(Retention::parse(text)?);
    rule.zone().map_err(|error| error.text)?;
    Ok(rule)
}

/// Returns a parser for a server setting whose name ends in `unit`.
pub fn setting(
    unit: quarry_common::config::units::Unit,
) -> impl Fn(&str) -> Result<i64, String> + Clone + Send + Sync + 'static {
    move |text: &str| unit.parse(text).map(noted)
}
