//! Validates lifecycle rules, and decides which objects they expire.

use quarry_common::time::Nanos;
use s3s::dto::{
    BucketLifecycleConfiguration, ExpirationStatus, LifecycleRule, LifecycleRuleAndOperator,
    Timestamp, TimestampFormat,
};
use s3s::{S3Result, s3_error};
use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, SystemTime};

/// As in S3.
const RULES_MAX: usize = 1_000;
const ID_LEN_MAX: usize = 255;

const MIDNIGHT: &str = "T00:00:00.000Z";

/// The unit of ages. Tests of a debug build can shorten it.
pub(super) fn day() -> Duration {
    let shortened = quarry_common::test_hooks::value("DAY_SECONDS");
    let seconds = shortened.and_then(|text| text.parse().ok());
    Duration::from_secs(seconds.unwrap_or(86_400))
}

enum Expiry {
    Never,
    After(Duration),
    From(Timestamp),
}

/// A valid rule. Its actions on older versions and delete markers have nothing to act on.
pub(crate) struct Rule {
    filter: LifecycleRuleAndOperator,
    expiry: Expiry,
    /// The age at which unfinished uploads are aborted.
    pub(super) abort_after: Option<Duration>,
}

fn age(days: Option<i32>) -> S3Result<Duration> {
    match days {
        Some(days @ 1..) => Ok(day() * days.unsigned_abs()),
        _ => Err(s3_error!(
            InvalidArgument,
            "the number of days in a lifecycle rule must be at least 1"
        )),
    }
}

/// A date as in S3's XML, or nothing if it is out of range.
fn date_text(date: &Timestamp) -> String {
    let mut text = Vec::new();
    match date.format(TimestampFormat::DateTime, &mut text) {
        Ok(()) => String::from_utf8_lossy(&text).into_owned(),
        Err(_) => String::new(),
    }
}

/// s3s formats a time as UTC without converting it, so the text must also mean the same instant.
fn is_midnight(date: &Timestamp) -> bool {
    let text = date_text(date);
    text.ends_with(MIDNIGHT)
        && Timestamp::parse(TimestampFormat::DateTime, &text).is_ok_and(|stored| stored == *date)
}

/// Joins the three places in which a rule can have conditions. Dropping one would expire too much.
fn filter(rule: &LifecycleRule) -> S3Result<LifecycleRuleAndOperator> {
    let outer = rule.filter.clone().unwrap_or_default();
    let and = outer.and.unwrap_or_default();
    let mut prefixes = [rule.prefix.clone(), outer.prefix, and.prefix]
        .into_iter()
        .flatten()
        .filter(|prefix| !prefix.is_empty());
    let (prefix, None) = (prefixes.next(), prefixes.next()) else {
        return Err(s3_error!(
            MalformedXML,
            "a lifecycle rule can have only one prefix"
        ));
    };
    let tags = Vec::from_iter(and.tags.into_iter().flatten().chain(outer.tag));
    Ok(LifecycleRuleAndOperator {
        prefix,
        tags: (!tags.is_empty()).then_some(tags),
        object_size_greater_than: outer
            .object_size_greater_than
            .max(and.object_size_greater_than),
        object_size_less_than: outer
            .object_size_less_than
            .into_iter()
            .chain(and.object_size_less_than)
            .min(),
    })
}

/// The reason why a rule cannot work as intended, if any.
fn contradiction(rule: &LifecycleRule, filter: &LifecycleRuleAndOperator) -> Option<&'static str> {
    let least = filter.object_size_greater_than;
    let most = filter.object_size_less_than;
    let mut tags = filter.tags.iter().flatten();
    let mut keys = HashSet::new();
    let expiration = rule.expiration.clone().unwrap_or_default();
    if filter
        .prefix
        .as_ref()
        .is_some_and(|prefix| prefix.starts_with('/'))
    {
        Some("keys are stored without a leading slash: remove it from the Prefix")
    } else if least.is_some_and(|least| least < 0) {
        Some("ObjectSizeGreaterThan cannot be negative")
    } else if most.is_some_and(|most| most <= least.unwrap_or(0)) {
        Some("ObjectSizeLessThan must be above 0 and above ObjectSizeGreaterThan")
    } else if !tags.all(|tag| {
        tag.key
            .as_ref()
            .is_some_and(|key| !key.is_empty() && keys.insert(key))
    }) {
        Some("each Tag needs a Key of its own")
    } else if expiration.expired_object_delete_marker == Some(true)
        && (expiration.days.is_some() || expiration.date.is_some())
    {
        Some("ExpiredObjectDeleteMarker cannot be combined with Days or a Date")
    } else {
        None
    }
}

impl Rule {
    /// Validates a configuration before it is stored. This is stricter than [`Rule::enabled`], which must accept all that
    /// earlier releases have stored.
    pub fn check_new(configuration: &BucketLifecycleConfiguration) -> S3Result<()> {
        Rule::enabled(configuration)?;
        for (rule, number) in configuration.rules.iter().zip(1_usize..) {
            if let Some(cause) = contradiction(rule, &filter(rule)?) {
                return Err(s3_error!(
                    InvalidArgument,
                    "invalid lifecycle rule {number}: {cause}"
                ));
            }
        }
        Ok(())
    }

    /// Validates all rules, and returns those that are enabled.
    pub fn enabled(configuration: &BucketLifecycleConfiguration) -> S3Result<Vec<Rule>> {
        if !(1..=RULES_MAX).contains(&configuration.rules.len()) {
            return Err(s3_error!(
                MalformedXML,
                "a lifecycle configuration has 1 to {RULES_MAX} rules"
            ));
        }
        let mut enabled = Vec::new();
        let mut ids = HashSet::new();
        for given in &configuration.rules {
            if given
                .id
                .as_ref()
                .is_some_and(|id| id.len() > ID_LEN_MAX || !ids.insert(id))
            {
                return Err(s3_error!(
                    InvalidArgument,
                    "the ID of a lifecycle rule must be unique and at most {ID_LEN_MAX} bytes long"
                ));
            }
            let rule = Rule::new(given)?;
            match given.status.as_str() {
                ExpirationStatus::ENABLED => enabled.push(rule),
                ExpirationStatus::DISABLED => {}
                other => {
                    return Err(s3_error!(
                        MalformedXML,
                        "invalid Status {other:?}: expected Enabled or Disabled"
                    ));
                }
            }
        }
        Ok(enabled)
    }

    fn new(rule: &LifecycleRule) -> S3Result<Rule> {
        if rule.transitions.is_some() || rule.noncurrent_version_transitions.is_some() {
            return Err(s3_error!(
                InvalidStorageClass,
                "there are no storage classes to move objects to: use 'quarry policy'"
            ));
        }
        let expiration = rule.expiration.clone().unwrap_or_default();
        let abort = rule.abort_incomplete_multipart_upload.as_ref();
        let expiry = match (expiration.days, expiration.date) {
            (None, None)
                if abort.is_none()
                    && expiration.expired_object_delete_marker.is_none()
                    && rule.noncurrent_version_expiration.is_none() =>
            {
                return Err(s3_error!(
                    InvalidRequest,
                    "a lifecycle rule needs an action, such as an Expiration with Days"
                ));
            }
            (None, None) => Expiry::Never,
            (days, None) => Expiry::After(age(days)?),
            (None, Some(date)) if is_midnight(&date) => Expiry::From(date),
            _ => {
                return Err(s3_error!(
                    InvalidArgument,
                    "an Expiration has either Days, or a Date at midnight UTC"
                ));
            }
        };
        let filter = filter(rule)?;
        let has_size = filter
            .object_size_greater_than
            .or(filter.object_size_less_than)
            .is_some();
        if abort.is_some() && (has_size || filter.tags.is_some()) {
            return Err(s3_error!(
                InvalidRequest,
                "a rule that aborts uploads can filter only by prefix"
            ));
        }
        let abort_after = abort
            .map(|abort| age(abort.days_after_initiation))
            .transpose()?;
        Ok(Rule {
            filter,
            expiry,
            abort_after,
        })
    }

    pub(super) fn prefix(&self) -> &str {
        self.filter.prefix.as_deref().unwrap_or_default()
    }

    /// Describes which objects expire and when.
    pub fn describe(&self) -> String {
        let filter = &self.filter;
        let mut words = vec![match self.prefix() {
            "" => "all keys".to_owned(),
            prefix => format!("prefix {prefix:?}"),
        }];
        words.extend(
            filter
                .object_size_greater_than
                .map(|size| format!("over {size} bytes")),
        );
        words.extend(
            filter
                .object_size_less_than
                .map(|size| format!("under {size} bytes")),
        );
        words.extend(filter.tags.iter().flatten().map(|tag| {
            let [key, value] =
                [&tag.key, &tag.value].map(|text| text.as_deref().unwrap_or_default());
            format!("if tagged {key:?}={value:?}")
        }));
        words.push(match &self.expiry {
            Expiry::Never => "never".to_owned(),
            Expiry::After(age) if *age == day() => "after 1 day".to_owned(),
            Expiry::After(age) => format!("after {} days", age.div_duration_f64(day())),
            Expiry::From(date) => format!("from {}", date_text(date).trim_end_matches(MIDNIGHT)),
        });
        format!("lifecycle rule: {}", words.join(", "))
    }

    pub fn expires_objects(&self) -> bool {
        !matches!(self.expiry, Expiry::Never)
    }

    /// Whether a file has the key, size and age to expire. The age counts from `since`.
    pub fn is_due(&self, key: &str, size: u64, since: Nanos, now: Nanos) -> bool {
        let size = size as i64;
        key.starts_with(self.prefix())
            && self
                .filter
                .object_size_greater_than
                .is_none_or(|least| size > least)
            && self
                .filter
                .object_size_less_than
                .is_none_or(|most| size < most)
            && match &self.expiry {
                Expiry::Never => false,
                Expiry::After(age) => now.since(since) >= *age,
                Expiry::From(date) => Timestamp::from(SystemTime::from(now)) >= *date,
            }
    }

    pub(super) fn matches_tags(&self, tags: &BTreeMap<String, String>) -> bool {
        self.filter.tags.iter().flatten().all(|wanted| {
            let value = wanted.key.as_ref().and_then(|key| tags.get(key));
            value.is_some_and(|value| value == wanted.value.as_deref().unwrap_or_default())
        })
    }
}
