//! Runs the `sh` blocks of a runbook against a cluster that a test has put into the situation it describes.

use crate::packaged::Machine;
use crate::run::{ok, quarry};
use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::Command;

/// A page of `docs/runbooks`, and the values that a test gives it.
#[derive(Debug)]
pub struct Runbook {
    name: String,
    text: String,
    variables: BTreeMap<String, OsString>,
    stubs: String,
    dir: PathBuf,
    home: tempfile::TempDir,
}

impl Runbook {
    /// Reads `docs/runbooks/NAME.md`.
    pub fn open(name: &str) -> Result<Runbook> {
        let path =
            Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../docs/runbooks/{name}.md"));
        let text =
            std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        let home = tempfile::tempdir()?;
        Ok(Runbook {
            name: name.to_owned(),
            text,
            variables: BTreeMap::new(),
            stubs: String::new(),
            dir: home.path().to_owned(),
            home,
        })
    }

    /// Selects the cluster by its client file.
    #[must_use]
    pub fn cluster(self, client_file: &Path) -> Runbook {
        self.set("QUARRY_CLUSTER", client_file)
    }

    /// Exports a variable, and drops the page's lines that assign an example value to it.
    #[must_use]
    pub fn set(mut self, variable: &str, value: impl AsRef<OsStr>) -> Runbook {
        self.variables
            .insert(variable.to_owned(), value.as_ref().to_owned());
        self
    }

    /// Replaces a program by a shell function with this body.
    #[must_use]
    pub fn stub(mut self, program: &str, body: &str) -> Runbook {
        self.stubs
            .push_str(&format!("{program}() {{\n{body}\n}}\n"));
        self
    }

    /// Selects the directory in which the commands run.
    #[must_use]
    pub fn in_dir(mut self, dir: impl Into<PathBuf>) -> Runbook {
        self.dir = dir.into();
        self
    }

    /// The directory in which the commands run: a temporary one, unless another was selected.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Runs all blocks as one script, and returns its standard output.
    pub fn run(&self) -> Result<String> {
        self.execute(None)
            .with_context(|| format!("runbook {}", self.name))
    }

    /// Runs the blocks under a heading and its subheadings as one script, and returns its standard output.
    pub fn run_section(&self, heading: &str) -> Result<String> {
        let done = self.execute(Some(heading));
        done.with_context(|| format!("runbook {}, section '{heading}'", self.name))
    }

    /// Runs these sections as one script on a machine with the package, and returns its standard output.
    pub fn run_on(&self, machine: &Machine, headings: &[&str]) -> Result<String> {
        let scripts = headings.iter().map(|heading| self.script(Some(heading)));
        let script: Result<String> = scripts.collect();
        let done = script.and_then(|script| self.output(&mut machine.shell(&script)));
        done.with_context(|| format!("runbook {}, sections {headings:?}", self.name))
    }

    fn script(&self, heading: Option<&str>) -> Result<String> {
        let mut lines = commands(&self.text, heading);
        ensure!(!lines.is_empty(), "there is no sh block");
        lines.retain(|line| {
            let assigned = line.trim_start_matches("export ").split_once('=');
            !assigned.is_some_and(|(variable, _)| self.variables.contains_key(variable))
        });
        Ok(format!("{}set -x\n{}\n", self.stubs, lines.join("\n")))
    }

    fn execute(&self, heading: Option<&str>) -> Result<String> {
        let script = self.script(heading)?;
        let binary = quarry();
        let binaries = binary.parent().context("the binary is in a directory")?;
        self.output(
            Command::new("bash")
                .args(["-euo", "pipefail", "-c", &script])
                .env_clear()
                .env("PATH", format!("{}:/usr/sbin:/usr/bin", binaries.display())),
        )
    }

    fn output(&self, shell: &mut Command) -> Result<String> {
        let output = ok(shell
            .current_dir(&self.dir)
            .env("HOME", self.home.path())
            .envs(&self.variables))?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

/// The lines of the `sh` blocks of a page, or of the section with that heading.
fn commands<'a>(text: &'a str, heading: Option<&str>) -> Vec<&'a str> {
    let mut found = Vec::new();
    // The language of the block that is open, and the level of the wanted heading while in its section.
    let (mut block, mut section): (Option<&str>, Option<usize>) = (None, None);
    for line in text.lines() {
        match (line.trim_start().strip_prefix("```"), block) {
            (Some(language), None) => block = Some(language),
            (Some(_), Some(_)) => block = None,
            (None, Some("sh")) if heading.is_none() || section.is_some() => found.push(line),
            (None, None) if line.starts_with('#') => {
                let title = line.trim_start_matches('#');
                let level = line.len() - title.len();
                section = section.filter(|wanted| level > *wanted);
                if Some(title.trim()) == heading {
                    section = Some(level);
                }
            }
            (None, _) => {}
        }
    }
    found
}
