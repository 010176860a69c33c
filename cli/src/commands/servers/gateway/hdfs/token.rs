//! `quarry gateway hdfs token`: writes a delegation token in Hadoop's token file format.

use super::{distinct, live_addresses, values};
use crate::commands::admin::access::user;
use crate::context::Context;
use crate::output::format::{local, rfc3339};
use crate::parse::value;
use anyhow::{Context as _, Result, bail};
use quarry_client::Client;
use quarry_common::durable;
use quarry_hdfs::{DelegationToken, TOKEN_LIFETIME, token_services};
use serde_json::json;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The first bytes of a Hadoop token file.
const MAGIC: &[u8] = b"HDTS";

/// Write a token file with which Hadoop clients act as a Quarry user
///
/// Name the file in HADOOP_TOKEN_FILE_LOCATION. Its holder acts as the user
/// until the token expires, or until 'quarry user revoke'.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Token {
    /// Write the token to FILE, readable only by you; replaces an older token file
    #[arg(long, value_name = "FILE", value_parser = crate::parse::local::parser())]
    out: PathBuf,
    /// User to act as; only admins and gateway users can name another [default: you]
    #[arg(long, value_name = "NAME", value_parser = user::name)]
    user: Option<String>,
    /// How long the token is valid, at most 365d [default: 7d]
    #[arg(long, value_name = "DURATION", value_parser = value::duration)]
    valid: Option<Duration>,
    /// Further address that clients use in hdfs://HOST:PORT, besides those of the running gateways
    #[arg(long = "gateway", value_name = "HOST[:PORT]", value_delimiter = ',', value_parser = values::gateway)]
    gateways: Vec<String>,
    /// Name of the cluster in hdfs://NAME, as given to 'quarry gateway hdfs config'
    #[arg(long, value_name = "NAME", default_value = values::NAME_SERVICE, value_parser = values::name_service)]
    name_service: String,
}

impl Token {
    /// Runs the command.
    pub async fn run(self, context: &Context) -> Result<()> {
        check_replaceable(&self.out)?;
        let issue = async |client: &Client| {
            let user = match &self.user {
                Some(user) => user.clone(),
                None => client.file().identity()?.name().id().to_string(),
            };
            let lifetime = self.valid.unwrap_or(TOKEN_LIFETIME);
            let token = DelegationToken::issue(client, &user, lifetime).await?;
            let accounts = client.accounts().await?;
            if accounts.user(&user).is_some_and(|user| user.admin) {
                value::note(&format!(
                    "{user} is an admin, whose token only a gateway that runs as an admin \
                     accepts: name an ordinary user with --user"
                ));
            }
            Ok((token, live_addresses(client).await?))
        };
        let (token, live) = context.with_client(issue).await?;
        let gateways = distinct([live, self.gateways].concat());
        let services = token_services(&gateways, std::slice::from_ref(&self.name_service)).await;

        let path = std::path::absolute(&self.out)?;
        let parent = path.parent().map_or(Ok(()), std::fs::create_dir_all);
        parent
            .and_then(|()| durable::replace_private(&path, &token.to_file(&services)))
            .with_context(|| format!("cannot write {}", path.display()))?;
        if gateways.is_empty() {
            value::note(&format!(
                "no HDFS gateway is running, so the token works only for hdfs://{}: add \
                 addresses with --gateway",
                self.name_service
            ));
        }
        if context.json {
            context.print_json(&json!({
                "user": token.user(),
                "expires": rfc3339(token.expires_at()),
                "file": path.to_string_lossy(),
                "services": services,
            }))
        } else {
            context.print(&format!(
                "wrote a token for user {}, valid until {}\n\
                 to use it: export HADOOP_TOKEN_FILE_LOCATION={}\n",
                token.user(),
                local(token.expires_at()),
                path.display()
            ))
        }
    }
}

/// Refuses a path that holds anything but a token file or an empty file.
fn check_replaceable(path: &Path) -> Result<()> {
    let shown = path.display();
    let is_file = match std::fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        found => found
            .with_context(|| format!("cannot write {shown}"))?
            .is_file(),
    };
    if is_file {
        let mut start = Vec::new();
        std::fs::File::open(path)
            .and_then(|file| file.take(MAGIC.len() as u64).read_to_end(&mut start))
            .with_context(|| format!("cannot read {shown}"))?;
        if start.is_empty() || start == MAGIC {
            return Ok(());
        }
    }
    bail!("{shown} exists and is not a token file: choose another file with --out")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_token_file_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        assert!(check_replaceable(&path).is_ok());
        for (contents, is_replaced) in [("", true), ("HDTS\0", true), ("cluster = 1", false)] {
            std::fs::write(&path, contents).unwrap();
            assert_eq!(check_replaceable(&path).is_ok(), is_replaced, "{contents}");
        }
        assert!(check_replaceable(dir.path()).is_err());
    }
}
