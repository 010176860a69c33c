//! False wall clocks for servers and clients, with libfaketime. Monotonic clocks stay real.

use anyhow::{Context, Result};
use std::fs;
use std::path::{Path, PathBuf};

/// A wall clock that a test can step while the processes that use it run.
#[derive(Debug)]
pub struct FalseClock {
    file: PathBuf,
    library: PathBuf,
}

impl FalseClock {
    /// Creates a clock that shows the real time. Its offset is stored in `file`.
    pub fn new(file: &Path) -> Result<FalseClock> {
        let dirs = fs::read_dir("/usr/lib")?.flatten();
        let mut libraries = dirs.map(|dir| dir.path().join("faketime/libfaketimeMT.so.1"));
        let library = libraries.find(|library| library.exists());
        let clock = FalseClock {
            file: file.to_owned(),
            library: library.context("libfaketime is missing: install the package 'faketime'")?,
        };
        clock.set(0)?;
        Ok(clock)
    }

    /// Steps the clock to this many seconds ahead of the real time.
    pub fn set(&self, ahead: i64) -> Result<()> {
        let new = self.file.with_extension("new");
        fs::write(&new, format!("{ahead:+}\n"))?;
        Ok(fs::rename(new, &self.file)?)
    }

    /// The environment variables that make a process use this clock.
    pub fn variables(&self) -> [(&'static str, String); 5] {
        [
            ("LD_PRELOAD", self.library.display().to_string()),
            ("FAKETIME_TIMESTAMP_FILE", self.file.display().to_string()),
            ("FAKETIME_NO_CACHE", "1".to_owned()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
            ("NO_FAKE_STAT", "1".to_owned()),
        ]
    }
}
