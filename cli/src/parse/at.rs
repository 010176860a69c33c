//! Selects the live tree or a snapshot, from `--at` or from `.snapshot` in a path, and parses
//! times.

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

/// The `--at` flag of commands that can read a snapshot.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct At {
    /// Read from a snapshot of the directory or one of its ancestors
    ///
    /// Give a snapshot name, or a time to select the newest snapshot taken at
    /// or before it. A time is absolute (2026-11-20T10:00) or relative (3h
    /// for three hours ago).
    #[arg(long, value_name = "NAME|TIME", verbatim_doc_comment)]
    at: Option<OsString>,
}

impl At {
    /// Returns a client for the live tree or the snapshot that `path` refers to.
    ///
    /// # Errors
    /// The snapshot does not exist.
    pub async fn client(&self, client: &Client, path: &RemotePath) -> Result<Client> {
        Ok(match &self.at {
            Some(at) => client.at(path.trimmed(), &wanted(at)?).await?,
            None => client.for_path(path.bytes()).await?,
        })
    }
}

/// Parses a snapshot name or time.
///
/// # Errors
/// [`UsageError`] if it is empty.
pub fn wanted(typed: &OsStr) -> Result<SnapshotSelector> {
    if typed.is_empty() {
        return Err(UsageError::new("the snapshot name is empty").into());
    }
    Ok(SnapshotSelector {
        name: typed.as_bytes().to_vec(),
        not_after: typed
            .to_str()
            .and_then(|text| time(text, &ZonedDateTime::now())),
    })
}

/// Parses a future time, or a duration from now.
///
/// # Errors
/// [`UsageError`] if it is neither.
pub fn until(typed: &str) -> Result<Nanos> {
    let now = ZonedDateTime::now();
    let after = span(typed).filter(|span| !span.is_negative());
    let after = after.and_then(|span| now.checked_add(span).ok());
    let time = after.map(|at| nanos(at.timestamp()));
    let time = time.or_else(|| time_of(typed, &now)).ok_or_else(|| {
        let text = format!(
            "invalid time '{}': expected a date or a duration from now, such as 2027-01-01, 2027-01-01T10:00 or 30d",
            escaped(typed.as_bytes())
        );
        UsageError::new(text)
    })?;
    if time <= nanos(now.timestamp()) {
        let text = format!(
            "invalid time '{}': it is in the past",
            escaped(typed.as_bytes())
        );
        return Err(UsageError::new(text).into());
    }
    Ok(time)
}

fn nanos(stamp: Timestamp) -> Nanos {
    Nanos(i64::try_from(stamp.as_nanosecond()).unwrap_or(i64::MAX))
}

/// Parses a duration. Rejects `10:00:00`, which users mean as a time of day.
fn span(typed: &str) -> Option<Span> {
    let parsed = typed.parse::<Span>().ok();
    parsed.filter(|_| !typed.contains(':'))
}

/// Parses an absolute time or an age. `3 hours ago` is the same as `3h`.
fn time(typed: &str, now: &ZonedDateTime) -> Option<Nanos> {
    let ago = span(typed).and_then(|span| now.checked_sub(span.abs()).ok());
    let ago = ago.map(|at| nanos(at.timestamp()));
    ago.or_else(|| time_of(typed, now))
}

/// Parses a time in its own zone or in that of `now`. A date means the start of that day.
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
