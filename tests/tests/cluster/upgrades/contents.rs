//! Fills a cluster with `tests/fixtures/contents.sh`, and compares it with a manifest of that script.

use anyhow::{Context, Result, ensure};
use quarry_tests::run::ok;
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// JSON keys whose values change when the contents are read.
const VOLATILE: [&str; 1] = ["atime"];

/// The directory of the stored fixtures and their scripts.
pub fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures")
}

/// A client for the cluster in `dir/cluster`. Its backup and its manifest are in `dir` too.
#[derive(Clone, Debug)]
pub struct Contents {
    pub program: PathBuf,
    pub dir: PathBuf,
    pub environment: Vec<(&'static str, &'static str)>,
}

impl Contents {
    pub fn new(program: PathBuf, dir: &Path) -> Contents {
        Contents {
            program,
            dir: dir.to_owned(),
            environment: Vec::new(),
        }
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command
            .current_dir(&self.dir)
            .env("QUARRY", &self.program)
            .env("QUARRY_CLUSTER", self.dir.join("cluster/client.toml"))
            .env("XDG_CONFIG_HOME", self.dir.join("xdg"))
            .env("XDG_CACHE_HOME", self.dir.join("xdg"))
            .envs(self.environment.iter().copied());
        command
    }

    /// A command of the client's binary, run as the admin.
    pub fn quarry(&self, args: &[&str]) -> Command {
        let mut command = self.command(&self.program);
        command.args(args);
        command
    }

    /// Runs one step of the script.
    pub fn run(&self, args: &[&str]) -> Result<()> {
        ok(self.command(&fixtures().join("contents.sh")).args(args)).map(drop)
    }

    /// Stores everything, and writes the manifest.
    pub fn fill(&self) -> Result<()> {
        self.run(&["create"])?;
        self.run(&["change"])?;
        self.run(&["describe", "manifest"])
    }

    /// Checks that the cluster and the backup hold what the manifest says.
    pub fn verify(&self) -> Result<()> {
        self.run(&["describe", "found"])?;
        let (manifest, found) = (self.dir.join("manifest"), self.dir.join("found"));
        let (mut compared, mut differences) = (0, Vec::new());
        for entry in fs::read_dir(&manifest)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let expected = fs::read(manifest.join(&name))?;
            let actual = fs::read(found.join(&name))?;
            ensure!(expected.len() > 3, "the manifest's {name} is empty");
            if name.ends_with(".json") {
                let parse = |bytes: &[u8]| serde_json::from_slice(bytes).context(name.clone());
                compare(
                    &name,
                    &parse(&expected)?,
                    &parse(&actual)?,
                    &mut differences,
                );
            } else if expected != actual {
                let (expected, actual) = (expected.escape_ascii(), actual.escape_ascii());
                differences.push(format!("{name}: expected {expected}, found {actual}"));
            }
            compared += 1;
        }
        ensure!(compared >= 20, "the manifest has only {compared} files");
        ensure!(differences.is_empty(), "{differences:#?}");
        Ok(fs::remove_dir_all(found)?)
    }

    /// Restores the deleted file and tree, and compares them with the snapshot that has them.
    pub fn undelete(&self) -> Result<()> {
        for (deleted, file) in [("deleted", "deleted"), ("tree", "tree/below/leaf")] {
            ok(&mut self.quarry(&["undelete", &format!("/data/{deleted}")]))?;
            let read = |dir| ok(&mut self.quarry(&["cat", &format!("{dir}/{file}")]));
            let (restored, kept) = (read("/data")?, read("/data/.snapshot/first")?);
            ensure!(restored.stdout == kept.stdout, "{file} differs");
        }
        Ok(())
    }
}

/// Collects the values of `expected` that `actual` lacks or has changed. A newer release may add keys.
fn compare(at: &str, expected: &Value, actual: &Value, differences: &mut Vec<String>) {
    match (expected, actual) {
        (Value::Object(expected), Value::Object(actual)) => {
            for (key, value) in expected {
                match actual.get(key) {
                    None => differences.push(format!("{at}.{key} is missing")),
                    Some(_) if VOLATILE.contains(&key.as_str()) => {}
                    Some(actual) => compare(&format!("{at}.{key}"), value, actual, differences),
                }
            }
        }
        (Value::Array(expected), Value::Array(actual)) if expected.len() == actual.len() => {
            for (index, (expected, actual)) in expected.iter().zip(actual).enumerate() {
                compare(&format!("{at}[{index}]"), expected, actual, differences);
            }
        }
        _ if expected == actual => {}
        _ => differences.push(format!("{at}: expected {expected}, found {actual}")),
    }
}

#[test]
fn added_keys_are_accepted_but_changed_or_missing_values_are_not() {
    let differences = |actual: Value| {
        let mut found = Vec::new();
        compare("", &serde_json::json!([{ "size": 1 }]), &actual, &mut found);
        found.len()
    };
    assert_eq!(differences(serde_json::json!([{ "size": 1, "new": 2 }])), 0);
    assert_eq!(differences(serde_json::json!([{ "size": 2 }])), 1);
    assert_eq!(differences(serde_json::json!([{}])), 1);
    assert_eq!(differences(serde_json::json!([])), 1);
}
