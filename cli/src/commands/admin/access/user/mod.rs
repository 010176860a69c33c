//! `quarry user`: manages users and issues their client files.

mod key;
pub mod roles;
pub mod show;
mod sync;

use crate::context::Context;
use anyhow::{Context as _, Result, anyhow};
use clap::Subcommand;
use quarry_admin::user_ids;
use quarry_client::{Client, ClientFile};
use quarry_common::ids::{Gid, Uid};
use quarry_common::note;
use quarry_common::wire::meta::User as Account;
use quarry_common::wire::meta::account::GATEWAY_GROUP;
use quarry_common::wire::meta::quota::{LimitChange, QuotaChange};
use serde_json::{Value, json};
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

/// Manage the cluster's users
#[derive(Debug, clap::Args)]
pub struct User {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Add a user, create /home/NAME and write the user's client file
    ///
    /// The client file contains the user's private key, so give it only to that user,
    /// who should save it as ~/.config/quarry/client.toml.
    #[command(verbatim_doc_comment)]
    Add(Add),
    /// Issue a new client file for an existing user
    ///
    /// Use this when a client file is lost, has expired or was revoked. Certificates are
    /// valid for one year. The new file contains a new private key, so give it only to
    /// that user. The old file keeps working; to end that, run
    /// 'quarry user revoke' first.
    #[command(verbatim_doc_comment)]
    Renew {
        /// User name, as shown by 'quarry user list'
        #[arg(value_parser = name)]
        name: String,
        /// Write the client file to FILE, which must not exist yet [default: standard output]
        #[arg(long, value_name = "FILE", value_parser = crate::parse::local::parser())]
        out: Option<PathBuf>,
    },
    /// List all users
    List,
    /// Show a user's uid, groups and role
    Show {
        /// User name
        #[arg(value_parser = name)]
        name: String,
    },
    Sync(sync::Import),
    Superuser(roles::Superuser),
    Proxy(roles::Proxy),
    /// List the superusers and the proxy rules
    Roles,
    /// Manage the access keys with which users sign S3 requests
    Key {
        #[command(subcommand)]
        action: key::Action,
    },
    /// Revoke all of a user's client files and access keys
    ///
    /// Every server closes the user's connections within seconds, and the user's locks are
    /// released. The account and its files stay. 'quarry user renew' issues a new client file.
    #[command(verbatim_doc_comment)]
    Revoke {
        /// User name
        #[arg(value_parser = name)]
        name: String,
        /// Allow revoking your own client file
        #[arg(long)]
        force: bool,
    },
    /// Remove a user and revoke the user's client files and access keys
    ///
    /// The user's files stay, including /home/NAME. The uid is not given to another user
    /// unless 'quarry user add --uid' asks for it.
    #[command(verbatim_doc_comment)]
    Remove {
        /// User name
        #[arg(value_parser = name)]
        name: String,
    },
}

#[derive(Debug, clap::Args)]
struct Add {
    /// User name: 1 to 64 characters from A-Z a-z 0-9 . _ -
    #[arg(value_parser = name)]
    name: String,
    /// User id [default: the uid that a removed user with this name had, the uid of the local
    /// account with this name, or the first unused uid from 1000]
    #[arg(long)]
    uid: Option<Uid>,
    /// Group id; repeat for more groups, primary group first [default: same as the uid]
    #[arg(long = "gid", value_name = "GID")]
    gids: Vec<Gid>,
    /// Also add the user to this group; repeat for more groups
    #[arg(long = "group", value_name = "NAME", value_delimiter = ',', value_parser = name)]
    groups: Vec<String>,
    /// Grant full access, including the right to act as other users
    #[arg(long)]
    admin: bool,
    /// Grant the right to act for ordinary users, but no admin rights
    #[arg(long, conflicts_with = "admin")]
    gateway: bool,
    /// Limit the size of /home/NAME, such as 50G
    #[arg(long, value_name = "SIZE", value_parser = quota)]
    quota: Option<u64>,
    /// Write the client file to FILE, which must not exist yet [default: standard output]
    #[arg(long, value_name = "FILE", value_parser = crate::parse::local::parser())]
    out: Option<PathBuf>,
}

fn quota(text: &str) -> Result<u64, String> {
    match crate::parse::value::size(text)? {
        0 => Err("a quota of 0 would allow no data: omit --quota for no limit".to_owned()),
        bytes => Ok(bytes),
    }
}

/// Parses a user or group name, without the whitespace that a pasted name may have. The leader checks the rest.
pub fn name(text: &str) -> Result<String, &'static str> {
    match text.trim().trim_start_matches('\u{feff}') {
        "" => Err("expected a name"),
        name => Ok(name.to_owned()),
    }
}

/// Prints the outcome of a change, as JSON or as a line of text.
///
/// # Errors
/// Standard output cannot be written.
pub fn report(context: &Context, json: &Value, text: &str) -> Result<()> {
    if context.json {
        context.print_json(json)
    } else {
        context.print(&format!("{text}\n"))
    }
}

impl User {
    /// Runs the command.
    ///
    /// # Errors
    /// A request fails, or the output file exists or cannot be written.
    pub async fn run(self, context: &Context) -> Result<()> {
        let accounts = async |client: &Client| Ok(client.accounts().await?);
        match self.action {
            Action::Add(add) => {
                let reserved = ReservedFile::reserve(add.out.clone())?;
                let send = async |client: &Client| {
                    reserved.fill(context, &add.send(client).await?, "added")?;
                    add.limit_home(client).await
                };
                context.with_client(send).await
            }
            Action::Renew { name, out } => {
                let reserved = ReservedFile::reserve(out)?;
                let renew = async |client: &Client| Ok(client.renew_user(&name).await?);
                let file = context.with_client(renew).await?;
                reserved.fill(context, &file, "renewed")
            }
            Action::List => {
                let accounts = context.with_client(accounts).await?;
                let all = accounts
                    .users
                    .iter()
                    .map(|user| show::json(&accounts, user));
                if context.json {
                    context.print_json(&all.collect())
                } else {
                    context.print(&show::table(&accounts))
                }
            }
            Action::Show { name } => {
                let accounts = context.with_client(accounts).await?;
                let user = show::find(&accounts, &name)?;
                if context.json {
                    context.print_json(&show::json(&accounts, user))
                } else {
                    context.print(&show::details(&accounts, user, &[]))
                }
            }
            Action::Sync(command) => {
                context
                    .with_client(async |client: &Client| {
                        Box::pin(command.run(context, client)).await
                    })
                    .await
            }
            Action::Superuser(command) => {
                context
                    .with_client(async |client: &Client| {
                        Box::pin(command.run(context, client)).await
                    })
                    .await
            }
            Action::Proxy(command) => {
                context
                    .with_client(async |client: &Client| {
                        Box::pin(command.run(context, client)).await
                    })
                    .await
            }
            Action::Roles => {
                context
                    .with_client(async |client: &Client| roles::list(context, client).await)
                    .await
            }
            Action::Key { action } => Box::pin(action.run(context)).await,
            Action::Revoke { name, force } => {
                let revoke = async |client: &Client| {
                    client.revoke_user(&name, force).await?;
                    Ok(client.file().identity()?.name().id() == name)
                };
                let remedy = if context.with_client(revoke).await? {
                    "yours too: another admin or 'quarry cert issue' can issue a new one".to_owned()
                } else {
                    format!("'quarry user renew {name}' issues a new one")
                };
                let text = format!(
                    "revoked all client files of user {name}, and any access keys; {remedy}"
                );
                report(context, &json!({ "name": name, "revoked": true }), &text)
            }
            Action::Remove { name } => {
                let remove = async |client: &Client| {
                    let uid = show::find(&client.accounts().await?, &name)?.uid;
                    client.remove_user(&name).await?;
                    Ok(uid)
                };
                let uid = context.with_client(remove).await?;
                let text = format!(
                    "removed user {name} and revoked its client files; the files of uid {uid} remain"
                );
                let json = json!({ "name": name, "uid": uid, "removed": true });
                report(context, &json, &text)
            }
        }
    }
}

impl Add {
    async fn limit_home(&self, client: &Client) -> Result<()> {
        let (Some(bytes), home) = (self.quota, format!("/home/{}", self.name)) else {
            return Ok(());
        };
        let change = QuotaChange {
            bytes: LimitChange::Set(bytes),
            files: LimitChange::Keep,
        };
        client.set_quota(home.as_bytes(), change).await.with_context(|| {
            format!("the user was added without a quota (set it with 'quarry quota set {home} --bytes {bytes}')")
        })
    }

    async fn send(&self, client: &Client) -> Result<ClientFile> {
        let name = &self.name;
        let accounts = client.accounts().await?;
        let default_uid =
            || user_ids::default_uid(&accounts, name, crate::os::account::uid_of(name));
        let uid = self.uid.unwrap_or_else(default_uid);
        let gids = if self.gids.is_empty() {
            vec![user_ids::default_gid(&accounts, name, uid)?]
        } else {
            self.gids.clone()
        };
        let user = Account {
            name: name.clone(),
            uid,
            gids,
            admin: self.admin,
        };
        let mut groups = self.groups.clone();
        groups.extend(self.gateway.then(|| GATEWAY_GROUP.to_owned()));
        let former = accounts.removed_users.iter().find(|user| user.uid == uid);
        if groups.is_empty() && former.is_none() {
            // This request also works before feature level 2.
            return Ok(client.add_user(user).await?);
        }
        let file = client.add_user_to_groups(user, &groups).await?;
        if let Some(former) = former {
            let former = &former.name;
            note!("user {name} has uid {uid}, and so owns the files of the removed user {former}");
        }
        Ok(file)
    }
}

/// The destination of a client file. The file is created before the request is sent, because an
/// issued key that cannot be written is lost. It is removed on drop unless it was filled.
pub struct ReservedFile {
    /// `None` for standard output, and once the file has been filled.
    path: Option<PathBuf>,
}

impl ReservedFile {
    pub fn reserve(path: Option<PathBuf>) -> Result<ReservedFile> {
        if let Some(path) = &path {
            let folder = path
                .parent()
                .filter(|folder| !folder.as_os_str().is_empty());
            let mut file = OpenOptions::new();
            file.write(true).create_new(true).mode(0o600);
            let made = folder.map_or(Ok(()), std::fs::create_dir_all);
            made.and_then(|()| file.open(path)).map_err(|error| {
                let shown = path.display();
                // `AlreadyExists` is also returned when a parent of the path is a file.
                if std::fs::symlink_metadata(path).is_ok() {
                    anyhow!("{shown} already exists: choose another file with --out")
                } else {
                    anyhow!("cannot write {shown} ({error}): choose another file with --out")
                }
            })?;
        }
        Ok(ReservedFile { path })
    }

    /// Keeps the file, which the caller has filled.
    pub fn keep(mut self) {
        self.path = None;
    }

    /// Writes the client file and reports it. `what` is "added" or "renewed".
    fn fill(mut self, context: &Context, file: &ClientFile, what: &str) -> Result<()> {
        let user = &file.user;
        let Some(path) = &self.path else {
            return context.print(&file.to_toml());
        };
        file.save(path).with_context(|| {
            format!(
                "user {user} was {what}, but the client file could not be written (issue a new one \
             with 'quarry user renew {user} --out FILE')"
            )
        })?;
        note!(
            "user {user} {what}; client file written to {}",
            path.display()
        );
        let written = json!({ "name": user, "client_file": path.to_string_lossy() });
        self.path = None;
        if context.json { context.print_json(&written) } else { Ok(()) }
    }
}

impl Drop for ReservedFile {
    fn drop(&mut self) {
        if let Some(path) = &self.path
            && let Err(error) = std::fs::remove_file(path)
        {
            tracing::debug!("cannot remove {}: {error}", path.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_file_has_its_place_before_there_is_a_key() {
        use std::os::unix::fs::PermissionsExt;
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("deep/anna.toml");
        let reserve = || ReservedFile::reserve(Some(path.clone()));
        let refused = || reserve().err().unwrap().to_string();
        drop(reserve().unwrap());
        assert!(!path.exists(), "what the cluster refused leaves no file");
        let reserved = reserve().unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert!(refused().contains("already exists"));
        let file = ClientFile {
            cluster: quarry_common::ids::ClusterId([1; 16]),
            metaservers: vec![],
            identity: "key".into(),
            user: "anna".into(),
        };
        let context = Context::new(None, false, "user");
        reserved.fill(&context, &file, "added").unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), file.to_toml());
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);

        let below_a_file = path.join("x.toml");
        let error = ReservedFile::reserve(Some(below_a_file)).err().unwrap();
        assert!(error.to_string().contains("cannot write"), "{error}");
    }
}
