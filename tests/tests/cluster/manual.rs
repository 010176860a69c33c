//! The manual is true: its shell examples run, and its links lead somewhere.

mod console;

use anyhow::{Context, Result, ensure};
use quarry_tests::power::LoopDisk;
use quarry_tests::run::{ok, quarry};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Stops the clusters of an example that failed before its own `quarry dev stop`.
const CLEAN_UP: &str = r#"
root=$PWD
clean_up() {
  findmnt -rn -t fuse.quarry -o TARGET | grep "^$root/" | xargs -r umount -l || true
  jobs -p | xargs -r kill 2>/dev/null || true
  find "$root" -name client.toml -printf '%h\n' | xargs -r -n1 quarry dev stop --dir >/dev/null 2>&1 || true
}
trap clean_up EXIT
mkdir work && cd work
set -x
"#;

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Runs the `sh` blocks of a page as one script, as a new user with an empty home directory.
fn run_examples(page: &str) -> Result<()> {
    run_examples_with(page, &[], &[])
}

/// Runs a page's examples with further directories of programs, and further environment variables.
pub fn run_examples_with(page: &str, tools: &[&Path], variables: &[(&str, &str)]) -> Result<()> {
    let text = fs::read_to_string(repository().join(page))?;
    let blocks = text.split("```sh\n").skip(1);
    let script: String = blocks
        .filter_map(|rest| Some(rest.split_once("```")?.0))
        .collect();
    ensure!(script.contains("quarry "), "{page} has no examples");
    // The reader's default client file may be that of a real cluster.
    ensure!(
        !script.contains("quarry dev ") || script.contains("export QUARRY_CLUSTER="),
        "{page} does not select its development cluster"
    );
    run_script(&script, tools, variables)
}

fn run_script(script: &str, tools: &[&Path], variables: &[(&str, &str)]) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let disk = LoopDisk::new(scratch.path(), "disk", 16 << 30)?;
    let home = disk.path().join("home");
    fs::create_dir(&home)?;
    let binary = quarry();
    let binaries = binary.parent().context("the binary is in a directory")?;
    let system = ["/usr/sbin", "/usr/bin"].map(Path::new);
    let path = std::env::join_paths([&[binaries][..], tools, &system[..]].concat())?;
    ok(Command::new("bash")
        .args(["-euo", "pipefail", "-c", &format!("{CLEAN_UP}{script}")])
        .current_dir(disk.path())
        .env_clear()
        .env("HOME", &home)
        .env("PATH", path)
        .envs(variables.iter().copied()))?;
    Ok(())
}

#[test]
fn the_readme_tour_runs() -> Result<()> {
    run_examples("README.md")
}

#[test]
fn getting_started_runs() -> Result<()> {
    run_examples("docs/start/getting-started.md")
}

#[test]
fn adding_servers_runs() -> Result<()> {
    run_examples("docs/operate/adding-servers.md")
}

#[test]
fn upgrading_runs() -> Result<()> {
    run_examples("docs/operate/upgrading.md")
}

#[test]
fn certificates_runs() -> Result<()> {
    run_examples("docs/operate/certificates.md")
}

#[test]
fn sync_runs() -> Result<()> {
    run_examples("docs/use/sync.md")
}

#[test]
fn coordination_runs() -> Result<()> {
    run_examples("docs/use/coordination.md")
}

#[test]
fn quotas_runs() -> Result<()> {
    run_examples("docs/use/quotas.md")
}

#[test]
fn erasure_coding_runs() -> Result<()> {
    run_examples("docs/operate/erasure-coding.md")
}

#[test]
fn shards_runs() -> Result<()> {
    run_examples("docs/operate/shards.md")
}

#[test]
fn users_runs() -> Result<()> {
    run_examples("docs/operate/users.md")
}

#[test]
fn shared_homes_runs() -> Result<()> {
    run_examples("docs/start/shared-homes.md")
}

#[test]
fn watching_runs() -> Result<()> {
    run_examples("docs/use/watching.md")
}

fn pages(dir: &Path, found: &mut Vec<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            pages(&path, found)?;
        } else if path.extension().is_some_and(|extension| extension == "md") {
            found.push(path);
        }
    }
    Ok(())
}

/// Whether a Markdown page has a heading with this anchor.
fn has_anchor(page: &Path, anchor: &str) -> Result<bool> {
    let slug = |heading: &str| -> String {
        let text = heading.trim_start_matches('#').trim().to_lowercase();
        let kept = text.replace(' ', "-");
        kept.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
    };
    let text = fs::read_to_string(page)?;
    let mut headings = text.lines().filter(|line| line.starts_with('#'));
    Ok(headings.any(|heading| slug(heading) == anchor))
}

#[test]
fn links_resolve() -> Result<()> {
    let mut all = vec![repository().join("README.md")];
    pages(&repository().join("docs"), &mut all)?;
    let (mut checked, mut broken) = (0, Vec::new());
    for page in all {
        let text = fs::read_to_string(&page)?;
        let prose: String = text.split("\n```").step_by(2).collect();
        let links = prose.split("](").skip(1);
        for link in links.filter_map(|rest| Some(rest.split_once(')')?.0)) {
            if link.contains("://") {
                continue;
            }
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = match file {
                "" => page.clone(),
                file => page.with_file_name(file),
            };
            checked += 1;
            if !target.exists() || !(anchor.is_empty() || has_anchor(&target, anchor)?) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    ensure!(checked > 50, "only {checked} links were found");
    ensure!(broken.is_empty(), "broken links: {broken:#?}");
    Ok(())
}
