//! `quarry backup init`.

use super::place::{Password, Target};
use crate::context::Context;
use crate::error::UsageError;
use anyhow::{Context as _, Result};
use quarry_backup::format::ids::to_hex;
use quarry_backup::repository::Repository;
use serde_json::json;
use std::ffi::OsString;
use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Make a place for backups
#[derive(Debug, clap::Args)]
pub struct Init {
    /// Encrypt everything with a password; who loses it has no backups
    #[arg(long)]
    encrypt: bool,
    /// Encrypt everything with a new key, which is written to this new file; later commands take it with --password-file. Keep a
    /// copy somewhere else: who loses it has no backups
    #[arg(long, value_name = "FILE", conflicts_with_all = ["encrypt", "password_file"])]
    new_key: Option<PathBuf>,
    #[command(flatten)]
    password: Password,
    /// Where: a new or empty directory, or a folder of an object store or of another cluster
    target: OsString,
}

impl Init {
    /// Runs it.
    ///
    /// # Errors
    /// There is one already; what the target says.
    pub async fn run(self, context: &Context) -> Result<()> {
        let target = Target::parse(&self.target);
        target.whole().map_err(|_| {
            let text = format!("{}: a target can not end like a backup", target.shown());
            UsageError::new(text)
        })?;
        let password = match &self.new_key {
            Some(file) => Some(new_key(file)?),
            None if self.encrypt => Some(self.password.get(&target, true)?),
            None if self.password.given(&target)?.is_some() => {
                let text = "a password is given, and encrypts nothing without --encrypt";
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
                format!("{file} has a new key, which is of no use unless the target was made all the same")
            })?,
            None => id?,
        };
        match context.json {
            true => context.print_json(&json!({ "id": id, "encrypted": password.is_some() })),
            false => Ok(()),
        }
    }
}

/// A password that nobody can guess, in a new file that only its owner can read.
fn new_key(path: &Path) -> Result<Vec<u8>> {
    let key = to_hex(&rand::random::<[u8; 32]>());
    let mut options = File::options();
    options.write(true).create_new(true).mode(0o600);
    let written = options.open(path).and_then(|mut file| {
        let written = writeln!(file, "{key}").and_then(|()| file.sync_all());
        // A part of a key would be a weak one.
        written.or_else(|error| std::fs::remove_file(path).and(Err(error)))
    });
    match written {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            let text = format!(
                "{}: is there already: if it has a key, --encrypt --password-file takes that",
                path.display()
            );
            Err(UsageError::new(text).into())
        }
        written => {
            written.with_context(|| format!("{}: no key was written", path.display()))?;
            Ok(key.into_bytes())
        }
    }
}
