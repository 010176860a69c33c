//! Parses and prints retention rules. The state machine parses them too, so this code does not look up time zones.

use super::{Period, Retention};
use crate::error::{Code, Error, Result};
use crate::typed::{ParseError, Problem, Typed, Wording, clean, split_while};
use crate::version::FeatureLevel;
use std::fmt;
use std::str::FromStr;

const WORDING: Wording = Wording {
    name: "retention rule",
    syntax: "expected counts with units, such as 'last=3,24h,7d,4w,12mo,3y', which keeps the 3 newest, and the newest in each of \
             the last 24 hours, 7 days, 4 weeks, 12 months and 3 years",
    overflow: "a count is too large",
};

fn period_named(name: &str) -> Result<Period, Problem> {
    Ok(match name.to_ascii_lowercase().as_str() {
        "last" | "latest" => Period::Last,
        "h" | "hr" | "hrs" | "hour" | "hours" | "hourly" => Period::Hour,
        "d" | "day" | "days" | "daily" => Period::Day,
        "w" | "wk" | "wks" | "week" | "weeks" | "weekly" => Period::Week,
        "m" | "mo" | "mos" | "mon" | "month" | "months" | "monthly" => Period::Month,
        "y" | "yr" | "yrs" | "year" | "years" | "yearly" => Period::Year,
        "s" | "sec" | "seconds" | "min" | "mins" | "minute" | "minutes" => {
            let why = "the shortest period is an hour: use last=N to keep the newest N";
            return Err(Problem::Other(why.into()));
        }
        _ => return Err(Problem::Syntax),
    })
}

fn is_separator(letter: char) -> bool {
    matches!(letter, ',' | ';' | ' ')
}

fn parse_clean(text: &str) -> Result<Typed<Retention>, Problem> {
    let word = |text| split_while(text, |letter| letter.is_ascii_alphabetic());
    let digits = |text| split_while(text, |letter| letter.is_ascii_digit());
    let mut counts = Vec::new();
    let mut zone = None;
    let mut note = None;
    let mut rest = text.trim_start_matches(is_separator);
    if rest.is_empty() {
        return Err(Problem::Syntax);
    }
    while !rest.is_empty() {
        let (key, after) = word(rest);
        let value = after.trim_start_matches([' ', '=', ':']);
        if key.eq_ignore_ascii_case("tz") || key.eq_ignore_ascii_case("timezone") {
            let (name, after) = split_while(value, |letter| !is_separator(letter));
            if name.is_empty() || zone.replace(name.to_owned()).is_some() {
                return Err(Problem::Syntax);
            }
            rest = after.trim_start_matches(is_separator);
            continue;
        }
        // A term is either '7d' or 'daily=7'.
        let (count, name, after) = if key.is_empty() {
            let (count, after) = digits(rest.strip_prefix('+').unwrap_or(rest));
            let (name, after) = word(after.trim_start());
            (count, name, after)
        } else {
            let (count, after) = digits(value);
            // 'last 7 days' is not 'last=7'.
            if after.starts_with(|letter| !is_separator(letter)) {
                return Err(Problem::Syntax);
            }
            (count, key, after)
        };
        if count.is_empty() {
            return Err(Problem::Syntax);
        }
        let period = period_named(name)?;
        let count: usize = count.parse().map_err(|_| Problem::Overflow)?;
        if count > 0 {
            counts.push((count, period));
            if name.eq_ignore_ascii_case("m") {
                note = Some(format!(
                    "in a retention rule, '{count}{name}' is read as {count} months; write {count}mo for months, or last=N to keep the newest N"
                ));
            }
        }
        rest = after.trim_start_matches(is_separator);
    }
    if counts.is_empty() {
        let why = "it keeps nothing: use last=1 to keep only the newest";
        return Err(Problem::Other(why.into()));
    }
    let value = Retention { counts, zone };
    Ok(Typed { value, note })
}

impl Retention {
    /// Parses a rule, with a note if it spells months as `m`.
    ///
    /// # Errors
    /// The text is not a rule, or the rule keeps nothing.
    pub fn parse(text: &str) -> Result<Typed<Retention>, ParseError> {
        parse_clean(&clean(text)).map_err(|problem| WORDING.error(text, problem))
    }

    /// The lowest feature level at which every server reads `text`. Release 0.1.0 knows only the form `24h,7d,4w,12m,3y`.
    pub fn level_of(text: &str) -> FeatureLevel {
        let is_released = |term: &str| {
            let count = term.strip_suffix(['h', 'd', 'w', 'm', 'y']);
            count.is_some_and(|count| count.parse::<usize>().is_ok_and(|count| count > 0))
        };
        if text.split(',').all(is_released) {
            FeatureLevel::V1
        } else {
            FeatureLevel::V2
        }
    }
}

impl FromStr for Retention {
    type Err = Error;

    fn from_str(text: &str) -> Result<Retention> {
        let parsed = Retention::parse(text).map(|typed| typed.value);
        parsed.map_err(|error| Error::new(Code::Invalid, error.to_string()))
    }
}

/// Prints the form of release 0.1.0, unless the rule has `last=N` or a time zone.
impl fmt::Display for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = self.counts.iter().map(|(count, period)| match period {
            Period::Last => format!("last={count}"),
            Period::Hour => format!("{count}h"),
            Period::Day => format!("{count}d"),
            Period::Week => format!("{count}w"),
            Period::Month => format!("{count}m"),
            Period::Year => format!("{count}y"),
        });
        let zone = self.zone.iter().map(|zone| format!("tz={zone}"));
        f.write_str(&counts.chain(zone).collect::<Vec<_>>().join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn rules_are_read_as_people_type_them() {
        for (text, printed, has_note) in [
            ("24h, 7d", "24h,7d", false),
            ("7D,", "7d", false),
            ("0h,7d", "7d", false),
            ("24h7d", "24h,7d", false),
            ("7\u{a0}days; 4 weeks 12mo\r\n", "7d,4w,12m", false),
            ("daily=7 Last 3", "7d,last=3", false),
            ("tz=+05:30, last=1", "last=1,tz=+05:30", false),
            ("60m,24h", "60m,24h", true),
        ] {
            let typed = Retention::parse(text).unwrap();
            assert_eq!(typed.value.to_string(), printed);
            assert_eq!(typed.note.is_some(), has_note, "{text}");
        }
    }

    #[test]
    fn errors_name_the_cause() {
        for (texts, cause) in [
            (
                &[
                    "",
                    "d",
                    "3",
                    "3x",
                    "-1d",
                    "3ü",
                    "1.5d",
                    "1,000h",
                    "last=7d",
                    "last 7 days",
                ][..],
                "expected counts",
            ),
            (&["0d", "last=0", "tz=UTC"], "keeps nothing"),
            (&["60min"], "last=N"),
            (&["99999999999999999999d"], "too large"),
        ] {
            for text in texts {
                let error = text.parse::<Retention>().unwrap_err().text;
                assert!(error.contains(cause), "{error}");
            }
        }
    }

    #[test]
    fn only_the_released_form_is_of_level_1() {
        for text in ["24h,7d,4w,12m,3y", "+07d"] {
            assert_eq!(Retention::level_of(text), FeatureLevel::V1);
            text.parse::<Retention>().unwrap();
        }
        for text in [
            "last=3",
            "7d,tz=UTC",
            "7D",
            "0h,7d",
            "24h, 7d",
            "1mo",
            "1d,",
        ] {
            assert_eq!(Retention::level_of(text), FeatureLevel::V2, "{text}");
        }
    }

    proptest! {
        #[test]
        fn a_printed_rule_can_be_typed_back(
            text in "(([1-9][0-9]{0,3} ?(h|D|w|m|mo|years)|last=[1-9])(,|, | )){1,6}(tz=Asia/Tokyo)?"
        ) {
            let rule: Retention = text.parse().unwrap();
            let printed = rule.to_string();
            let is_new = text.contains('=');
            prop_assert_eq!(Retention::level_of(&printed) == FeatureLevel::V2, is_new);
            prop_assert_eq!(printed.parse::<Retention>().unwrap(), rule);
        }
    }
}
