//! `quarry user key`: manages the access keys with which users sign S3 requests.

use super::{name, report};
use crate::context::Context;
use crate::output::format::{local, rfc3339};
use crate::output::table::Table;
use crate::parse::value;
use anyhow::{Context as _, Result};
use clap::Subcommand;
use quarry_client::Client;
use quarry_common::note;
use quarry_common::time::Nanos;
use quarry_common::typed::clean;
use quarry_common::wire::meta::account::{ACCESS_KEY_ID_LEN, AccessKey, KeyLimits, SecretKey};
use quarry_common::wire::meta::object::OBJECT_KEY_LEN_MAX;
use serde_json::{Value, json};
use std::time::{Duration, SystemTime};

#[derive(Debug, Subcommand)]
pub enum Action {
    /// Create an access key and print it with its secret
    ///
    /// The secret is shown only now. S3 requests that are signed with the key have the
    /// permissions of USER. A user can have several keys, so to replace one, add the new
    /// key before you remove the old one.
    #[command(verbatim_doc_comment)]
    Add {
        /// User name
        #[arg(value_parser = name)]
        user: String,
        /// Allow only reading and listing
        #[arg(long)]
        read_only: bool,
        /// Allow only this bucket, or this directory in it
        #[arg(long, value_name = "BUCKET[/PATH]", value_parser = prefix)]
        prefix: Option<String>,
        /// Let the key expire after this long, such as 30d [default: never]
        #[arg(long, value_name = "DURATION", value_parser = validity)]
        valid: Option<Duration>,
    },
    /// List access keys, without their secrets
    List {
        /// User name [default: all users for an admin, otherwise you]
        #[arg(value_parser = name)]
        user: Option<String>,
    },
    /// Remove an access key
    ///
    /// Within seconds, gateways refuse the key and the URLs that were presigned with it.
    #[command(verbatim_doc_comment)]
    Remove {
        /// User name
        #[arg(value_parser = name)]
        user: String,
        /// Access key, as shown by 'quarry user key list'
        #[arg(value_parser = id)]
        access_key: String,
    },
}

impl Action {
    /// Runs the command.
    pub async fn run(self, context: &Context) -> Result<()> {
        match self {
            Action::Add {
                user,
                read_only,
                prefix,
                valid,
            } => {
                let expires = valid.map(|valid| Nanos::from(SystemTime::now() + valid));
                let limits = KeyLimits {
                    read_only,
                    prefix,
                    expires,
                };
                let add = async |client: &Client| {
                    Ok(client.add_limited_key(&user, limits.clone()).await?)
                };
                let (key, secret) = context.with_client(add).await?;
                print_new(context, &key, &limits, &secret).with_context(|| {
                    format!(
                        "the key was added, but its secret could not be printed (remove it with 'quarry user key \
                         remove {user} {}')",
                        key.id
                    )
                })
            }
            Action::List { user } => {
                let list = async |client: &Client| Ok(client.limited_keys(user.as_deref()).await?);
                let keys = context.with_client(list).await?;
                if context.json {
                    context.print_json(
                        &keys
                            .iter()
                            .map(|(key, limits)| json_of(key, limits))
                            .collect(),
                    )
                } else {
                    context.print(&table(&keys))
                }
            }
            Action::Remove { user, access_key } => {
                let remove = async |client: &Client| {
                    Ok(client.remove_access_key(&user, &access_key).await?)
                };
                context.with_client(remove).await?;
                let json = json!({ "user": user, "access_key": access_key, "removed": true });
                let text = format!("removed access key {access_key} of user {user}");
                report(context, &json, &text)
            }
        }
    }
}

/// Parses an access key, also as the line that `add` printed.
fn id(text: &str) -> Result<String, String> {
    let line = clean(text);
    let id = clean(line.rsplit('=').next().unwrap_or_default()).to_ascii_uppercase();
    if id.len() == ACCESS_KEY_ID_LEN {
        Ok(id)
    } else {
        Err(format!(
            "expected an access key of {ACCESS_KEY_ID_LEN} characters from 'quarry user key list'"
        ))
    }
}

/// Parses a bucket and a path, also as an `s3://` URL or with a final `/*`.
fn prefix(text: &str) -> Result<String, String> {
    let text = clean(text);
    let path = text.strip_prefix("s3://").unwrap_or(&text);
    let path = path.strip_suffix("/*").unwrap_or(path).trim_matches('/');
    let bucket = path.split('/').next().unwrap_or_default();
    let is_allowed = |letter: char| matches!(letter, 'a'..='z' | '0'..='9' | '.' | '-');
    if !(3..=63).contains(&bucket.len()) || !bucket.chars().all(is_allowed) {
        return Err("expected a bucket name of 3 to 63 lower-case letters, digits, dots and hyphens, as in photos/2026".into());
    }
    if path.contains('*') || path.split('/').any(|name| matches!(name, "" | "." | "..")) {
        return Err(
            "expected a directory without '*', '//', '.' or '..', such as photos/2026".into(),
        );
    }
    if path.len() - bucket.len() <= OBJECT_KEY_LEN_MAX {
        Ok(path.to_owned())
    } else {
        Err(format!(
            "a path in a bucket is limited to {OBJECT_KEY_LEN_MAX} bytes"
        ))
    }
}

fn validity(text: &str) -> Result<Duration, String> {
    const CENTURY: Duration = Duration::from_secs(36_525 * 86_400);
    let valid = value::duration(text).map_err(|error| error.to_string())?;
    if !valid.is_zero() && valid <= CENTURY {
        Ok(valid)
    } else {
        Err("expected more than 0 and at most 100 years, such as 30d".into())
    }
}

fn json_of(key: &AccessKey, limits: &KeyLimits) -> Value {
    json!({
        "user": key.user,
        "access_key": key.id,
        "created": rfc3339(key.created),
        "read_only": limits.read_only,
        "prefix": limits.prefix,
        "expires": limits.expires.map(rfc3339),
    })
}

fn describe(limits: &KeyLimits) -> String {
    let prefix = limits.prefix.as_ref();
    let parts = [
        limits.read_only.then(|| "read-only".to_owned()),
        prefix.map(|prefix| format!("only {}/", prefix.escape_debug())),
        limits.expires.map(|at| {
            if at <= Nanos::now() {
                "expired".to_owned()
            } else {
                format!("until {}", local(at))
            }
        }),
    ];
    Vec::from_iter(parts.into_iter().flatten()).join(", ")
}

/// The text is an environment file, so that `export $(quarry user key add USER)` works.
fn print_new(
    context: &Context,
    key: &AccessKey,
    limits: &KeyLimits,
    secret: &SecretKey,
) -> Result<()> {
    if context.json {
        let mut object = json_of(key, limits);
        object["secret_key"] = json!(secret.0);
        return context.print_json(&object);
    }
    note!(
        "added an access key for user {}; its secret is shown only now",
        key.user
    );
    context.print(&format!(
        "AWS_ACCESS_KEY_ID={}\nAWS_SECRET_ACCESS_KEY={}\n",
        key.id, secret.0
    ))
}

fn table(keys: &[(AccessKey, KeyLimits)]) -> String {
    if keys.is_empty() {
        return "no access keys: an admin can add one with 'quarry user key add USER'\n".to_owned();
    }
    let mut table = Table::new(&["user", "access key", "created", "limits"], &[]);
    for (key, limits) in keys {
        table.row(vec![
            key.user.clone(),
            key.id.clone(),
            local(key.created),
            describe(limits),
        ]);
    }
    table.text()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pasted_access_key_works_like_a_clean_one() {
        let key = "QKABCDEFGHIJKLMNOP27";
        for text in [
            format!(" {key}\r\n"),
            format!("\"{key}\""),
            format!("AWS_ACCESS_KEY_ID={key}"),
            key.to_lowercase(),
        ] {
            assert_eq!(id(&text).as_deref(), Ok(key), "{text}");
        }
        assert!(id("").is_err() && id(&key[1..]).is_err());
    }
}
