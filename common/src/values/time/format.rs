//! Prints times in forms that [`parse_time`](super::parse_time) reads back.

use super::Nanos;
use super::zone::format_offset;
use jiff::tz::TimeZone;

/// Prints the minute of a time in `zone`, such as `2026-11-20 10:00`.
pub fn format_minute(time: Nanos, zone: &TimeZone) -> String {
    format_in(time, zone, "%Y-%m-%d %H:%M")
}

/// Prints the second of a time in `zone`, such as `2026-11-20 10:00:05`.
pub fn format_second(time: Nanos, zone: &TimeZone) -> String {
    format_in(time, zone, "%Y-%m-%d %H:%M:%S")
}

/// Appends the offset if the clocks show this time twice, as they do at the end of daylight saving time.
fn format_in(time: Nanos, zone: &TimeZone, format: &str) -> String {
    let stamp = time.timestamp();
    let civil = zone.to_datetime(stamp);
    let text = civil.strftime(format).to_string();
    if zone.to_ambiguous_timestamp(civil).is_ambiguous() {
        text + &format_offset(zone.to_offset(stamp))
    } else {
        text
    }
}
