//! Retention rules for snapshots and backups. `24h,7d,4w,12m,3y` keeps the newest one in each of the last 24
//! hours, 7 days, 4 weeks, 12 months and 3 years that have any.

use crate::error::{Code, Error, Result};
use crate::time::Nanos;
use std::collections::BTreeSet;
use std::str::FromStr;

/// A calendar period, in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Period {
    Hour,
    Day,
    Week,
    Month,
    Year,
}

impl Period {
    /// A number that identifies the period containing `time`.
    fn of(self, time: Nanos) -> i64 {
        let (seconds, _) = time.parts();
        // Weeks begin on Mondays, and 1970 on a Thursday.
        let days = seconds.div_euclid(24 * 3_600);
        let date = jiff::Timestamp::from_second(seconds).unwrap_or_default();
        let date = date.to_zoned_datetime(jiff::tz::TimeZone::UTC).date();
        let (year, month) = (i64::from(date.year()), i64::from(date.month()));
        match self {
            Period::Hour => seconds.div_euclid(3_600),
            Period::Day => days,
            Period::Week => (days + 3).div_euclid(7),
            Period::Month => 12 * year + month,
            Period::Year => year,
        }
    }
}

/// A retention rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retention(Vec<(usize, Period)>);

impl FromStr for Retention {
    type Err = Error;

    fn from_str(text: &str) -> Result<Retention> {
        let part = |part: &str| {
            let (count, unit) = part.split_at_checked(part.len().checked_sub(1)?)?;
            let period = match unit {
                "h" => Period::Hour,
                "d" => Period::Day,
                "w" => Period::Week,
                "m" => Period::Month,
                "y" => Period::Year,
                _ => return None,
            };
            let count: usize = count.parse().ok()?;
            (count > 0).then_some((count, period))
        };
        let parts: Option<Vec<_>> = text.split(',').map(part).collect();
        parts.map(Retention).ok_or_else(|| {
            let text = format!(
                "invalid retention rule '{text}': expected counts with units, such as '24h,7d,4w,12m,3y', which keeps the newest in each of the last 24 hours, 7 days, 4 weeks, 12 months \
                 and 3 years"
            );
            Error::new(Code::Invalid, text)
        })
    }
}

impl Retention {
    /// The most snapshots or backups that the rule keeps.
    pub fn count_max(&self) -> usize {
        let counts = self.0.iter().map(|(count, _)| *count);
        counts.fold(0, usize::saturating_add)
    }

    /// Selects the snapshots or backups of one directory to keep, given their times. The newest is always
    /// kept.
    pub fn kept<T: Clone + Ord>(&self, all: &[(T, Nanos)]) -> BTreeSet<T> {
        let mut newest_first: Vec<_> = all.iter().collect();
        newest_first.sort_by_key(|(id, at)| std::cmp::Reverse((*at, id)));
        let mut kept: BTreeSet<T> = BTreeSet::new();
        kept.extend(newest_first.first().map(|(id, _)| id.clone()));
        for (count, period) in &self.0 {
            let mut seen = Vec::new();
            for (id, at) in &newest_first {
                let of = period.of(*at);
                if seen.last() != Some(&of) {
                    if seen.len() == *count {
                        break;
                    }
                    seen.push(of);
                    kept.insert(id.clone());
                }
            }
        }
        kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(time: &str) -> (&str, Nanos) {
        let parsed: jiff::Timestamp = time.parse().unwrap();
        (time, Nanos::from_parts(parsed.as_second(), 0))
    }

    fn kept(retention: &str, times: &[&str]) -> Vec<String> {
        let all: Vec<_> = times.iter().map(|time| at(time)).collect();
        let kept = retention.parse::<Retention>().unwrap().kept(&all);
        kept.into_iter().map(|time| time[..16].to_owned()).collect()
    }

    const TIMES: [&str; 8] = [
        "2024-12-31T23:00:00Z",
        "2025-12-28T10:00:00Z",
        "2025-12-29T10:00:00Z",
        "2025-12-31T10:00:00Z",
        "2026-01-01T10:00:00Z",
        "2026-01-02T10:10:00Z",
        "2026-01-02T10:50:00Z",
        "2026-01-02T12:00:00Z",
    ];

    #[test]
    fn the_newest_of_each_stretch_is_kept() {
        assert_eq!(kept("2h", &TIMES), ["2026-01-02T10:50", "2026-01-02T12:00"]);
        let days = ["2025-12-31T10:00", "2026-01-01T10:00", "2026-01-02T12:00"];
        assert_eq!(kept("3d", &TIMES), days);
        // From Monday, 29 December on it is one week.
        assert_eq!(kept("2w", &TIMES), ["2025-12-28T10:00", "2026-01-02T12:00"]);
        assert_eq!(kept("2m", &TIMES), ["2025-12-31T10:00", "2026-01-02T12:00"]);
        let years = ["2024-12-31T23:00", "2025-12-31T10:00", "2026-01-02T12:00"];
        assert_eq!(kept("9y", &TIMES), years);
        assert_eq!(kept("1h,2m", &TIMES), kept("2m", &TIMES));
        assert!(kept("1y", &[]).is_empty());
    }

    #[test]
    fn nonsense_is_refused() {
        for text in ["", "d", "3", "0d", "3x", "3d,", "-1d", "3ü"] {
            assert!(text.parse::<Retention>().is_err(), "{text}");
        }
    }
}
