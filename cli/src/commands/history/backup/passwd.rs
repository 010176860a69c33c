//! `quarry backup passwd`: changes the password of a repository.

use super::init::new_key;
use super::password::{Password, replacement};
use super::place::Target;
use crate::context::Context;
use anyhow::{Context as _, Result};
use quarry_backup::repository::password::PasswordChange;
use quarry_backup::store::Store;
use quarry_common::note;
use serde_json::json;
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;

const NEXT_STEPS: &str = "\
Scheduled backups to this repository fail until every metaserver has the new password: update its entry in the file
$QUARRY_BACKUP_PASSWORDS, or restart the metaserver with the new $QUARRY_BACKUP_PASSWORD.
The data is not encrypted again: the old password still decrypts it with an old copy of repository.toml.";

/// Change the password of an encrypted repository
///
/// All backups then open with the new password only. After an interruption, one of the two passwords works: if it is
/// the old one, run the command again. For scheduled backups, give the new password to every metaserver.
///
/// The data is not encrypted again. Anyone with the old password and an old copy of repository.toml can still read all
/// backups, including later ones. If that matters, create a new repository.
#[derive(Debug, clap::Args)]
pub struct Passwd {
    #[command(flatten)]
    password: Password,
    /// File whose first line is the new password [default: a prompt]
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
    /// Use a new random key, written to this new file. Keep a copy elsewhere
    #[arg(long, value_name = "FILE", conflicts_with = "new_password_file", value_parser = crate::parse::local::parser())]
    new_key: Option<PathBuf>,
    /// Backup repository
    target: OsString,
}

impl Passwd {
    /// Runs the command.
    ///
    /// # Errors
    /// The current password is wrong, the new one is unusable, or the store fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let target = Target::parse(&self.target);
        let change = async |store| {
            Box::pin(self.change(store))
                .await
                .with_context(|| target.shown())
        };
        let id = target.whole()?.with_store(context, change).await?;
        note!(
            "The password of {} was changed.\n{NEXT_STEPS}",
            target.shown()
        );
        if context.json {
            context.print_json(&json!({ "id": id, "changed": true }))
        } else {
            Ok(())
        }
    }

    /// Returns the id of the repository.
    async fn change(&self, store: Arc<dyn Store>) -> Result<String> {
        let change = PasswordChange::begin(&*store).await?;
        let repository = self.password.open(store, &self.target).await?;
        let password = match &self.new_key {
            Some(file) => new_key(file, "--new-password-file")?,
            None => replacement(self.new_password_file.as_deref())?,
        };
        change.commit(&repository, &password).await?;
        Ok(repository.id)
    }
}
