//! Checks a form against the policy that its signature covers.

use super::parser::Fields;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use s3s::{S3Error, S3Result, s3_error};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// The policy of a form.
#[derive(Deserialize)]
pub(super) struct Policy {
    expiration: String,
    conditions: Vec<Value>,
}

fn invalid(cause: impl std::fmt::Display) -> S3Error {
    s3_error!(InvalidPolicyDocument, "invalid policy of the form: {cause}")
}

/// Whether the policy must have a condition on a field.
fn needs_condition(name: &str) -> bool {
    !matches!(
        name,
        "awsaccesskeyid" | "signature" | "x-amz-signature" | "policy"
    ) && !name.starts_with("x-ignore-")
        && !name.starts_with("x-amz-checksum-")
}

/// Libraries write numbers both with and without quotes.
fn text(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

impl Policy {
    pub fn parse(encoded: &str) -> S3Result<Policy> {
        let json = BASE64_STANDARD
            .decode(encoded.replace(['\r', '\n'], ""))
            .map_err(invalid)?;
        serde_json::from_slice(&json).map_err(invalid)
    }

    /// The end of the form's life, in seconds since 1970.
    pub fn expires(&self) -> S3Result<i64> {
        match self.expiration.parse::<jiff::Timestamp>() {
            Ok(time) if self.expiration.contains('T') => Ok(time.as_second()),
            _ => Err(invalid(
                "expected an expiration such as 2030-01-02T03:04:05Z",
            )),
        }
    }

    /// Checks the fields, which include the bucket, and returns the allowed lengths of the file.
    pub fn check(&self, fields: &Fields) -> S3Result<RangeInclusive<u64>> {
        let mut lengths = 0..=u64::MAX;
        let mut covered = BTreeSet::new();
        for condition in &self.conditions {
            let unknown = || invalid(format_args!("cannot understand the condition {condition}"));
            let tests: Vec<[String; 3]> = match condition {
                Value::Object(pairs) if !pairs.is_empty() => pairs
                    .iter()
                    .map(|(name, value)| ["eq".to_owned(), name.clone(), text(value)])
                    .collect(),
                Value::Array(words) => vec![
                    Vec::from_iter(words.iter().map(text))
                        .try_into()
                        .map_err(|_| unknown())?,
                ],
                _ => return Err(unknown()),
            };
            for [operator, first, second] in tests {
                let name = first.trim_start_matches('$').to_ascii_lowercase();
                let value = fields.get(&name).map_or("", String::as_str);
                let holds = match operator.to_ascii_lowercase().as_str() {
                    "eq" => value == second,
                    // Browsers use the last type of a list.
                    "starts-with" if name == "content-type" => value
                        .split(',')
                        .all(|kind| kind.trim().starts_with(&second)),
                    "starts-with" => value.starts_with(&second),
                    "content-length-range" => {
                        let (Ok(least), Ok(most)) = (first.parse::<u64>(), second.parse::<u64>())
                        else {
                            return Err(unknown());
                        };
                        lengths = least.max(*lengths.start())..=most.min(*lengths.end());
                        continue;
                    }
                    _ => return Err(unknown()),
                };
                if !holds {
                    return Err(s3_error!(
                        AccessDenied,
                        "the form does not meet the condition {condition} of its policy"
                    ));
                }
                covered.insert(name);
            }
        }
        match fields
            .keys()
            .find(|name| needs_condition(name) && !covered.contains(*name))
        {
            Some(name) => Err(s3_error!(
                AccessDenied,
                "the policy of the form has no condition on the field {name:?}"
            )),
            None => Ok(lengths),
        }
    }
}
