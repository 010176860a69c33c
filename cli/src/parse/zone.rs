//! Chooses the time zone of a schedule or a prune.

use super::value::note;
use crate::error::UsageError;
use anyhow::Result;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use quarry_common::retention::Retention;
use quarry_common::time::zone_name;

/// Returns the zone that `--timezone` or the `tz=` of a retention rule names, if any does.
///
/// # Errors
/// [`UsageError`] if they name different zones.
pub fn named<'a>(
    flag: Option<TimeZone>,
    rules: impl IntoIterator<Item = &'a Retention>,
) -> Result<Option<TimeZone>> {
    let mut chosen = flag;
    for rule in rules.into_iter().filter(|rule| rule.zone_name().is_some()) {
        let zone = rule.zone()?;
        let name = zone_name(&zone);
        let first = zone_name(chosen.get_or_insert(zone));
        if first != name {
            let text = format!("two time zones were given, {first} and {name}: choose one");
            return Err(UsageError::new(text).into());
        }
    }
    Ok(chosen)
}

/// Tells a user whose clock is not on UTC that `what` are in UTC.
pub fn note_utc(what: &str) {
    if !TimeZone::system().to_offset(Timestamp::now()).is_zero() {
        note(&format!(
            "{what} are in UTC; choose a zone with --timezone, such as '--timezone local'"
        ));
    }
}
