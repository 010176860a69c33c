//! Looks up time zones by the names that users type.

use crate::typed::{ParseError, Problem, Wording, clean, is_digits};
use jiff::tz::{Offset, TimeZone};

/// The name of the zone of the machine that looks it up.
pub const LOCAL_ZONE: &str = "local";

const WORDING: Wording = Wording {
    name: "time zone",
    syntax: "expected an IANA name such as Europe/Berlin, an offset such as +01:00, UTC or local",
    overflow: "an offset must be less than 24 hours",
};

/// Looks up an IANA name, an offset (`+01:00`, `UTC-5`), `UTC` or `local`. Only IANA names need the system's time zone
/// database.
///
/// # Errors
/// This machine does not know the zone.
pub fn parse_zone(text: &str) -> Result<TimeZone, ParseError> {
    let name = clean(text).replace(' ', "_");
    if name.eq_ignore_ascii_case(LOCAL_ZONE) {
        return Ok(TimeZone::system());
    }
    match parse_offset(&name) {
        Ok(offset) if offset.is_zero() => Ok(TimeZone::UTC),
        Ok(offset) => Ok(TimeZone::fixed(offset)),
        Err(Problem::Syntax) => match TimeZone::get(&name) {
            Ok(zone) if !zone.is_unknown() => Ok(zone),
            Err(_) if TimeZone::get("Europe/London").is_err() => Err(Problem::Other(
                "this machine has no time zone database: install the package tzdata".into(),
            )),
            _ => Err(Problem::Syntax),
        },
        Err(problem) => Err(problem),
    }
    .map_err(|problem| WORDING.error(text, problem))
}

/// The name under which [`parse_zone`] finds `zone`. A system zone without a name is [`LOCAL_ZONE`].
pub fn zone_name(zone: &TimeZone) -> String {
    match (zone.iana_name(), zone.to_fixed_offset()) {
        (Some("UTC" | "Etc/UTC"), _) => "UTC".to_owned(),
        (Some(name), _) => name.to_owned(),
        (None, Ok(offset)) if offset.is_zero() => "UTC".to_owned(),
        (None, Ok(offset)) => format_offset(offset),
        (None, Err(_)) => LOCAL_ZONE.to_owned(),
    }
}

/// Prints an offset as `+01:00`, with seconds if it has any.
pub(super) fn format_offset(offset: Offset) -> String {
    let sign = if offset.is_negative() { '-' } else { '+' };
    let seconds = offset.seconds().unsigned_abs();
    let text = format!("{sign}{:02}:{:02}", seconds / 3_600, seconds / 60 % 60);
    match seconds % 60 {
        0 => text,
        seconds => format!("{text}:{seconds:02}"),
    }
}

/// Parses `Z`, `UTC`, `GMT`, `+1`, `+0100`, `-05:30` or `UTC+1`. A plus sign means east of Greenwich.
pub(super) fn parse_offset(text: &str) -> Result<Offset, Problem> {
    let text = text.to_ascii_uppercase();
    if matches!(text.as_str(), "Z" | "UT" | "UTC" | "GMT") {
        return Ok(Offset::UTC);
    }
    let signed = text.strip_prefix("UTC").or(text.strip_prefix("GMT"));
    let (sign, digits) = match signed.unwrap_or(&text).split_at_checked(1) {
        Some(("+", digits)) => (1, digits),
        Some(("-", digits)) => (-1, digits),
        _ => return Err(Problem::Syntax),
    };
    let parts: Vec<&str> = if is_digits(digits) && digits.len() == 4 {
        vec![&digits[..2], &digits[2..]]
    } else {
        digits.split(':').collect()
    };
    if parts.len() > 3 || parts.iter().any(|part| !is_digits(part) || part.len() > 2) {
        return Err(Problem::Syntax);
    }
    let out_of_range = || Problem::Other(format!("{text} is not an offset from UTC"));
    let mut seconds = 0;
    for (part, (len, limit)) in parts.iter().zip([(3_600, 24), (60, 60), (1, 60)]) {
        let count = part.parse::<i32>().ok().filter(|count| *count < limit);
        seconds += len * count.ok_or_else(out_of_range)?;
    }
    Offset::from_seconds(sign * seconds).map_err(|_| out_of_range())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zone_is_found_again_by_its_printed_name() {
        for (text, name) in [
            ("europe/berlin", "Europe/Berlin"),
            (" America/New York\r\n", "America/New_York"),
            ("utc", "UTC"),
            ("Etc/UTC", "UTC"),
            ("+0530", "+05:30"),
            ("UTC-5", "-05:00"),
        ] {
            assert_eq!(zone_name(&parse_zone(text).unwrap()), name);
            assert_eq!(zone_name(&parse_zone(name).unwrap()), name);
        }
        for text in ["", "Berlin", "+25", "+01:60", "Etc/Unknown", "../passwd"] {
            assert!(parse_zone(text).is_err(), "{text}");
        }
    }
}
