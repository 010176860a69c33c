//! Completes the cluster path at the end of a command line.

use crate::args::Arguments;
use crate::context::Context;
use crate::error::Reported;
use anyhow::Result;
use clap::CommandFactory;
use quarry_client::Client;
use quarry_common::wire::meta::FileKind;
use std::ffi::OsStr;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Duration;

/// The longest that a shell waits for the cluster.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The most paths that are offered. A longer list is of no use.
const CANDIDATES_MAX: usize = 10_000;

const PAGE_LEN: u32 = 1_024;

/// Commands whose absolute operands are all cluster paths.
const CLUSTER_COMMANDS: &[&str] = &[
    "acl", "cat", "checksum", "chgrp", "chmod", "chown", "convert", "counter", "cp", "df", "du",
    "find", "head", "ln", "locate", "ls", "mkdir", "mv", "policy", "readlink", "rm", "rmdir",
    "schedule", "snapshot", "stat", "tail", "touch", "tree", "truncate", "undelete", "xattr",
];

/// A cluster path that is being typed.
#[derive(Debug, PartialEq, Eq)]
struct Request {
    /// The value of `--cluster`.
    cluster: Option<PathBuf>,
    /// `quarry://`, or nothing.
    scheme: &'static [u8],
    path: Vec<u8>,
}

/// Prints the completions of the last word of `line`, one per line. Prints what it has found so far if the cluster
/// fails or is slow.
///
/// # Errors
/// [`Reported`] if that word is not a cluster path.
pub async fn complete(context: &Context, line: &[u8]) -> Result<()> {
    let request = request(&words(line)).ok_or(Reported)?;
    let context = Context {
        cluster: request.cluster.or_else(|| context.cluster.clone()),
        ..context.clone()
    };
    let mut found = Vec::new();
    let search = context.with_client(async |client| find(client, &request.path, &mut found).await);
    tokio::time::timeout(TIMEOUT, Box::pin(search)).await.ok();
    let mut out = std::io::stdout().lock();
    for path in found
        .iter()
        .filter(|path| !path.iter().any(u8::is_ascii_control))
    {
        out.write_all(&[request.scheme, path, b"\n"].concat())?;
    }
    Ok(())
}

/// Adds the paths that start with `typed` to `found`. Directories end in a slash.
async fn find(client: &Client, typed: &[u8], found: &mut Vec<Vec<u8>>) -> Result<()> {
    let slash = typed.iter().rposition(|byte| *byte == b'/');
    let (dir, prefix) = typed.split_at(slash.map_or(0, |slash| slash + 1));
    let client = client.for_path(dir).await?;
    let inode = client.stat(dir).await?.inode;
    // Names are listed in byte order, so start just before the prefix, however large the directory is.
    let mut after = prefix
        .split_last()
        .map(|(last, start)| [start, &[last.saturating_sub(1)]].concat());
    while found.len() < CANDIDATES_MAX {
        let page = client
            .list_page(inode, after.as_deref(), PAGE_LEN, false)
            .await?;
        after = page.entries.last().map(|entry| entry.name.clone());
        for entry in page
            .entries
            .iter()
            .filter(|entry| entry.name.as_slice() >= prefix)
        {
            if !entry.name.starts_with(prefix) {
                return Ok(());
            }
            if prefix.is_empty() && entry.name.starts_with(b".") {
                continue;
            }
            let mut path = [dir, &entry.name].concat();
            let kind = match entry.kind {
                FileKind::Symlink => client
                    .stat(&path)
                    .await
                    .map_or(entry.kind, |attr| attr.kind),
                kind => kind,
            };
            if kind == FileKind::Directory {
                path.push(b'/');
            }
            found.push(path);
        }
        if !page.more || after.is_none() {
            break;
        }
    }
    Ok(())
}

/// Splits a command line into words and removes their quotes. The last word may be empty or have an open quote.
fn words(line: &[u8]) -> Vec<Vec<u8>> {
    let mut words = Vec::new();
    let mut word = Vec::new();
    let mut quote = None;
    let mut bytes = line.iter().copied();
    while let Some(byte) = bytes.next() {
        match (byte, quote) {
            _ if Some(byte) == quote => quote = None,
            (b'\\', None | Some(b'"')) => word.extend(bytes.next()),
            (b'\'' | b'"', None) => quote = Some(byte),
            (b' ' | b'\t' | b'\n', None) if word.is_empty() => {}
            (b' ' | b'\t' | b'\n', None) => words.push(std::mem::take(&mut word)),
            _ => word.push(byte),
        }
    }
    words.push(word);
    words
}

/// Decides whether the last word is a cluster path.
fn request(words: &[Vec<u8>]) -> Option<Request> {
    let (last, before) = words.get(1..)?.split_last()?;
    let mut root = Arguments::command();
    root.build();
    let mut command = &root;
    let mut name = None;
    let mut operands = 0;
    let mut cluster = None;
    let mut before = before.iter();
    while let Some(word) = before.next() {
        let text = String::from_utf8_lossy(word);
        if let Some(file) = word.strip_prefix(b"--cluster=") {
            cluster = Some(PathBuf::from(OsStr::from_bytes(file)));
        } else if let Some(flag) = flag_with_value(command, &text) {
            match before.next() {
                Some(file) if flag == "cluster" => {
                    cluster = Some(PathBuf::from(OsStr::from_bytes(file)))
                }
                Some(_) => {}
                None if matches!(flag, "target_directory" | "reference") => {}
                None => return None,
            }
        } else if let Some(subcommand) = command.find_subcommand(&*text).filter(|_| operands == 0) {
            command = subcommand;
            name = name.or(Some(subcommand.get_name()));
        } else if text == "-" || !text.starts_with('-') {
            operands += 1;
        }
    }
    let is_remote = match name? {
        "put" | "check" => operands > 0,
        "get" | "append" | "lock" => operands == 0,
        "backup" => command.get_name() == "create" && operands == 0,
        name => CLUSTER_COMMANDS.contains(&name),
    };
    let (scheme, path): (&[u8], &[u8]) = match last.strip_prefix(b"quarry://") {
        Some(path) => (b"quarry://", path),
        None if is_remote && !command.has_subcommands() => (b"", last),
        None if is_remote && !last.is_empty() => (b"", last),
        None => return None,
    };
    let path = match path {
        [] => b"/".to_vec(),
        [b'/', ..] => path.to_vec(),
        _ => return None,
    };
    Some(Request {
        cluster,
        scheme,
        path,
    })
}

/// Returns the id of the flag that `word` ends in, if the next word is its value.
fn flag_with_value<'a>(command: &'a clap::Command, word: &str) -> Option<&'a str> {
    let letters = word.strip_prefix('-')?;
    let is_named = |arg: &&clap::Arg| match letters.strip_prefix('-') {
        Some(long) => arg.get_long() == Some(long),
        None => arg
            .get_short()
            .is_some_and(|short| letters.ends_with(short)),
    };
    let arg = command.get_arguments().find(is_named)?;
    (arg.get_action().takes_values() && !arg.is_require_equals_set()).then(|| arg.get_id().as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_cluster_paths_are_completed_from_the_cluster() {
        for (line, expected) in [
            ("quarry ls ", Some("/")),
            ("quarry --json ls -l /a\\ b/c", Some("/a b/c")),
            ("quarry rm '/a b", Some("/a b")),
            ("quarry cp -t /a", Some("/a")),
            ("quarry put -j 4 /a", None),
            ("quarry put - /a", Some("/a")),
            ("quarry get /a /b", None),
            ("quarry backup restore /b quarry:///a", Some("/a")),
            ("quarry snapshot ", None),
            ("quarry snapshot list ", Some("/")),
            ("quarry ls -", None),
            ("quarry ls --cluster /a", None),
            ("quarry l", None),
        ] {
            let path = request(&words(line.as_bytes())).map(|request| request.path);
            assert_eq!(path.as_deref(), expected.map(str::as_bytes), "{line}");
        }
        let other = request(&words(b"quarry --cluster /c.toml ls /")).unwrap();
        assert_eq!(other.cluster, Some("/c.toml".into()));
    }
}
