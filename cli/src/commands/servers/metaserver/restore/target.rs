//! The directory that a restore fills. The configuration is written last, so an interrupted restore cannot be started.

use anyhow::{Context as _, Result, bail};
use quarry_client::{ClientFile, MetaAddress};
use quarry_command::parse::address::Address;
use quarry_common::durable;
use quarry_deploy::server::config_dir::write;
use quarry_deploy::server::enrolment::{AUTHORITY, IDENTITY};
use quarry_metaserver::recovery::{Header, Restored};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use toml::Table;

/// The metaserver's configuration.
pub const CONFIG: &str = "metaserver.toml";

/// An admin's client file.
pub const CLIENT_FILE: &str = "client.toml";

const STATE: &str = "state";
const SCRATCH: &str = "scratch";

/// A new or empty directory. Its new files are removed unless [`Target::finish`] succeeds.
pub struct Target {
    path: PathBuf,
    existed: bool,
    /// Held from the first write until the restore is complete.
    unfinished: Option<File>,
}

impl Target {
    /// Checks the directory without changing anything.
    ///
    /// # Errors
    /// It is not empty, or cannot be listed.
    pub fn new(path: &Path) -> Result<Target> {
        let existed = path.exists();
        if existed {
            check_empty(path)?;
        }
        Ok(Target {
            path: path.to_owned(),
            existed,
            unfinished: None,
        })
    }

    /// Creates the directory with mode 0700, locks it, and returns the path of `name` in it.
    fn claim(&mut self, name: &str) -> Result<PathBuf> {
        if self.unfinished.is_none() {
            let failed = || format!("cannot create {}", self.path.display());
            durable::create_directory(&self.path).with_context(failed)?;
            let lock = File::open(&self.path).with_context(failed)?;
            if matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock)) {
                bail!(
                    "another process is using {}: choose another directory",
                    self.path.display()
                );
            }
            check_empty(&self.path)?;
            lock.set_permissions(Permissions::from_mode(0o700))
                .with_context(failed)?;
            self.unfinished = Some(lock);
        }
        Ok(self.path.join(name))
    }

    /// The path for a temporary state, to which a log is applied.
    ///
    /// # Errors
    /// The directory cannot be created, or is no longer empty.
    pub fn scratch(&mut self) -> Result<PathBuf> {
        self.claim(SCRATCH)
    }

    /// The path for the restored state.
    ///
    /// # Errors
    /// As [`Target::scratch`].
    pub fn state(&mut self) -> Result<PathBuf> {
        self.claim(STATE)
    }

    /// Writes the keys, the admin's client file, and the configuration with `settings`.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn finish(
        mut self,
        header: &Header,
        mut settings: Table,
        address: &Address,
        restored: &Restored,
    ) -> Result<()> {
        restored.identity.save(&self.path.join(IDENTITY))?;
        let authority = self.path.join(AUTHORITY);
        durable::replace_private(&authority, header.authority.as_bytes())
            .with_context(|| format!("cannot write {}", authority.display()))?;
        if let Some(admin) = &restored.admin {
            let file = ClientFile {
                cluster: header.cluster,
                metaservers: vec![MetaAddress {
                    id: restored.server,
                    address: address.text(),
                }],
                identity: admin.to_pem().to_owned(),
                user: admin.name().id().to_owned(),
            };
            file.save(&self.path.join(CLIENT_FILE))?;
        }
        settings
            .entry("listen")
            .or_insert(address.listen().to_string().into());
        let advertise = address.text();
        for (key, value) in [
            ("identity", IDENTITY),
            ("authority", AUTHORITY),
            ("dir", STATE),
            ("advertise", &advertise),
        ] {
            settings.insert(key.into(), value.into());
        }
        let text = format!(
            "# Configuration of metaserver {}. Start with: quarry metaserver run --config {CONFIG}\n\
             # Relative paths are resolved from this file's directory.\n\n{settings}",
            restored.server
        );
        write(&self.path.join(CONFIG), &text)?;
        self.unfinished = None;
        Ok(())
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        if self.unfinished.is_none() {
            return;
        }
        // The error that ended the restore matters more than one of these.
        for name in [STATE, SCRATCH] {
            fs::remove_dir_all(self.path.join(name)).ok();
        }
        for name in [IDENTITY, AUTHORITY, CLIENT_FILE] {
            fs::remove_file(self.path.join(name)).ok();
        }
        if !self.existed {
            fs::remove_dir(&self.path).ok();
        }
    }
}

fn check_empty(path: &Path) -> Result<()> {
    let failed = || format!("cannot use {} as a directory", path.display());
    for entry in fs::read_dir(path).with_context(failed)? {
        let name = entry.with_context(failed)?.file_name();
        if name != "lost+found" {
            bail!(
                "{} is not empty (it contains '{}'), and a restore overwrites nothing: choose a new or empty directory",
                path.display(),
                name.display()
            );
        }
    }
    Ok(())
}
