//! The directory of a server that has not run yet, in a form that can be sent to its machine.

use crate::commands::servers::config;
use anyhow::{Context as _, Result, bail, ensure};
use quarry_command::parse::address::Address;
use quarry_common::identity::{Identity, PeerName, Role};
use quarry_common::input_file;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use toml::{Table, Value};

/// The file that holds a server's certificate and key.
pub const IDENTITY: &str = "identity.pem";

/// The file that `quarry cluster deploy` leaves in the local directory of a server that it has installed.
pub const DEPLOYED: &str = "deployed";

/// The text of each file, by name.
pub type Texts = BTreeMap<String, String>;

/// The configuration and keys of one server.
pub struct ServerFiles {
    /// The name in its certificate.
    pub name: PeerName,
    /// All its files.
    pub texts: Texts,
    config: Table,
}

impl ServerFiles {
    /// Checks that the files are those of a metaserver or a dataserver.
    ///
    /// # Errors
    /// A file is missing or invalid, or its name is a path.
    pub fn new(texts: Texts) -> Result<ServerFiles> {
        for name in texts.keys() {
            let is_plain = Path::new(name).file_name() == Some(OsStr::new(name));
            ensure!(is_plain, "invalid file name '{}'", name.escape_debug());
        }
        let text = |name: &str| {
            texts.get(name).with_context(|| {
                format!(
                    "{name} is missing: expected a server's directory from 'quarry cluster init'"
                )
            })
        };
        let name = Identity::from_pem(text(IDENTITY)?)?.name().clone();
        ensure!(
            matches!(name.role, Role::Metaserver | Role::Dataserver),
            "{IDENTITY} belongs to {name}, which is not a server"
        );
        let config: Table = text(&format!("{}.toml", name.role))?.parse()?;
        Ok(ServerFiles {
            name,
            texts,
            config,
        })
    }

    /// Reads and validates a server's directory.
    ///
    /// # Errors
    /// A file is unreadable or invalid, or the server has already run in this directory.
    pub fn read(dir: &Path) -> Result<ServerFiles> {
        let shown = dir.display();
        let mut texts = Texts::new();
        for entry in std::fs::read_dir(dir).with_context(|| format!("cannot list {shown}"))? {
            let entry = entry?;
            let path = entry.path();
            let name = entry.file_name().to_string_lossy().into_owned();
            if path.is_dir() {
                bail!(
                    "{shown} contains the directory {name}: expected the files of one server that has not run yet"
                );
            }
            if name != DEPLOYED {
                let file = input_file::read(&path)
                    .with_context(|| format!("cannot read {}", path.display()))?;
                texts.insert(name, file.text);
            }
        }
        let files = ServerFiles::new(texts).with_context(|| shown.to_string())?;
        config::check(&dir.join(files.config_name()))?;
        Ok(files)
    }

    /// The name of the configuration file.
    pub fn config_name(&self) -> String {
        format!("{}.toml", self.name.role)
    }

    /// The name of the systemd service, and of the user that it runs as.
    pub fn service(&self) -> String {
        format!("quarry-{}", self.name.role)
    }

    /// The role and the id, such as "dataserver 2".
    pub fn title(&self) -> String {
        format!("{} {}", self.name.role, self.name.id())
    }

    /// The host name or IP address of the server's machine.
    ///
    /// # Errors
    /// The configuration does not name it.
    pub fn host(&self) -> Result<String> {
        let Some(address) = self.config.get("advertise").and_then(Value::as_str) else {
            bail!(
                "the machine of {} is unknown: set 'advertise' in its {}",
                self.title(),
                self.config_name()
            );
        };
        // The port plays no part here.
        Ok(Address::parse(address, 1)?.host().to_owned())
    }

    /// The value of a key in its configuration.
    pub fn setting(&self, key: &str) -> Option<&Value> {
        self.config.get(key)
    }

    /// Returns a copy of the server's files with `text` as the configuration.
    ///
    /// # Errors
    /// `text` is not TOML.
    pub fn with_config(&self, text: String) -> Result<ServerFiles> {
        let mut texts = self.texts.clone();
        texts.insert(self.config_name(), text);
        ServerFiles::new(texts)
    }

    /// The directories in which the server stores data if its files are in `home`.
    pub fn data_directories(&self, home: &Path) -> Vec<PathBuf> {
        let disks = self.config.get("disks").and_then(Value::as_array);
        let disks = disks
            .into_iter()
            .flatten()
            .filter_map(|disk| disk.get("path"));
        let paths = disks
            .chain(self.config.get("dir"))
            .filter_map(Value::as_str);
        paths.map(|path| home.join(path)).collect()
    }
}
