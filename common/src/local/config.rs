//! Server configuration: one TOML file, in which every key is also a flag and an environment variable.
//!
//! [`ConfigFile`] reads the file and rejects unknown keys. The command line overrides keys with its flags
//! ([`ConfigFile::set`]) and then decodes the result into the role's configuration type.

pub mod units;
pub mod values;

use crate::error::{Code, Error, Result};
use crate::input_file;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use toml::{Table, Value};
use units::Unit;

/// The keys of a configuration file, with their overrides.
#[derive(Clone, Debug, PartialEq)]
pub struct ConfigFile {
    /// The file, for messages; `None` if all values come from flags.
    path: Option<PathBuf>,
    table: Table,
    /// The keys that a flag or an environment variable has overridden.
    set: BTreeSet<String>,
}

impl ConfigFile {
    /// Reads a file; without one, starts with no keys at all.
    ///
    /// # Errors
    /// `Configuration`, naming the file: it is unreadable, is not TOML, or has a key that is not in `known` (the
    /// message lists them).
    pub fn read(path: Option<&Path>, known: &[&str]) -> Result<ConfigFile> {
        let Some(path) = path else {
            return Ok(ConfigFile {
                path: None,
                table: Table::new(),
                set: BTreeSet::new(),
            });
        };
        let wrong = |what: String| {
            Error::new(
                Code::Configuration,
                format!("configuration {}: {what}", path.display()),
            )
        };
        let text = input_file::read(path)
            .map_err(|error| wrong(format!("cannot read the file: {error}")))?
            .text;
        let table: Table = text
            .parse()
            .map_err(|error: toml::de::Error| wrong(error.to_string().trim_end().to_owned()))?;
        // Paths from the file appear in other messages too, so they must be absolute.
        let absolute = std::path::absolute(path).map_err(|error| wrong(error.to_string()))?;
        let file = ConfigFile {
            path: Some(absolute),
            table,
            set: BTreeSet::new(),
        };
        file.check_keys(known)?;
        Ok(file)
    }

    fn check_keys(&self, known: &[&str]) -> Result<()> {
        match self.table.keys().find(|key| !known.contains(&key.as_str())) {
            Some(key) => Err(self.wrong(&format!(
                "unknown key '{}'; the known keys are {}",
                key.escape_debug(),
                known.join(", ")
            ))),
            None => Ok(()),
        }
    }

    /// Whether a key has a value.
    pub fn has(&self, key: &str) -> bool {
        self.table.contains_key(key)
    }

    /// Overrides a key with the value of a flag or an environment variable, if one was given.
    pub fn set(&mut self, key: &str, value: Option<impl Into<Value>>) {
        if let Some(value) = value {
            self.table.insert(key.to_owned(), value.into());
            self.set.insert(key.to_owned());
        }
    }

    /// Removes a key that the role's own type does not have, and returns its value.
    pub fn take(&mut self, key: &str) -> Option<Value> {
        self.table.remove(key)
    }

    /// Removes a key that holds a path. A relative path starts at the directory of the file.
    ///
    /// # Errors
    /// `Configuration` if it is not a string.
    pub fn take_path(&mut self, key: &str) -> Result<Option<PathBuf>> {
        match self.table.remove(key) {
            None => Ok(None),
            Some(Value::String(path)) => Ok(Some(self.resolve(Path::new(&path)))),
            Some(other) => Err(self.wrong(&format!(
                "invalid value for key '{key}': expected a path in quotes, found {}",
                other.type_str()
            ))),
        }
    }

    /// Resolves a path from the file against the file's directory, so that a server's directory can be moved.
    pub fn resolve(&self, path: &Path) -> PathBuf {
        let folder = self.path.as_deref().and_then(Path::parent);
        folder.map_or_else(|| path.to_path_buf(), |folder| folder.join(path))
    }

    /// Decodes the keys into a role's type. A key that ends in a [`Unit`] also accepts a string such as `"10min"`.
    ///
    /// # Errors
    /// `Configuration`: a value has the wrong type, or a key is missing or (deeper down) unknown.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T> {
        let mut table = self.table.clone();
        for (key, value) in table.iter_mut() {
            if let (Some(unit), Some(text)) = (Unit::of_key(key), value.as_str()) {
                let typed = unit.parse(text);
                let typed = typed.map_err(|error| self.wrong(&format!("{key}: {error}")))?;
                if let Some(note) = typed.note {
                    tracing::warn!("{key}: {note}");
                }
                *value = Value::Integer(typed.value);
            }
        }
        Value::Table(table)
            .try_into()
            .map_err(|error: toml::de::Error| {
                let text = error.to_string();
                self.wrong(&text.trim_end().replace('\n', ", "))
            })
    }

    /// An error that names the value's source: the flag and variable of the key that starts `what`, or that the TOML
    /// library names at its end; otherwise the file.
    pub fn wrong(&self, what: &str) -> Error {
        let at_end = what
            .strip_suffix('`')
            .and_then(|what| what.rsplit_once("in `"));
        let key = key_at_start(at_end.map_or(what, |(_, key)| key));
        let text = match &self.path {
            _ if self.set.contains(key) => format!(
                "--{} (or QUARRY_{} in the environment): {what}",
                key.replace('_', "-"),
                key.to_uppercase()
            ),
            Some(path) => format!("configuration {}: {what}", path.display()),
            None => {
                format!("configuration from flags and environment: {what} (or pass --config FILE)")
            }
        };
        Error::new(Code::Configuration, text)
    }
}

fn key_at_start(text: &str) -> &str {
    let end = text.find(|letter: char| !(letter.is_ascii_lowercase() || letter == '_'));
    end.map_or(text, |end| &text[..end])
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;

    const KNOWN: &[&str] = &["listen", "dir", "disks"];

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Sample {
        listen: String,
        #[serde(default)]
        disks: Vec<Deep>,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Deep {
        path: PathBuf,
    }

    fn file(text: &str) -> (tempfile::TempDir, Result<ConfigFile>) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("server.toml");
        std::fs::write(&path, text).unwrap();
        let read = ConfigFile::read(Some(&path), KNOWN);
        (folder, read)
    }

    #[test]
    fn an_unknown_key_is_refused_with_the_file_and_the_known_ones() {
        let (_folder, read) = file("listen = 'x'\nlitsen = 'y'\n");
        let text = read.unwrap_err().text;
        for part in ["litsen", "server.toml", "listen, dir, disks"] {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn an_unknown_key_of_a_disk_is_refused_too() {
        let (_folder, read) = file("listen = 'x'\n[[disks]]\npaht = '/d'\n");
        let text = read.unwrap().decode::<Sample>().unwrap_err().text;
        assert!(
            text.contains("paht") && text.contains("server.toml"),
            "{text}"
        );
    }

    #[test]
    fn a_flag_wins_over_the_file_and_paths_follow_the_file() {
        let (folder, read) = file("listen = 'x'\ndir = 'state'\n");
        let mut config = read.unwrap();
        config.set("listen", Some("y"));
        config.set("disks", None::<Value>);
        let dir = config.take_path("dir").unwrap();
        assert_eq!(dir, Some(folder.path().join("state")));
        let sample: Sample = config.decode().unwrap();
        assert_eq!(sample.listen, "y");
    }

    #[test]
    fn a_bad_value_is_blamed_on_the_flag_or_the_variable_that_it_came_from() {
        let (_folder, read) = file("listen = 'x'\ndisks = 7\n");
        let mut config = read.unwrap();
        let blamed = |config: &ConfigFile| config.decode::<Sample>().unwrap_err().text;
        assert!(blamed(&config).starts_with("configuration /"));
        config.set("listen", Some("y"));
        assert!(blamed(&config).starts_with("configuration /"));
        config.set("disks", Some(8));
        let text = blamed(&config);
        let flag = "--disks (or QUARRY_DISKS in the environment): ";
        assert!(text.starts_with(flag), "{text}");
        for (what, said) in [
            ("listen 'junk' is none", "--listen (or QUARRY_LISTEN"),
            ("disks: /d is named twice", "--disks (or QUARRY_DISKS"),
            ("listens nowhere", "configuration /"),
            ("the key 'dir' is missing", "configuration /"),
        ] {
            let text = config.wrong(what).text;
            assert!(text.starts_with(said) && text.ends_with(what), "{text}");
        }
    }

    #[test]
    fn a_missing_key_and_a_broken_file_are_explained() {
        let (_folder, read) = file("dir = 'state'\n");
        let mut config = read.unwrap();
        config.take_path("dir").unwrap();
        assert!(
            config
                .decode::<Sample>()
                .unwrap_err()
                .text
                .contains("listen")
        );
        let (_folder, read) = file("listen = \n");
        assert!(read.unwrap_err().text.contains("server.toml"));
        let missing = ConfigFile::read(Some(Path::new("/nonexistent/a.toml")), KNOWN);
        assert!(missing.unwrap_err().text.contains("/nonexistent/a.toml"));
        let endless = ConfigFile::read(Some(Path::new("/dev/zero")), KNOWN);
        let text = endless.unwrap_err().text;
        assert!(
            text.contains("/dev/zero") && text.contains("a device"),
            "{text}"
        );
    }
}
