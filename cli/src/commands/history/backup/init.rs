//! `quarry backup init`: creates a backup repository.

use super::password::Password;
use super::place::Target;
use crate::context::Context;
use crate::error::UsageError;
use anyhow::{Context as _, Result};
use quarry_backup::format::ids::to_hex;
use quarry_backup::repository::Repository;
use quarry_common::durable;
use serde_json::json;
use std::ffi::OsString;
use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Create a backup repository
#[derive(Debug, clap::Args)]
pub struct Init {
    /// Encrypt the repository with a password; without the password, the backups cannot be restored
    #[arg(long)]
    encrypt: bool,
    /// Encrypt the repository with a new random key, written to this new file. Pass the file to later commands with
    /// --password-file. Keep a copy elsewhere: without the key, the backups cannot be restored
    #[arg(long, value_name = "FILE", conflicts_with_all = ["encrypt", "password_file"], value_parser = crate::parse::local::parser())]
    new_key: Option<PathBuf>,
    #[command(flatten)]
    password: Password,
    /// Location of the repository: a new or empty local directory, a path in an object store, or a directory in another
    /// cluster
    target: OsString,
}

impl Init {
    /// Runs the command.
    ///
    /// # Errors
    /// A repository already exists, or the store fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let target = Target::parse(&self.target);
        target.whole().map_err(|_| {
            let text = format!(
                "invalid target '{}': its name cannot end in a colon and a backup id",
                target.shown()
            );
            UsageError::new(text)
        })?;
        let password = match &self.new_key {
            Some(file) => Some(new_key(file, "--encrypt --password-file")?),
            None if self.encrypt => Some(self.password.for_new(&self.target)?),
            None if self.password.is_given(&self.target)? => {
                let text = "a password was given without --encrypt: add --encrypt to encrypt the repository";
                return Err(UsageError::new(text).into());
            }
            None => None,
        };
        let id = target.with_store(context, async |store| {
            let made = Repository::init(store, password.as_deref()).await;
            Ok(made.with_context(|| target.shown())?.id)
        });
        let id = id.await;
        let id = match &self.new_key {
            Some(file) => id.with_context(|| {
                let file = file.display();
                format!("a new key was written to {file}; it is needed only if the repository was created despite this error")
            })?,
            None => id?,
        };
        if context.json {
            context.print_json(&json!({ "id": id, "encrypted": password.is_some() }))
        } else {
            Ok(())
        }
    }
}

/// Makes the name of a new file durable, where its directory allows that.
fn sync_name(path: &Path) -> std::io::Result<()> {
    use ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    match durable::sync_directory(&path.with_file_name(".")) {
        Err(error) if matches!(error.kind(), InvalidInput | PermissionDenied | Unsupported) => {
            Ok(())
        }
        synced => synced,
    }
}

/// Writes a random password durably to a new file that only its owner can read.
///
/// # Errors
/// The file cannot be written, or exists. The message then suggests the flags in `instead`.
pub fn new_key(path: &Path, instead: &str) -> Result<Vec<u8>> {
    let key = to_hex(&rand::random::<[u8; 32]>());
    let mut options = File::options();
    options.write(true).create_new(true).mode(0o600);
    let written = options.open(path).and_then(|mut file| {
        let written = writeln!(file, "{key}").and_then(|()| file.sync_all());
        let written = written.and_then(|()| sync_name(path));
        // A partly written key would be weak.
        written.or_else(|error| std::fs::remove_file(path).and(Err(error)))
    });
    match written {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            let text = format!(
                "{}: already exists: to use the key in it, pass {instead}",
                path.display()
            );
            Err(UsageError::new(text).into())
        }
        written => {
            written.with_context(|| format!("cannot write the key to {}", path.display()))?;
            Ok(key.into_bytes())
        }
    }
}
