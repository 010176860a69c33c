//! Expands the patterns in cluster paths, which the user's shell cannot do.

use crate::error::UsageError;
use crate::parse::at::At;
use crate::parse::path::RemotePath;
use crate::parse::pattern::{ALTERNATIVES_MAX, Pattern, alternatives, has_wildcards};
use anyhow::Result;
use quarry_client::{Client, SNAPSHOT_FOLDER};
use quarry_common::{Code, Error};

/// Turns expansion off, for scripts that pass names that they did not choose.
const NO_GLOB_VARIABLE: &str = "QUARRY_NO_GLOB";

/// Whether the user has turned expansion off.
pub fn is_off() -> bool {
    std::env::var_os(NO_GLOB_VARIABLE).is_some_and(|on| !on.is_empty() && on != "0")
}

/// Replaces each pattern with the paths that it matches, in order of their names.
///
/// A path that exists is not a pattern. A pattern without a match is kept, so that the command
/// reports it. Wildcards do not match a leading dot.
///
/// # Errors
/// A request to the cluster fails, or braces stand for too many paths.
pub async fn expand(client: &Client, paths: &[RemotePath]) -> Result<Vec<RemotePath>> {
    expand_at(client, &At::default(), paths).await
}

/// Like [`expand`], in the snapshot that `at` selects.
///
/// # Errors
/// As [`expand`].
pub async fn expand_at(client: &Client, at: &At, paths: &[RemotePath]) -> Result<Vec<RemotePath>> {
    let tree = Tree { client, at };
    let mut expanded = Vec::with_capacity(paths.len());
    for path in paths {
        let is_special = |byte: &u8| br"*?[{\".contains(byte);
        if is_off() || !path.bytes().iter().any(is_special) || tree.exists(path).await? {
            expanded.push(path.clone());
            continue;
        }
        let Some(patterns) = alternatives(path.bytes()) else {
            let shown = path.shown();
            let text = format!("{shown}: the braces stand for more than {ALTERNATIVES_MAX} paths");
            return Err(UsageError::new(text).into());
        };
        for pattern in patterns {
            let pattern = RemotePath::from_bytes(pattern)?;
            match Box::pin(tree.matches(&pattern)).await? {
                matches if matches.is_empty() => expanded.push(pattern),
                matches => expanded.extend(matches),
            }
        }
    }
    Ok(expanded)
}

/// The live tree or a snapshot.
struct Tree<'a> {
    client: &'a Client,
    at: &'a At,
}

impl Tree<'_> {
    async fn matches(&self, pattern: &RemotePath) -> Result<Vec<RemotePath>> {
        let mut paths = vec![RemotePath::from_bytes(b"/".to_vec())?];
        let components = pattern.bytes().split(|byte| *byte == b'/');
        let mut are_listed = false;
        for component in components.filter(|component| !component.is_empty()) {
            let mut below = Vec::new();
            are_listed = has_wildcards(component) || component.contains(&b'\\');
            for dir in &paths {
                let literal = dir.join(component);
                if are_listed && !self.exists(&literal).await? {
                    below.extend(self.matches_in(dir, component).await?)
                } else {
                    below.push(literal)
                }
            }
            paths = below;
        }
        let mut matches = Vec::new();
        for path in paths {
            if pattern.wants_directory() {
                if self.exists(&path.join(b"")).await? {
                    matches.push(path.join(b""))
                }
            } else if are_listed || self.exists(&path).await? {
                matches.push(path)
            }
        }
        Ok(matches)
    }

    /// Returns the entries of `dir` that match `component`.
    async fn matches_in(&self, dir: &RemotePath, component: &[u8]) -> Result<Vec<RemotePath>> {
        let pattern = Pattern::new(component);
        let wants_hidden = component.starts_with(b".") || component.starts_with(br"\.");
        let is_match =
            |name: &[u8]| (wants_hidden || !name.starts_with(b".")) && pattern.matches(name);
        match self.names(dir, is_match).await {
            Ok(names) => Ok(names.iter().map(|name| dir.join(name)).collect()),
            Err(error) if is_absent(&error) => Ok(Vec::new()),
            Err(error) => Err(error.context(format!("cannot expand a pattern in {}", dir.shown()))),
        }
    }

    async fn names(
        &self,
        dir: &RemotePath,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<Vec<Vec<u8>>> {
        let mut names = Vec::new();
        if dir.name() == Some(SNAPSHOT_FOLDER) {
            let parent = &dir.trimmed()[..dir.trimmed().len() - SNAPSHOT_FOLDER.len()];
            let snapshots = self.client.snapshots(parent).await?;
            names.extend(snapshots.into_iter().map(|snapshot| snapshot.name));
            names.retain(|name| is_wanted(name));
            names.sort();
            return Ok(names);
        }
        let mut entries = self.view(dir).await?.open_dir(dir.bytes(), false).await?;
        while let Some(entry) = entries.next().await? {
            names.extend(is_wanted(&entry.name).then_some(entry.name));
        }
        Ok(names)
    }

    /// A path that the user may not look up counts as existing, so that the command reports it.
    async fn exists(&self, path: &RemotePath) -> Result<bool> {
        let stat = async { Ok(self.view(path).await?.lstat(path.bytes()).await?) };
        match stat.await {
            Ok(_) => Ok(true),
            Err(error) if is_absent(&error) => Ok(false),
            Err(error) => match code(&error) {
                Some(Code::AccessDenied | Code::IsDirectory) => Ok(true),
                _ => Err(error),
            },
        }
    }

    /// Directories above those that have the snapshot are read as they are now.
    async fn view(&self, path: &RemotePath) -> Result<Client> {
        match self.at.client(self.client, path).await {
            Err(error) if is_absent(&error) => At::default().client(self.client, path).await,
            view => view,
        }
    }
}

fn code(error: &anyhow::Error) -> Option<Code> {
    error.downcast_ref::<Error>().map(|error| error.code)
}

fn is_absent(error: &anyhow::Error) -> bool {
    matches!(
        code(error),
        Some(Code::NotFound | Code::NotDirectory | Code::NameTooLong | Code::TooManySymlinks)
    )
}
