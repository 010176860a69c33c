//! Makes the same system calls on a local disk and on a mount, and requires the same results, including the errno.

mod acls;
mod containers;
mod contents;
mod names;
mod rights;

use anyhow::{Result, ensure};
use std::fmt::{Debug, Write as _};
use std::fs;
use std::path::Path;

/// The results, one on each line.
#[derive(Default)]
pub struct Found(String);

impl Found {
    /// Notes the outcome of a call: its value, or its errno.
    pub fn of<T: Debug, E: Into<std::io::Error>>(&mut self, what: &str, done: Result<T, E>) {
        let line = match done {
            Ok(value) => format!("{what}: {value:?}"),
            Err(error) => match error.into().raw_os_error() {
                Some(errno) => format!("{what}: errno {errno}"),
                None => format!("{what}: failed"),
            },
        };
        writeln!(self.0, "{line}").expect("a string takes everything");
    }

    pub fn is(&mut self, what: &str, value: impl Debug) {
        self.of::<_, std::io::Error>(what, Ok(value));
    }
}

type Rule = fn(&Path, &mut Found) -> Result<()>;

/// Runs all rules on both file systems, each in its own directory.
pub fn rules(local: &Path, mount: &Path) -> Result<()> {
    let all: [(&str, Rule); 18] = [
        ("names", names::names),
        ("renames", names::renames),
        ("links", names::links),
        ("lengths", contents::lengths),
        ("holes", contents::holes),
        ("times", contents::times),
        ("nodes", names::nodes),
        ("xattrs", names::xattrs),
        ("opening", names::opening),
        ("programs that run", contents::running),
        ("permissions", rights::permissions),
        ("set-id", rights::set_id),
        ("unusual callers", rights::unusual_callers),
        ("given away", rights::given_away),
        ("copies", contents::copies),
        ("access times", contents::access_times),
        ("capabilities", rights::capabilities),
        ("access control lists", acls::acls),
    ];
    compare(local, mount, &all)
}

/// Runs the rules on a mount for containers, including those that apply only there.
pub fn rules_of_containers(local: &Path, mount: &Path) -> Result<()> {
    rules(local, mount)?;
    let more: [(&str, Rule); 3] = [
        ("a user with capabilities", containers::capable_user),
        ("a user namespace", containers::user_namespace),
        ("overlays", containers::overlay),
    ];
    compare(local, mount, &more)
}

/// Compares an id-mapped view of a mount for containers with one of a local directory.
pub fn rules_of_id_mapping(local: &Path, mount: &Path) -> Result<()> {
    compare(
        local,
        mount,
        &[("an id-mapped mount", containers::id_mapped)],
    )
}

fn compare(local: &Path, mount: &Path, all: &[(&str, Rule)]) -> Result<()> {
    let mut differences = String::new();
    for (name, rule) in all {
        let run = |at: &Path| -> Result<String> {
            let dir = at.join(name);
            fs::create_dir(&dir)?;
            let mut found = Found::default();
            rule(&dir, &mut found)?;
            Ok(found.0)
        };
        let (here, there) = (run(local)?, run(mount)?);
        ensure!(here.lines().count() == there.lines().count(), "{name}");
        for (here, there) in here.lines().zip(there.lines()) {
            if here != there {
                writeln!(differences, "{name}: local {here}; mount {there}")?;
            }
        }
    }
    ensure!(differences.is_empty(), "{differences}");
    Ok(())
}
