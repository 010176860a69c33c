//! Evaluates the conditional headers of reads and writes, in the order of RFC 9110.

use crate::error::no_such_key;
use quarry_common::wire::meta::{Attr, Expected, FileKind, FileVersion};
use s3s::dto::{ETagCondition, Timestamp};
use s3s::{S3Error, S3Result, s3_error};

/// The conditions of a read, or on the source of a copy.
#[derive(Default)]
pub(crate) struct Conditions {
    pub if_match: Option<ETagCondition>,
    pub if_none_match: Option<ETagCondition>,
    pub if_modified_since: Option<Timestamp>,
    pub if_unmodified_since: Option<Timestamp>,
}

/// The result of the conditions of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Proceed,
    NotModified,
    Failed,
}

impl Conditions {
    pub(super) fn evaluate(&self, etag: &str, modified: &Timestamp) -> Verdict {
        let is_expected = match (&self.if_match, &self.if_unmodified_since) {
            (Some(condition), _) => matches(condition, etag),
            (None, since) => since.as_ref().is_none_or(|since| modified <= since),
        };
        let is_new = match (&self.if_none_match, &self.if_modified_since) {
            (Some(condition), _) => !matches(condition, etag),
            (None, since) => since.as_ref().is_none_or(|since| modified > since),
        };
        match (is_expected, is_new) {
            (false, _) => Verdict::Failed,
            (true, false) => Verdict::NotModified,
            (true, true) => Verdict::Proceed,
        }
    }
}

fn matches(condition: &ETagCondition, etag: &str) -> bool {
    match condition {
        ETagCondition::Any => true,
        // s3s parses a list as one value with quotes inside.
        ETagCondition::ETag(given) => given.value().split('"').any(|given| given == etag),
    }
}

pub(super) fn precondition_failed() -> S3Error {
    s3_error!(
        PreconditionFailed,
        "a precondition of the request does not hold for the object"
    )
}

/// The condition that an object is still the one with these attributes.
pub(super) fn unchanged(attr: &Attr) -> Expected {
    match attr.kind {
        // The version of a directory changes with the keys below it.
        FileKind::Directory => Expected::Inode(attr.inode),
        _ => Expected::Unchanged(FileVersion::of(attr)),
    }
}

/// Checks the conditions of a write against the current object and its ETag. Returns what the metaserver must check
/// when it applies the write, so that they still hold then.
pub(super) fn expectation(
    current: Option<(&Attr, &str)>,
    if_match: Option<&ETagCondition>,
    if_none_match: Option<&ETagCondition>,
) -> S3Result<Option<Expected>> {
    let Some((attr, etag)) = current else {
        return match if_match {
            Some(_) => Err(no_such_key()),
            None => Ok(if_none_match.map(|_| Expected::Absent)),
        };
    };
    if if_match.is_some_and(|condition| !matches(condition, etag))
        || if_none_match.is_some_and(|condition| matches(condition, etag))
    {
        return Err(precondition_failed());
    }
    Ok(match (if_match, if_none_match) {
        (None, None) => None,
        (Some(ETagCondition::Any), None) => Some(Expected::Exists),
        _ => Some(unchanged(attr)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, UNIX_EPOCH};

    fn condition(header: &str) -> Option<ETagCondition> {
        (!header.is_empty()).then(|| header.parse().unwrap())
    }

    fn at(seconds: u64) -> Timestamp {
        (UNIX_EPOCH + Duration::from_secs(seconds)).into()
    }

    #[test]
    fn an_etag_condition_takes_precedence_over_its_date_condition() {
        for (if_match, if_none_match, modified_since, unmodified_since, expected) in [
            ("", "", None, None, Verdict::Proceed),
            ("b", "", None, None, Verdict::Failed),
            ("b", "a", None, None, Verdict::Failed),
            (r#""b", "a""#, "", None, Some(9), Verdict::Proceed),
            ("", "", None, Some(9), Verdict::Failed),
            ("", "", Some(9), Some(10), Verdict::Proceed),
            ("", "", Some(10), None, Verdict::NotModified),
            ("", "b", Some(10), None, Verdict::Proceed),
            ("", "*", None, None, Verdict::NotModified),
        ] {
            let conditions = Conditions {
                if_match: condition(if_match),
                if_none_match: condition(if_none_match),
                if_modified_since: modified_since.map(at),
                if_unmodified_since: unmodified_since.map(at),
            };
            let case = (if_match, if_none_match, modified_since, unmodified_since);
            assert_eq!(conditions.evaluate("a", &at(10)), expected, "{case:?}");
        }
    }

    #[test]
    fn a_conditional_write_is_checked_again_by_the_metaserver() {
        let attr = Attr::default();
        let (found, pinned) = (Some((&attr, "a")), Ok(Some(unchanged(&attr))));
        for (current, if_match, if_none_match, expected) in [
            (None, "", "", Ok(None)),
            (None, "", "*", Ok(Some(Expected::Absent))),
            (None, "a", "", Err(404)),
            (found, "", "", Ok(None)),
            (found, "", "*", Err(412)),
            (found, "b", "", Err(412)),
            (found, "*", "", Ok(Some(Expected::Exists))),
            (found, "a", "", pinned),
            (found, "", "b", pinned),
        ] {
            let given = (condition(if_match), condition(if_none_match));
            let result = expectation(current, given.0.as_ref(), given.1.as_ref());
            let result = result.map_err(|error| error.status_code().unwrap().as_u16());
            assert_eq!(result, expected, "{given:?}");
        }
    }
}
