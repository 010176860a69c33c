//! Retention rules for snapshots and backups. `last=3,24h,7d,4w,12mo,3y` keeps the 3 newest, and the newest one in
//! each of the last 24 hours, 7 days, 4 weeks, 12 months and 3 years that have any.
//!
//! The periods are in UTC, unless the rule names a time zone, as in `7d,tz=Europe/Berlin`.

mod syntax;

use crate::error::{Code, Error, Result};
use crate::time::{Nanos, parse_zone, zone_name};
use jiff::tz::TimeZone;
use std::collections::{BTreeMap, BTreeSet};

/// The unit that a rule counts: calendar periods, or single snapshots and backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Period {
    Last,
    Hour,
    Day,
    Week,
    Month,
    Year,
}

impl Period {
    /// A number that identifies the period containing `time`. `rank` is the position of `time` among all times.
    fn of(self, rank: i64, time: Nanos, zone: &TimeZone) -> i64 {
        let (seconds, _) = time.parts();
        let offset = i64::from(zone.to_offset(time.timestamp()).seconds());
        let days = (seconds + offset).div_euclid(24 * 3_600);
        let date = zone.to_datetime(time.timestamp()).date();
        let (year, month) = (i64::from(date.year()), i64::from(date.month()));
        match self {
            Period::Last => rank,
            // The hour that repeats when daylight saving time ends counts twice.
            Period::Hour => (seconds + offset.rem_euclid(3_600)).div_euclid(3_600),
            Period::Day => days,
            // Weeks begin on Mondays, and 1970 on a Thursday.
            Period::Week => (days + 3).div_euclid(7),
            Period::Month => 12 * year + month,
            Period::Year => year,
        }
    }

    fn reason(self) -> &'static str {
        match self {
            Period::Last => "last",
            Period::Hour => "hourly",
            Period::Day => "daily",
            Period::Week => "weekly",
            Period::Month => "monthly",
            Period::Year => "yearly",
        }
    }
}

/// A retention rule. It has at least one count, and all its counts are positive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retention {
    counts: Vec<(usize, Period)>,
    /// The name of the time zone; `None` is UTC.
    zone: Option<String>,
}

impl Retention {
    /// The most snapshots or backups that the rule keeps.
    pub fn count_max(&self) -> usize {
        let counts = self.counts.iter().map(|(count, _)| *count);
        counts.fold(0, usize::saturating_add)
    }

    /// Whether the rule counts days or longer periods, whose boundaries depend on the time zone.
    pub fn counts_days(&self) -> bool {
        let is_long = |period: &Period| !matches!(period, Period::Last | Period::Hour);
        self.counts.iter().any(|(_, period)| is_long(period))
    }

    /// The time zone that the rule names, if any.
    pub fn zone_name(&self) -> Option<&str> {
        self.zone.as_deref()
    }

    /// Looks up the rule's time zone.
    ///
    /// # Errors
    /// `Invalid` if this machine does not know the zone.
    pub fn zone(&self) -> Result<TimeZone> {
        let zone = self.zone_name().map_or(Ok(TimeZone::UTC), parse_zone);
        zone.map_err(|error| Error::new(Code::Invalid, error.to_string()))
    }

    /// This rule with the periods of another time zone.
    pub fn in_zone(self, zone: &TimeZone) -> Retention {
        let zone = Some(zone_name(zone)).filter(|name| name != "UTC");
        Retention { zone, ..self }
    }

    /// Selects the snapshots or backups of one directory to keep, given their times. The newest is always
    /// kept. If this machine does not know the rule's time zone, all are kept.
    pub fn kept<T: Clone + Ord>(&self, all: &[(T, Nanos)]) -> BTreeSet<T> {
        match self.reasons(all) {
            Ok(reasons) => reasons.into_keys().collect(),
            Err(_) => all.iter().map(|(id, _)| id.clone()).collect(),
        }
    }

    /// Like [`Retention::kept`], with the counts that keep each one: `last`, `hourly`, `daily`, `weekly`, `monthly` or
    /// `yearly`.
    ///
    /// # Errors
    /// As [`Retention::zone`].
    pub fn reasons<T: Clone + Ord>(
        &self,
        all: &[(T, Nanos)],
    ) -> Result<BTreeMap<T, Vec<&'static str>>> {
        let zone = self.zone()?;
        let mut newest_first: Vec<_> = all.iter().collect();
        newest_first.sort_by_key(|(id, at)| std::cmp::Reverse((*at, id)));
        let mut kept: BTreeMap<T, Vec<&'static str>> = BTreeMap::new();
        for (count, period) in &self.counts {
            let mut seen = BTreeSet::new();
            for (rank, (id, at)) in (0..).zip(&newest_first) {
                if seen.len() == *count {
                    break;
                }
                if seen.insert(period.of(rank, *at, &zone)) {
                    kept.entry(id.clone()).or_default().push(period.reason());
                }
            }
        }
        Ok(kept)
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
    fn the_newest_of_each_period_is_kept() {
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
    fn last_keeps_the_newest_whatever_their_times() {
        let newest = ["2026-01-02T10:10", "2026-01-02T10:50", "2026-01-02T12:00"];
        assert_eq!(kept("last=3", &TIMES), newest);
        let rule: Retention = "last=2,2y".parse().unwrap();
        let reasons = rule.reasons(&TIMES.map(at)).unwrap();
        let reasons: Vec<_> = reasons.values().map(|all| all.join("+")).collect();
        assert_eq!(reasons, ["yearly", "last", "last+yearly"]);
    }

    #[test]
    fn periods_begin_in_the_zone_of_the_rule() {
        let new_year = ["2025-12-31T22:30:00Z", "2025-12-31T23:30:00Z"];
        for rule in ["9d", "9mo", "9y"] {
            assert_eq!(kept(rule, &new_year).len(), 1);
            let zoned = format!("{rule},tz=Europe/Berlin");
            assert_eq!(kept(&zoned, &new_year).len(), 2);
        }
        let monday = ["2025-12-28T14:30:00Z", "2025-12-28T15:30:00Z"];
        assert_eq!(kept("9w,tz=Asia/Tokyo", &monday).len(), 2);
        let repeated_hour = ["2026-10-25T00:30:00Z", "2026-10-25T01:30:00Z"];
        assert_eq!(kept("9h,tz=Europe/Berlin", &repeated_hour).len(), 2);
        let half_hours = ["2026-01-01T10:20:00Z", "2026-01-01T10:40:00Z"];
        assert_eq!(kept("9h,tz=+05:30", &half_hours).len(), 2);
    }

    #[test]
    fn an_unknown_zone_keeps_everything() {
        assert_eq!(kept("1d,tz=Europe/Nowhere", &TIMES).len(), TIMES.len());
    }
}
