//! Runs command lines with `quarry` and with the Unix tool of the same name, on two copies of one tree, and compares
//! the exit codes, the output and the trees afterwards.
//!
//! Each line of a `.txt` file here is one comparison. It is a Bash command line in which `@` stands for the top of the
//! tree, which has the same path locally and in the cluster. For `quarry`, Bash leaves patterns and braces unexpanded.
//! Notes after ` # `, separated by `; `, declare an intended difference:
//!
//! | Note | Meaning |
//! | --- | --- |
//! | `exit N` | Both fail, but `quarry` with this code. |
//! | `like LINE` | `quarry` does what this other Unix command line does. It must be the last note. |

mod completions;
mod tree;

use anyhow::{Context, Result, ensure};
use quarry_client::{Client, ClientFile};
use quarry_tests::cluster::{Dev, Sandbox};
use quarry_tests::run::{ok, quarry};
use quarry_tests::scenarios;
use std::path::Path;
use std::process::{Command, Output};

scenarios! {
    it = Sandbox::start(1);
    reading_commands_match: compare(&it, include_str!("reading.txt"));
    cp_matches: compare(&it, include_str!("cp.txt"));
    mv_and_ln_match: compare(&it, include_str!("mv_ln.txt"));
    changing_commands_match: compare(&it, include_str!("changing.txt"));
    bash_completes_commands_flags_and_cluster_paths: completions::in_bash(&mut it);
}

/// One line of a table.
struct Row<'a> {
    ours: &'a str,
    theirs: &'a str,
    failure_code: Option<i32>,
}

impl Row<'_> {
    fn parse(line: &str) -> Result<Row<'_>> {
        let (ours, notes) = line.split_once(" # ").unwrap_or((line, ""));
        let (notes, theirs) = notes.split_once("like ").unwrap_or((notes, ours));
        let failure_code = match notes.trim_end_matches("; ") {
            "" => None,
            note => Some(
                note.strip_prefix("exit ")
                    .context("unknown note")?
                    .parse()?,
            ),
        };
        Ok(Row {
            ours,
            theirs,
            failure_code,
        })
    }
}

/// Returns a Bash that runs `script` with `quarry` in its path.
fn bash(dev: &Dev, script: &str) -> Result<Command> {
    let binary = quarry();
    let binaries = binary.parent().context("the binary is in a directory")?;
    let mut command = Command::new("bash");
    command
        .args(["-o", "pipefail", "-c", &format!("umask 022\n{script}")])
        .env_clear()
        .env("PATH", format!("{}:/usr/bin:/bin", binaries.display()))
        .env("QUARRY_CLUSTER", dev.client_file())
        .env("TERM", "xterm")
        .env("TZ", "UTC")
        .env("TIME_STYLE", "long-iso");
    Ok(command)
}

fn compare(it: &Sandbox, table: &str) -> Result<()> {
    let dev = &it.dev;
    let base = it.scratch.path().canonicalize()?;
    let base = base.to_str().context("utf-8")?;
    let (template, top) = (format!("{base}/template"), format!("{base}/tree"));
    ok(bash(dev, tree::SCRIPT)?
        .env("TEMPLATE", &template)
        .env("TOP", &top))?;
    dev.ok(["mkdir", "-p", base])?;
    dev.ok(["put", "-r", "--owners", &template, &template])?;
    let pristine = tree::local(Path::new(&template))?;

    let runtime = tokio::runtime::Runtime::new()?;
    let client = runtime.block_on(Client::connect(ClientFile::load(&dev.client_file())?))?;
    let (mut differences, mut is_pristine) = (Vec::new(), false);
    for line in table
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let row = Row::parse(line).with_context(|| line.to_owned())?;
        if !is_pristine {
            ok(&mut bash(
                dev,
                &format!("rm -rf {top}; cp -a {template} {top}"),
            )?)?;
            runtime.block_on(Box::pin(tree::reset(&client, &template, &top)))?;
        }
        let run = |script: String| {
            Ok::<_, anyhow::Error>(bash(dev, &script.replace('@', &top))?.output()?)
        };
        let theirs = run(row.theirs.to_owned())?;
        let ours = run(format!("set -f +B; quarry {}", row.ours))?;
        let their_tree = tree::local(Path::new(&top))?;
        let our_tree = runtime.block_on(Box::pin(tree::remote(&client, &top)))?;
        let mut found = output_differences(&row, &ours, &theirs);
        found.extend(
            our_tree
                .difference(&their_tree)
                .map(|entry| format!("only quarry has {entry}")),
        );
        found.extend(
            their_tree
                .difference(&our_tree)
                .map(|entry| format!("only Unix has {entry}")),
        );
        if !found.is_empty() {
            differences.push(format!(
                "{line}\n    {}",
                found.join("\n    ").replace(&top, "@")
            ));
        }
        is_pristine = our_tree == pristine && their_tree == pristine;
    }
    runtime.block_on(client.close())?;
    ensure!(differences.is_empty(), "\n{}", differences.join("\n"));
    Ok(())
}

fn output_differences(row: &Row<'_>, ours: &Output, theirs: &Output) -> Vec<String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let expected = if theirs.status.success() {
        Some(0)
    } else {
        row.failure_code.or(theirs.status.code())
    };
    let mut found = Vec::new();
    if ours.status.code() != expected {
        let (code, errors) = (
            ours.status.code(),
            [text(&ours.stderr), text(&theirs.stderr)],
        );
        found.push(format!(
            "exit code {code:?}, expected {expected:?}: {errors:?}"
        ));
    }
    if ours.stdout != theirs.stdout {
        let (ours, theirs) = (text(&ours.stdout), text(&theirs.stdout));
        found.push(format!("printed {ours:?}, expected {theirs:?}"));
    }
    if !theirs.status.success() && !theirs.stderr.is_empty() && ours.stderr.is_empty() {
        found.push("failed without a message".to_owned());
    }
    found
}
