//! `quarry user key`: manages the access keys with which users sign S3 requests.

use super::{name, report};
use crate::context::Context;
use crate::output::format::{local, rfc3339};
use crate::output::table::Table;
use anyhow::{Context as _, Result};
use clap::Subcommand;
use quarry_client::Client;
use quarry_common::note;
use quarry_common::typed::clean;
use quarry_common::wire::meta::account::{ACCESS_KEY_ID_LEN, AccessKey, SecretKey};
use serde_json::{Value, json};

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
            Action::Add { user } => {
                let add = async |client: &Client| Ok(client.add_access_key(&user).await?);
                let (key, secret) = context.with_client(add).await?;
                print_new(context, &key, &secret).with_context(|| {
                    format!(
                        "the key was added, but its secret could not be printed (remove it with 'quarry user key \
                         remove {user} {}')",
                        key.id
                    )
                })
            }
            Action::List { user } => {
                let list = async |client: &Client| Ok(client.access_keys(user.as_deref()).await?);
                let keys = context.with_client(list).await?;
                match context.json {
                    true => context.print_json(&keys.iter().map(json_of).collect()),
                    false => context.print(&table(&keys)),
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
    match id.len() == ACCESS_KEY_ID_LEN {
        true => Ok(id),
        false => Err(format!(
            "expected an access key of {ACCESS_KEY_ID_LEN} characters from 'quarry user key list'"
        )),
    }
}

fn json_of(key: &AccessKey) -> Value {
    json!({ "user": key.user, "access_key": key.id, "created": rfc3339(key.created) })
}

/// The text is an environment file, so that `export $(quarry user key add USER)` works.
fn print_new(context: &Context, key: &AccessKey, secret: &SecretKey) -> Result<()> {
    if context.json {
        let mut object = json_of(key);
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

fn table(keys: &[AccessKey]) -> String {
    if keys.is_empty() {
        return "no access keys: an admin can add one with 'quarry user key add USER'\n".to_owned();
    }
    let mut table = Table::new(&["user", "access key", "created"], &[]);
    for key in keys {
        table.row(vec![key.user.clone(), key.id.clone(), local(key.created)]);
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
