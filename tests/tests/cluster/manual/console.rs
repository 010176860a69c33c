//! The `console` blocks of the manual: their commands run, and print the words that the page shows.

use super::{repository, run_script};
use anyhow::{Result, ensure};
use std::fs;

/// A cluster with the files that most pages use.
const ANNA: &str = "
quarry dev --detach
mkdir thesis
seq 3000 > thesis/1.tex
seq 5000 > thesis/2.tex
quarry mkdir -p /home/anna
echo 'call the printer' | quarry put - /home/anna/notes.txt
";

/// Enclose the output of each command in the transcript.
const START: &str = "@start@";
const END: &str = "@end@";

/// A command of the page, and the output that follows it.
struct Example {
    /// Prepares what the page describes in prose.
    preparation: &'static str,
    command: String,
    shown: String,
}

struct Page {
    examples: Vec<Example>,
    /// Stands for `TARGET` and the like.
    replacements: Vec<(&'static str, &'static str)>,
}

impl Page {
    /// Reads the commands that follow a `$` prompt. Those after `#` change the machine, and are left out.
    fn read(page: &str) -> Result<Page> {
        let text = fs::read_to_string(repository().join(page))?;
        let blocks = text.split("```console\n").skip(1);
        let blocks = blocks.filter_map(|rest| Some(format!("\n{}", rest.split_once("```")?.0)));
        let mut examples = Vec::new();
        for block in blocks {
            for example in block.split("\n$ ").skip(1) {
                let (command, shown) = example.split_once('\n').unwrap_or((example, ""));
                examples.push(Example {
                    preparation: "",
                    command: command.to_owned(),
                    shown: shown.to_owned(),
                });
            }
        }
        Ok(Page {
            examples,
            replacements: Vec::new(),
        })
    }

    fn position(&self, start: &str) -> usize {
        let found = self
            .examples
            .iter()
            .position(|example| example.command.starts_with(start));
        found.unwrap_or_else(|| panic!("no example starts with '{start}'"))
    }

    /// Runs `script` before the first command that begins with `start`.
    fn before(mut self, start: &str, script: &'static str) -> Page {
        let position = self.position(start);
        self.examples[position].preparation = script;
        self
    }

    /// Leaves out a command that needs a terminal or other machines.
    fn skip(mut self, start: &str) -> Page {
        self.examples.remove(self.position(start));
        self
    }

    fn replace(mut self, shown: &'static str, actual: &'static str) -> Page {
        self.replacements.push((shown, actual));
        self
    }

    fn replaced(&self, text: &str) -> String {
        let replace = |text: String, (shown, actual): &(&str, &str)| text.replace(shown, actual);
        self.replacements.iter().fold(text.to_owned(), replace)
    }

    fn run(self, setup: &str) -> Result<()> {
        ensure!(!self.examples.is_empty(), "the page has no examples");
        let scratch = tempfile::tempdir()?;
        let mut script = format!("{setup}\n");
        for example in &self.examples {
            let (preparation, command) = (example.preparation, self.replaced(&example.command));
            let may_fail = example.shown.starts_with("quarry: ");
            script += &format!(
                "{preparation}\necho {START}\n{{ {command}\n}} || {may_fail}\necho {END}\n"
            );
        }
        fs::write(scratch.path().join("examples"), script)?;
        // Some summaries are printed only on a terminal.
        let on_terminal = format!(
            "NO_COLOR=1 script -qec 'bash -euo pipefail {0}/examples </dev/null' {0}/transcript >&2",
            scratch.path().display()
        );
        run_script(&on_terminal, &[], &[])?;
        let transcript = fs::read_to_string(scratch.path().join("transcript"))?;
        let outputs: Vec<&str> = (transcript.split(START).skip(1))
            .filter_map(|rest| Some(rest.split_once(END)?.0))
            .collect();
        ensure!(outputs.len() == self.examples.len(), "{transcript}");
        for (example, printed) in self.examples.iter().zip(outputs) {
            let shown = self.replaced(&example.shown);
            let missing: Vec<&str> = words(&shown)
                .filter(|word| !words(printed).any(|other| other == *word))
                .collect();
            ensure!(
                missing.is_empty(),
                "'{}' does not print {missing:?}:\n{printed}",
                example.command
            );
        }
        Ok(())
    }
}

/// The words without digits. Sizes, times and ids differ from run to run.
fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric())
        .filter(|word| word.len() > 2 && word.chars().all(char::is_alphabetic))
}

#[test]
fn files() -> Result<()> {
    let setup = "mkdir ~/Documents src; touch ~/Documents/a src/a; dump() { echo rows; }";
    Page::read("docs/use/files.md")?.run(&format!("{ANNA}{setup}"))
}

#[test]
fn copy_permissions() -> Result<()> {
    let setup = "echo secret > plan.txt; chgrp staff plan.txt; chmod 640 plan.txt";
    Page::read("docs/use/copy-permissions.md")?
        .skip("ls -l")
        .run(&format!("{ANNA}{setup}"))
}

#[test]
fn directory_settings() -> Result<()> {
    let setup = "quarry mkdir /projects; quarry put thesis/1.tex /projects; quarry quota set /projects --bytes 1G";
    Page::read("docs/use/directory-settings.md")?.run(&format!("{ANNA}{setup}"))
}

#[test]
fn mounting() -> Result<()> {
    let setup = "quarry put -r thesis /home/anna; echo pdf > report.pdf; tar -cf src.tar thesis";
    Page::read("docs/use/mounting.md")?
        .replace("/mnt/q", "mnt")
        .replace("/nvme/quarry:500G", "$PWD/cache:1G")
        .before("quarry cache warm", "quarry umount mnt")
        .run(&format!("{ANNA}{setup}"))
}

#[test]
fn snapshots() -> Result<()> {
    let setup = "quarry put -r thesis /home/anna; quarry mkdir /projects /photos
        quarry put thesis/1.tex /photos/1.jpg; quarry put thesis/2.tex /photos/2.jpg";
    let change =
        "echo more | quarry append /home/anna/notes.txt; quarry rm /home/anna/thesis/2.tex";
    Page::read("docs/use/snapshots.md")?
        .before("quarry snapshot diff", change)
        .before(
            "quarry undelete purge",
            "quarry undelete purge /home/anna; quarry rm -r /home/anna/thesis",
        )
        .run(&format!("{ANNA}{setup}"))
}

#[test]
fn backups() -> Result<()> {
    let setup = "quarry put -r thesis /home/anna";
    Page::read("docs/use/backups.md")?
        .replace("/mnt/disk/backups", "backups")
        .replace("backup.key TARGET", "backup.key encrypted")
        .replace("backup.key /home TARGET", "backup.key /home encrypted")
        .replace("TARGET", "backups")
        .replace("--at 3d", "--at 0s")
        .skip("quarry backup init --encrypt")
        .skip("quarry schedule add")
        .run(&format!("{ANNA}{setup}"))
}

#[test]
fn audit_log() -> Result<()> {
    let logs = "mkdir 1 2 3; for n in 1 2 3; do cp audit.log $n; done";
    Page::read("docs/operate/audit-log.md")?
        .before("tail", "until grep rename audit.log; do sleep 0.1; done")
        .before("sort", logs)
        .skip("cd /var/log")
        .run("")
}

#[test]
fn clients() -> Result<()> {
    let setup = "quarry mkdir /site; quarry lock /site/deploy.lock sleep 60 >/dev/null 2>&1 &
        until quarry sessions | grep 'exclusive lock'; do sleep 0.1; done
        id=$(quarry sessions | awk '/exclusive lock/ { print $1 }')";
    Page::read("docs/operate/clients.md")?
        .replace("web-3", "")
        .replace("evict 85cf5e159098", "evict $id")
        .run(&format!("{ANNA}{setup}"))
}

#[test]
fn integrity() -> Result<()> {
    let setup = "head -c 5M /dev/urandom | quarry put - /data";
    Page::read("docs/operate/integrity.md")?.run(&format!("{ANNA}{setup}"))
}

#[test]
fn pools() -> Result<()> {
    let setup = "quarry dev --detach --dataservers 4; quarry pool create cold --erasure 2+2; quarry mkdir /archive";
    Page::read("docs/operate/pools.md")?
        .skip("quarry pool set main --class")
        .skip("quarry pool create cold")
        .skip("quarry policy set")
        .skip("quarry pool set main --failure-domain")
        .skip("quarry pool set cold")
        .replace("remove cold --wait", "remove cold")
        .run(setup)
}

#[test]
fn mirrors() -> Result<()> {
    let setup = "quarry dev --detach --dir primary; quarry dev --detach --dir standby
        export QUARRY_CLUSTER=$PWD/standby/client.toml
        echo rows > table; quarry --cluster primary/client.toml mkdir /data
        quarry --cluster primary/client.toml put table /data";
    Page::read("docs/recover/mirrors.md")?
        .replace("primary.toml", "primary/client.toml")
        .replace("--every 1min", "")
        .run(setup)
}
