//! Parses and evaluates bucket policies. Only statements that grant public access are accepted.

use super::Action;
use s3s::{S3Error, S3Result, s3_error};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// As in S3.
const LEN_MAX: usize = 20 << 10;

/// The actions that a policy can grant. Objects have only one version.
const ACTIONS: &[(&str, &[Action])] = &[
    ("s3:GetBucketLocation", &[Action::Locate]),
    ("s3:ListBucket", &[Action::List, Action::HeadBucket]),
    ("s3:ListBucketVersions", &[Action::ListVersions]),
    ("s3:ListBucketMultipartUploads", &[Action::ListUploads]),
    ("s3:GetObject", &[Action::Get]),
    ("s3:GetObjectVersion", &[Action::Get]),
    ("s3:GetObjectTagging", &[Action::GetTags]),
    ("s3:PutObject", &[Action::Put]),
    ("s3:PutObjectTagging", &[Action::PutTags]),
    ("s3:DeleteObjectTagging", &[Action::DeleteTags]),
    ("s3:DeleteObject", &[Action::Delete]),
    ("s3:AbortMultipartUpload", &[Action::Abort]),
    ("s3:ListMultipartUploadParts", &[Action::ListParts]),
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct Document {
    #[serde(rename = "Version")]
    _version: Option<String>,
    #[serde(rename = "Id", alias = "ID")]
    _id: Option<String>,
    statement: Value,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct Statement {
    #[serde(rename = "Sid")]
    _id: Option<String>,
    effect: String,
    principal: Value,
    action: Value,
    resource: Value,
    #[serde(default)]
    condition: BTreeMap<String, BTreeMap<String, Value>>,
}

/// Allows actions on the keys, or the prefixes of listings, that match any of the texts.
#[derive(Debug)]
struct Grant {
    actions: Vec<Action>,
    texts: Vec<String>,
    has_wildcards: bool,
}

/// The policy of a bucket. The default allows nothing.
#[derive(Debug, Default)]
pub(crate) struct Policy(Vec<Grant>);

fn malformed(cause: impl std::fmt::Display) -> S3Error {
    s3_error!(MalformedPolicy, "cannot enforce this policy: {cause}")
}

/// Reads a value that is one item or a list of them.
fn list<T: serde::de::DeserializeOwned>(value: Value) -> S3Result<Vec<T>> {
    serde_json::from_value(if value.is_array() { value } else { json!([value]) }).map_err(malformed)
}

/// Whether `text` matches a pattern in which `*` stands for any text, and `?` for one character.
pub(crate) fn matches(pattern: &str, text: &str) -> bool {
    let (mut pattern, mut text) = (pattern.chars(), text.chars());
    let mut last_star = None;
    loop {
        let wanted = pattern.next();
        if wanted == Some('*') {
            last_star = Some((pattern.clone(), text.clone()));
            continue;
        }
        match (wanted, text.next(), &mut last_star) {
            (_, None, _) => return wanted.is_none(),
            (Some(wanted), Some(letter), _) if wanted == letter || wanted == '?' => {}
            (_, _, Some((after, rest))) => {
                rest.next();
                (pattern, text) = (after.clone(), rest.clone());
            }
            _ => return false,
        }
    }
}

impl Statement {
    /// The grants on the objects and on the bucket.
    fn grants(self, bucket: &str) -> S3Result<[Grant; 2]> {
        if self.effect != "Allow" {
            return Err(malformed("the only supported Effect is \"Allow\""));
        }
        if ![json!("*"), json!({"AWS": "*"}), json!({"AWS": ["*"]})].contains(&self.principal) {
            return Err(malformed(
                "the only supported Principal is \"*\": share with users through 'quarry acl'",
            ));
        }
        let mut actions = Vec::<Action>::new();
        for name in list::<String>(self.action)? {
            let Some((_, known)) = ACTIONS
                .iter()
                .find(|(known, _)| known.eq_ignore_ascii_case(&name))
            else {
                let names = Vec::from_iter(ACTIONS.iter().map(|(name, _)| *name)).join(", ");
                return Err(malformed(format_args!(
                    "the Action {name:?} is not one of {names}"
                )));
            };
            actions.extend(*known);
        }
        let mut keys = Vec::new();
        let mut has_bucket = false;
        for resource in list::<String>(self.resource)? {
            match resource
                .strip_prefix("arn:aws:s3:::")
                .and_then(|name| name.strip_prefix(bucket))
            {
                Some("") => has_bucket = true,
                Some(rest) if rest.starts_with('/') => keys.push(rest[1..].to_owned()),
                _ => {
                    return Err(malformed(format_args!(
                        "the Resource {resource:?} is not arn:aws:s3:::{bucket} or below it"
                    )));
                }
            }
        }
        let (on_objects, on_bucket): (Vec<_>, Vec<_>) =
            actions.iter().partition(|action| action.is_on_object());
        let mut listing = Grant {
            actions: on_bucket,
            texts: vec!["*".to_owned()],
            has_wildcards: true,
        };
        let only_lists = actions.iter().all(|action| {
            matches!(
                action,
                Action::List | Action::HeadBucket | Action::ListVersions
            )
        });
        for (index, (operator, mut values)) in self.condition.into_iter().enumerate() {
            let is_known = index == 0
                && only_lists
                && values.len() == 1
                && matches!(&*operator, "StringEquals" | "StringLike");
            let Some(prefixes) = values.remove("s3:prefix").filter(|_| is_known) else {
                return Err(malformed(
                    "the only supported Condition is one StringEquals or StringLike on the s3:prefix of a listing",
                ));
            };
            (listing.texts, listing.has_wildcards) = (list(prefixes)?, operator == "StringLike");
        }
        if keys
            .iter()
            .chain(&listing.texts)
            .any(|text| text.contains("${"))
        {
            return Err(malformed("variables are not supported"));
        }
        listing.texts.retain(|_| has_bucket);
        let grants = [
            Grant {
                actions: on_objects,
                texts: keys,
                has_wildcards: true,
            },
            listing,
        ];
        if grants
            .iter()
            .all(|grant| grant.actions.is_empty() || grant.texts.is_empty())
        {
            Err(malformed(format_args!(
                "no Action of a statement applies to its Resource: objects are arn:aws:s3:::{bucket}/*"
            )))
        } else {
            Ok(grants)
        }
    }
}

impl Policy {
    pub fn parse(text: &[u8], bucket: &str) -> S3Result<Policy> {
        if text.len() > LEN_MAX {
            return Err(malformed(format_args!("it is longer than {LEN_MAX} bytes")));
        }
        let document: Document = serde_json::from_slice(text).map_err(malformed)?;
        let mut grants = Vec::new();
        for statement in list::<Statement>(document.statement)? {
            grants.extend(statement.grants(bucket)?);
        }
        Ok(Policy(grants))
    }

    /// Refuses a new policy with a resource that no [canonical](crate::key::canonical) key can match.
    pub fn check_new(&self) -> S3Result<()> {
        let on_objects = self
            .0
            .iter()
            .filter(|grant| grant.actions.iter().any(|action| action.is_on_object()));
        match on_objects
            .flat_map(|grant| &grant.texts)
            .find(|key| key.starts_with('/'))
        {
            Some(key) => Err(malformed(format_args!(
                "keys are stored without a leading slash: remove it from {key:?} in the Resource"
            ))),
            None => Ok(()),
        }
    }

    /// Whether the policy allows an action on a key, or on the prefix of a listing.
    pub fn allows(&self, action: Action, key: &str) -> bool {
        let mut grants = self
            .0
            .iter()
            .filter(|grant| grant.actions.contains(&action));
        key.len() <= quarry_common::wire::meta::object::OBJECT_KEY_LEN_MAX
            && grants.any(|grant| {
                grant
                    .texts
                    .iter()
                    .any(|text| text == key || (grant.has_wildcards && matches(text, key)))
            })
    }

    /// Whether it may allow an action on some key.
    pub fn mentions(&self, action: Action) -> bool {
        self.0.iter().any(|grant| grant.actions.contains(&action))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn by_definition(pattern: &[char], text: &[char]) -> bool {
        match (pattern, text) {
            (['*', rest @ ..], _) => (0..=text.len()).any(|len| by_definition(rest, &text[len..])),
            ([wanted, rest @ ..], [letter, more @ ..]) => {
                (wanted == letter || *wanted == '?') && by_definition(rest, more)
            }
            _ => pattern.is_empty() && text.is_empty(),
        }
    }

    proptest! {
        #[test]
        fn wildcards_match_as_defined(pattern in "[aé*?]{0,6}", text in "[aé*]{0,7}") {
            let expected = by_definition(&Vec::from_iter(pattern.chars()), &Vec::from_iter(text.chars()));
            prop_assert_eq!(matches(&pattern, &text), expected);
        }
    }
}
