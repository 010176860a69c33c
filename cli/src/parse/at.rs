//! Selects the live tree or a snapshot, from `--at` or from `.snapshot` in a path, and parses the
//! end of a snapshot's lock.

use crate::error::UsageError;
use crate::output::format::local;
use crate::parse::path::{RemotePath, escaped};
use crate::parse::value::{note, noted};
use anyhow::Result;
use jiff::ZonedDateTime;
use quarry_client::{Client, SnapshotSelector};
use quarry_common::time::{Direction, Nanos, parse_time};
use quarry_common::typed::{Problem, Typed};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

/// The `--at` flag of commands that can read a snapshot.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct At {
    /// Read from a snapshot of the directory or one of its ancestors
    ///
    /// Give a snapshot name, or a time to select the newest snapshot taken at
    /// or before it. A time is absolute (2026-11-20T10:00, 'yesterday 18:00')
    /// or relative (3h for three hours ago).
    #[arg(long, value_name = "NAME|TIME", verbatim_doc_comment)]
    at: Option<OsString>,
}

impl At {
    /// Whether `--at` was given.
    pub fn is_set(&self) -> bool {
        self.at.is_some()
    }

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
    let (not_after, remark) = match typed.to_str() {
        Some(text) => as_time(text, &ZonedDateTime::now()),
        None => (None, None),
    };
    if let Some(remark) = remark {
        note(&format!("unless a snapshot has this name: {remark}"));
    }
    Ok(SnapshotSelector {
        name: typed.as_bytes().to_vec(),
        not_after,
    })
}

/// The time that a selector stands for, if any, and what to tell the user about it. A text that is not a valid time
/// can still be a snapshot's name.
fn as_time(text: &str, now: &ZonedDateTime) -> (Option<Nanos>, Option<String>) {
    match parse_time(text, now, Direction::Past) {
        Ok(Typed { value, note }) => (Some(value), note),
        Err(error) => match error.problem {
            Problem::Syntax => (None, None),
            // Every snapshot is older.
            Problem::Overflow if !text.contains('@') => (Some(Nanos(i64::MAX)), None),
            Problem::Overflow | Problem::Other(_) => (None, Some(error.to_string())),
        },
    }
}

/// Parses a future time, or a duration from now.
///
/// # Errors
/// [`UsageError`] if it is neither, or is beyond the year 2261.
pub fn until(typed: &str) -> Result<Nanos> {
    let parsed = parse_time(typed, &ZonedDateTime::now(), Direction::Future);
    let time = noted(parsed.map_err(UsageError::new)?);
    if time <= Nanos::now() {
        let text = format!(
            "invalid time '{}': {} is in the past",
            escaped(typed.as_bytes()),
            local(time)
        );
        return Err(UsageError::new(text).into());
    }
    Ok(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selector_is_a_time_if_it_can_be_one() {
        let now: ZonedDateTime = "2026-11-20T12:00:00+01:00[Europe/Berlin]".parse().unwrap();
        for (text, expected, has_note) in [
            ("2026-11-20T10:00", Some("2026-11-20T09:00:00Z"), false),
            ("3h", Some("2026-11-20T08:00:00Z"), false),
            ("10:00:00", Some("2026-11-20T09:00:00Z"), true),
            ("2999-01-01", Some("2262-04-11T23:47:16.854775807Z"), false),
            ("before-the-upgrade", None, false),
            ("01/02/2026", None, true),
            ("@1795165200000", None, true),
        ] {
            let (time, note) = as_time(text, &now);
            let time = time.map(crate::output::format::rfc3339);
            let found = (time.as_deref(), note.is_some());
            assert_eq!(found, (expected, has_note), "{text}");
        }
        assert!(wanted(OsStr::new("")).is_err());
    }

    #[test]
    fn a_lock_ends_in_the_future() {
        assert!(until("30d").unwrap() > Nanos::now());
        for text in ["soon", "2020-01-01", "3 days ago", "2999-01-01"] {
            assert!(until(text).is_err(), "{text}");
        }
    }
}
