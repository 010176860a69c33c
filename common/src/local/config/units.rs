//! Settings whose name ends in their unit, such as `out_after_seconds` and `cache_mib`. They take a number of that unit,
//! or a value with a unit of its own, such as `10min` or `2G`.

use crate::typed::{Typed, clean};
use crate::{duration, size};

/// The unit of a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// For keys that end in `_seconds`.
    Seconds,
    /// For keys that end in `_ms`.
    Milliseconds,
    /// For keys that end in `_mib`.
    Mebibytes,
}

impl Unit {
    /// The unit that the name of a key ends in.
    pub fn of_key(key: &str) -> Option<Unit> {
        match key.rsplit_once('_')?.1 {
            "seconds" => Some(Unit::Seconds),
            "ms" => Some(Unit::Milliseconds),
            "mib" => Some(Unit::Mebibytes),
            _ => None,
        }
    }

    /// Parses a value into a number of this unit.
    ///
    /// # Errors
    /// A message for the user: the value is invalid, or is not a whole number of this unit.
    pub fn parse(self, text: &str) -> Result<Typed<i64>, String> {
        if let Ok(value) = clean(text).parse() {
            return Ok(Typed { value, note: None });
        }
        let (len, name) = match self {
            Unit::Seconds => (1_000_000_000, "seconds"),
            Unit::Milliseconds => (1_000_000, "milliseconds"),
            Unit::Mebibytes => (1 << 20, "MiB"),
        };
        let not_whole = || format!("'{}' is not a whole number of {name}", text.escape_debug());
        // The size parser would count bytes.
        if !text.contains(char::is_alphabetic) {
            return Err(not_whole());
        }
        let (amount, note) = match self {
            Unit::Mebibytes => {
                let typed = size::parse(text, size::Kilobyte::Binary)?;
                (u128::from(typed.value), typed.note)
            }
            Unit::Seconds | Unit::Milliseconds => {
                let typed = duration::parse(text)?;
                (typed.value.as_nanos(), typed.note)
            }
        };
        if !amount.is_multiple_of(len) {
            return Err(not_whole());
        }
        let value = i64::try_from(amount / len);
        let value = value.map_err(|_| format!("'{}' is too large", text.escape_debug()))?;
        Ok(Typed { value, note })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_counts_its_own_unit_unless_the_value_has_one() {
        for (key, text, expected) in [
            ("out_after_seconds", " 600\r", Some(600)),
            ("out_after_seconds", "10min", Some(600)),
            ("out_after_seconds", "1500ms", None),
            ("election_timeout_ms", "1.5s", Some(1_500)),
            ("cache_mib", "256", Some(256)),
            ("cache_mib", "1.5G", Some(1_536)),
            ("cache_mib", "1,048,576", None),
            ("cache_mib", "10min", None),
        ] {
            let parsed = Unit::of_key(key).unwrap().parse(text);
            assert_eq!(parsed.ok().map(|typed| typed.value), expected, "{text}");
        }
    }
}
