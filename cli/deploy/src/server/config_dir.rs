//! Writes a server's configuration directory, which the operator copies to the server's machine.

use anyhow::{Context as _, Result, bail};
use quarry_command::parse::address::Address;
use quarry_common::durable;
use quarry_common::ids::ServerId;
use quarry_metaserver::ClusterSeed;
use std::path::Path;

/// The contents of a metaserver's configuration directory.
pub struct MetaserverFiles<'a> {
    /// The text of its identity file.
    pub identity: &'a str,
    /// The text of the CA file.
    pub authority: &'a str,
    /// The metaserver's advertised address.
    pub address: &'a Address,
    /// The seed, for a new cluster.
    pub seed: Option<&'a ClusterSeed>,
    /// The current metaservers, for joining an existing cluster.
    pub metaservers: &'a [(ServerId, String)],
    /// Copied from the existing cluster's leader, because each leader applies its own setting.
    pub doom_grace_seconds: Option<u64>,
    /// Copied from the leader for the same reason.
    pub out_after_seconds: Option<u64>,
}

impl MetaserverFiles<'_> {
    /// Writes the files into a new directory with mode 0700.
    ///
    /// # Errors
    /// The directory exists or cannot be written.
    pub fn write(&self, folder: &Path) -> Result<()> {
        self.write_with(folder, "")
    }

    /// Like [`MetaserverFiles::write`], with further lines of TOML for the configuration.
    ///
    /// # Errors
    /// The directory exists or cannot be written.
    pub fn write_with(&self, folder: &Path, settings: &str) -> Result<()> {
        make_private(folder)?;
        for (name, text) in [
            ("identity.pem", self.identity),
            ("authority.pem", self.authority),
        ] {
            let path = folder.join(name);
            durable::replace_private(&path, text.as_bytes())
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
        let mut config = "# Metaserver configuration. Start with: quarry metaserver run --config metaserver.toml\n\
         # Relative paths are resolved from this file's directory.\n\n\
         identity = \"identity.pem\"\n\
         authority = \"authority.pem\"  # CA key that signs user certificates: keep it secret\n"
            .to_owned();
        if let Some(seed) = self.seed {
            write(&folder.join("seed.toml"), &toml::to_string(seed)?)?;
            config.push_str("seed = \"seed.toml\"           # initial settings of the cluster\n");
        }
        if !self.metaservers.is_empty() {
            config.push_str(&format!(
                "metaservers = {}  # peers to trust until this server has the cluster state\n",
                metaservers_toml(self.metaservers)
            ));
        }
        config.push_str(&format!(
            "dir = \"state\"\n\
             listen = \"{}\"\n\
             advertise = {}\n\
             # cache_mib = 256\n\
             {} # delay before unreferenced data is deleted\n\
             {} # delay before a down disk is rebuilt on other disks\n\
             # election_timeout_ms = 700    # raise it if the round trip between metaservers exceeds 300 ms\n\
             # heartbeat_interval_ms = 100\n",
            self.address.listen(),
            quoted(&self.address.text()),
            setting("doom_grace_seconds", self.doom_grace_seconds, 300),
            setting("out_after_seconds", self.out_after_seconds, 600),
        ));
        config.push_str(settings);
        write(&folder.join("metaserver.toml"), &config)
    }
}

/// Formats a setting, commented out if it has the default value.
fn setting(key: &str, value: Option<u64>, usual: u64) -> String {
    let line = match value.filter(|value| *value != usual) {
        Some(value) => format!("{key} = {value}"),
        None => format!("# {key} = {usual}"),
    };
    format!("{line:30}")
}

/// Quotes a string for TOML.
pub fn quoted(text: &str) -> String {
    toml::Value::String(text.to_owned()).to_string()
}

/// Formats a list of metaservers as a TOML value.
pub fn metaservers_toml(metaservers: &[(ServerId, String)]) -> String {
    let known = metaservers
        .iter()
        .map(|(id, at)| format!("[{id}, {}]", quoted(at)));
    format!("[{}]", known.collect::<Vec<_>>().join(", "))
}

/// Creates a directory, or accepts an existing empty one.
///
/// # Errors
/// The directory cannot be created or is not empty.
pub fn make_empty(dir: &Path) -> Result<()> {
    let failed = || format!("cannot create {}", dir.display());
    std::fs::create_dir_all(dir).with_context(failed)?;
    if std::fs::read_dir(dir)
        .with_context(failed)?
        .next()
        .is_some()
    {
        bail!(
            "{} is not empty: choose a new or empty directory",
            dir.display()
        );
    }
    Ok(())
}

/// Creates a directory with mode 0700, since it holds keys.
///
/// # Errors
/// The directory exists or cannot be created.
pub fn make_private(dir: &Path) -> Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    let made = std::fs::DirBuilder::new().mode(0o700).create(dir);
    made.with_context(|| format!("cannot create {}", dir.display()))
}

/// Writes a file atomically.
///
/// # Errors
/// The file cannot be written.
pub fn write(path: &Path, text: &str) -> Result<()> {
    durable::replace(path, text.as_bytes())
        .with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_default_settings_are_commented_out() {
        let line = |value| setting("out_after_seconds", value, 600);
        assert_eq!(line(Some(20)).trim_end(), "out_after_seconds = 20");
        assert_eq!(line(Some(600)).trim_end(), "# out_after_seconds = 600");
        assert_eq!(line(None), line(Some(600)));
    }
}
