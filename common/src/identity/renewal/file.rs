//! A file that holds an identity: a server's PEM file, or a client file.

use super::policy::Stored;
use super::rewrite::rewrite;
use crate::error::{Code, Error, Result};
use crate::identity::Identity;
use crate::input_file;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// How a kind of file stores an identity.
#[derive(Clone, Copy, Debug)]
pub struct FileFormat {
    /// Extracts the identity from the text of a file.
    pub read: fn(&str) -> Result<Identity>,
    /// Returns the text of a file with another identity in it.
    pub replace: fn(&str, &Identity) -> Result<String>,
}

impl FileFormat {
    /// A server's identity file.
    pub const PEM: FileFormat = FileFormat {
        read: Identity::from_pem,
        replace: |_, identity| Ok(identity.to_pem().to_owned()),
    };
}

/// The place where an identity is stored. All methods block.
#[derive(Clone, Debug)]
pub struct IdentityFile {
    path: PathBuf,
    format: FileFormat,
}

impl IdentityFile {
    /// The file at `path`, which is resolved from the current working directory.
    pub fn new(path: &Path, format: FileFormat) -> IdentityFile {
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        IdentityFile { path, format }
    }

    /// The file's absolute path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Puts an identity into the existing file, atomically and durably. The file keeps its owner and permissions.
    ///
    /// # Errors
    /// `Io` if the file cannot be read or replaced.
    pub fn replace(&self, identity: &Identity) -> Result<()> {
        self.replace_if(identity, |_| true)
    }

    /// Saves a renewed identity if the file still holds an older certificate for the same key.
    pub(super) fn save_renewal(&self, renewed: &Identity) -> Result<()> {
        self.replace_if(renewed, |text| {
            let stored = (self.format.read)(text);
            stored.is_ok_and(|stored| compare(&stored, renewed) == Stored::Older)
        })
    }

    /// The identity in the file and its relation to `current`. `None` if the file is missing or damaged.
    pub(super) fn inspect(&self, current: &Identity) -> Option<(Stored, Identity)> {
        let stored = (self.format.read)(&input_file::read(&self.path).ok()?.text).ok()?;
        Some((compare(&stored, current), stored))
    }

    fn replace_if(&self, identity: &Identity, wanted: impl Fn(&str) -> bool) -> Result<()> {
        let change = |text: &str| {
            let replaced = wanted(text).then(|| (self.format.replace)(text, identity));
            let replaced = replaced.transpose();
            replaced.map_err(|error| io::Error::other(error.text))
        };
        rewrite(&self.path, change).map_err(|error| {
            let text = format!("cannot replace {} ({error})", self.path.display());
            Error::new(Code::Io, text)
        })
    }
}

fn compare(stored: &Identity, current: &Identity) -> Stored {
    if stored.certificate() == current.certificate() {
        return Stored::Same;
    }
    if stored.authority() != current.authority() || stored.check_signature().is_err() {
        return Stored::Unrelated;
    }
    Stored::of(stored.credential(), current.credential(), SystemTime::now())
}
