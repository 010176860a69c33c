//! Which state a command reads: the present, or a snapshot that `--at` or `.snapshot` in a path names.

use crate::error::UsageError;
use crate::parse::path::{RemotePath, escaped};
use anyhow::Result;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp, ZonedDateTime};
use quarry_client::{Client, SnapshotSelector};
use quarry_common::time::Nanos;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

/// Which state a command reads.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct At {
    /// As it was in a snapshot of the directory or of one above it: a name, or a time (2026-11-20T10:00, 3h: three hours ago) for the
    /// newest that is not younger
    #[arg(long, value_name = "NAME|TIME")]
    at: Option<OsString>,
}

impl At {
    /// The client that sees what a path names.
    ///
    /// # Errors
    /// There is no such snapshot.
    pub async fn client(&self, client: &Client, path: &RemotePath) -> Result<Client> {
        Ok(match &self.at {
            Some(at) => client.at(path.trimmed(), &wanted(at)?).await?,
            None => client.for_path(path.bytes()).await?,
        })
    }
}

/// What names a snapshot.
///
/// # Errors
/// A [`UsageError`] for nothing.
pub fn wanted(typed: &OsStr) -> Result<SnapshotSelector> {
    if typed.is_empty() {
        return Err(UsageError::new("an empty name names no snapshot").into());
    }
    Ok(SnapshotSelector {
        name: typed.as_bytes().to_vec(),
        not_after: typed
            .to_str()
            .and_then(|text| time(text, &ZonedDateTime::now())),
    })
}

/// A time to come, or a duration from now on.
///
/// # Errors
/// A [`UsageError`] if it is neither.
pub fn until(typed: &str) -> Result<Nanos> {
    let now = ZonedDateTime::now();
    let after = span(typed).filter(|span| !span.is_negative());
    let after = after.and_then(|span| now.checked_add(span).ok());
    let time = after.map(|at| nanos(at.timestamp()));
    let time = time.or_else(|| time_of(typed, &now)).ok_or_else(|| {
        let text = format!(
            "{}: is no time: 2027-01-01, 2027-01-01T10:00 or 30d (from now on) would be",
            escaped(typed.as_bytes())
        );
        UsageError::new(text)
    })?;
    if time <= nanos(now.timestamp()) {
        let text = format!(
            "{}: is over already: name a time to come",
            escaped(typed.as_bytes())
        );
        return Err(UsageError::new(text).into());
    }
    Ok(time)
}

fn nanos(stamp: Timestamp) -> Nanos {
    Nanos(i64::try_from(stamp.as_nanosecond()).unwrap_or(i64::MAX))
}

/// A duration. `10:00:00` would be one as well, but who types that means a time of the day.
fn span(typed: &str) -> Option<Span> {
    let parsed = typed.parse::<Span>().ok();
    parsed.filter(|_| !typed.contains(':'))
}

/// A time, or how long ago it was: `3 hours ago` is what `3h` is.
fn time(typed: &str, now: &ZonedDateTime) -> Option<Nanos> {
    let ago = span(typed).and_then(|span| now.checked_sub(span.abs()).ok());
    let ago = ago.map(|at| nanos(at.timestamp()));
    ago.or_else(|| time_of(typed, now))
}

/// A time with a zone, or in that of `now`; a day stands for its beginning.
fn time_of(typed: &str, now: &ZonedDateTime) -> Option<Nanos> {
    if let Ok(stamp) = typed.parse::<Timestamp>() {
        return Some(nanos(stamp));
    }
    // Without an offset, but with the name of a zone.
    if let Ok(zoned) = typed.parse::<ZonedDateTime>() {
        return Some(nanos(zoned.timestamp()));
    }
    let zone: &TimeZone = now.time_zone();
    let day: DateTime = typed.parse().ok()?;
    Some(nanos(day.to_zoned_datetime(zone.clone()).ok()?.timestamp()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_absolute_or_ago() {
        let now: ZonedDateTime = "2026-11-20T12:00:00+01:00[Europe/Berlin]".parse().unwrap();
        let at = |text: &str| {
            let found = time(text, &now)?;
            Some(crate::output::format::rfc3339(found))
        };
        for (text, expected) in [
            ("2026-11-20T10:00", Some("2026-11-20T09:00:00Z")),
            ("2026-11-20 10:00:05", Some("2026-11-20T09:00:05Z")),
            ("2026-11-20", Some("2026-11-19T23:00:00Z")),
            ("2026-11-20T10:00:00Z", Some("2026-11-20T10:00:00Z")),
            ("3h", Some("2026-11-20T08:00:00Z")),
            ("2d", Some("2026-11-18T11:00:00Z")),
            ("3 hours ago", Some("2026-11-20T08:00:00Z")),
            ("10:00:00", None),
            ("2026-11-20T10:00[Asia/Tokyo]", Some("2026-11-20T01:00:00Z")),
            ("before-the-upgrade", None),
        ] {
            assert_eq!(at(text).as_deref(), expected, "{text}");
        }
        assert!(wanted(OsStr::new("")).is_err());
        assert!(until("soon").is_err() && until("30d").unwrap() > Nanos::now());
        assert!(until("2020-01-01").is_err() && until("3 days ago").is_err());
    }
}
