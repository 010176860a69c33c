//! `quarry user`: adds and lists users and issues their client files.

use crate::context::Context;
use crate::output::table::Table;
use anyhow::{Context as _, Result, anyhow};
use clap::Subcommand;
use quarry_client::{Client, ClientFile};
use quarry_common::ids::{Gid, Uid};
use quarry_common::wire::meta::User as Account;
use serde_json::{Value, json};
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

/// The first uid of regular users, as on Debian.
const FIRST_UID: u32 = 1000;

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
    Add {
        /// User name: 1 to 64 characters from A-Z a-z 0-9 . _ -
        name: String,
        /// User id [default: the uid of the local account with this name, or the first free uid
        /// from 1000]
        #[arg(long)]
        uid: Option<Uid>,
        /// Group id; repeat for more groups, primary group first [default: same as the uid]
        #[arg(long = "gid", value_name = "GID")]
        gids: Vec<Gid>,
        /// Grant full access, including the right to act as other users
        #[arg(long)]
        admin: bool,
        /// Write the client file to FILE, which must not exist yet [default: standard output]
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Issue a new client file for an existing user
    ///
    /// Use this when a client file is lost or its certificate is about to expire.
    /// Certificates are valid for one year. The new file contains a new private key, so
    /// give it only to that user. The old file keeps working until its certificate
    /// expires.
    #[command(verbatim_doc_comment)]
    Renew {
        /// User name, as shown by 'quarry user list'
        name: String,
        /// Write the client file to FILE, which must not exist yet [default: standard output]
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// List all users
    List,
}

impl User {
    /// Runs the command.
    ///
    /// # Errors
    /// A request fails, or the output file exists or cannot be written.
    pub async fn run(self, context: &Context) -> Result<()> {
        match self.action {
            Action::Add {
                name,
                uid,
                gids,
                admin,
                out,
            } => {
                let reserved = ReservedFile::reserve(out)?;
                let add = async |client: &Client| {
                    let uid = match uid {
                        Some(uid) => uid,
                        None => free_uid(&client.users().await?, &name),
                    };
                    let gids = match gids.is_empty() {
                        true => vec![Gid(uid.0)],
                        false => gids.clone(),
                    };
                    let account = Account {
                        name: name.clone(),
                        uid,
                        gids,
                        admin,
                    };
                    Ok(client.add_user(account).await?)
                };
                let file = context.with_client(add).await?;
                reserved.fill(context, &file, "added")
            }
            Action::Renew { name, out } => {
                let reserved = ReservedFile::reserve(out)?;
                let renew = async |client: &Client| Ok(client.renew_user(&name).await?);
                let file = context.with_client(renew).await?;
                reserved.fill(context, &file, "renewed")
            }
            Action::List => {
                let ask = async |client: &Client| Ok(client.users().await?);
                let users = context.with_client(ask).await?;
                match context.json {
                    true => context.print_json(&users.iter().map(json).collect()),
                    false => context.print(&text(&users)),
                }
            }
        }
    }
}

/// The destination of a client file. The file is created before the request is sent, because an
/// issued key that cannot be written is lost. It is removed on drop unless it was filled.
struct ReservedFile {
    /// `None` for standard output, and once the file has been filled.
    path: Option<PathBuf>,
}

impl ReservedFile {
    fn reserve(path: Option<PathBuf>) -> Result<ReservedFile> {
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
                match std::fs::symlink_metadata(path).is_ok() {
                    true => anyhow!("{shown} already exists: choose another file with --out"),
                    false => {
                        anyhow!("cannot write {shown} ({error}): choose another file with --out")
                    }
                }
            })?;
        }
        Ok(ReservedFile { path })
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
        eprintln!(
            "user {user} {what}; client file written to {}",
            path.display()
        );
        self.path = None;
        Ok(())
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

/// Returns the uid of the local account `name` if it is unused in the cluster, or else the first
/// unused uid from 1000.
fn free_uid(users: &[Account], name: &str) -> Uid {
    let taken = |uid: Uid| users.iter().any(|user| user.uid == uid);
    if let Some(uid) = crate::os::account::uid_of(name).filter(|uid| !taken(*uid)) {
        return uid;
    }
    let mut uid = Uid(FIRST_UID);
    while taken(uid) {
        uid.0 += 1;
    }
    uid
}

fn text(users: &[Account]) -> String {
    let mut table = Table::new(&["name", "uid", "gids", ""], &[1]);
    for user in users {
        let gids: Vec<String> = user.gids.iter().map(Gid::to_string).collect();
        table.row(vec![
            user.name.clone(),
            user.uid.to_string(),
            gids.join(","),
            if user.admin { "admin" } else { "" }.into(),
        ]);
    }
    table.text()
}

fn json(user: &Account) -> Value {
    json!({ "name": user.name, "uid": user.uid, "gids": user.gids, "admin": user.admin })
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

    #[test]
    fn new_user_gets_an_unused_uid() {
        let user = |uid| Account {
            name: format!("u{uid}"),
            uid: Uid(uid),
            gids: vec![Gid(uid)],
            admin: false,
        };
        assert_eq!(free_uid(&[], "no-such-account"), Uid(1000));
        let users = [user(1000), user(1001), user(1003)];
        assert_eq!(free_uid(&users, "no-such-account"), Uid(1002));
        assert_eq!(free_uid(&users, "root"), Uid(0));
        assert_eq!(free_uid(&[user(0)], "root"), Uid(1000));
    }
}
