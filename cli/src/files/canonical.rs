//! Path arithmetic: canonical paths, relative paths and the directories on the way to a name.

use crate::parse::path::{escaped, join};
use anyhow::{Result, ensure};
use quarry_client::Client;
use quarry_common::Code;
use quarry_common::limits::SYMLINKS_MAX;
use quarry_common::wire::meta::FileKind;

/// Returns `path` without `.`, `..`, repeated slashes and symbolic links. No name needs to exist.
///
/// # Errors
/// A request fails, or the links form a loop.
pub async fn canonical(client: &Client, path: &[u8]) -> Result<Vec<u8>> {
    let reversed = |path: &[u8]| names(path).rev().map(<[u8]>::to_vec).collect::<Vec<_>>();
    let mut resolved = b"/".to_vec();
    let mut waiting = reversed(path);
    let mut links_left = SYMLINKS_MAX;
    while let Some(name) = waiting.pop() {
        if name == b".." {
            let slash = resolved.iter().rposition(|byte| *byte == b'/');
            resolved.truncate(slash.unwrap_or(0).max(1));
            continue;
        }
        let next = join(&resolved, &name);
        let view = client.for_path(&next).await;
        let view = view.as_ref().unwrap_or(client);
        match view.lstat(&next).await {
            Ok(attr) if attr.kind == FileKind::Symlink => {
                ensure!(
                    links_left > 0,
                    "{}: too many levels of symbolic links",
                    escaped(path)
                );
                links_left -= 1;
                let target = view.read_link_inode(attr.inode).await?;
                if target.starts_with(b"/") {
                    resolved.truncate(1);
                }
                waiting.extend(reversed(&target));
            }
            Err(error)
                if !matches!(
                    error.code,
                    Code::NotFound | Code::NotDirectory | Code::ReadOnly
                ) =>
            {
                return Err(error.into());
            }
            _ => resolved = next,
        }
    }
    Ok(resolved)
}

/// Returns the path from the directory `dir` to `path`. Both must be canonical.
pub fn relative(path: &[u8], dir: &[u8]) -> Vec<u8> {
    let shared = names(path)
        .zip(names(dir))
        .take_while(|(a, b)| a == b)
        .count();
    let up = names(dir).skip(shared).map(|_| &b".."[..]);
    let steps: Vec<&[u8]> = up.chain(names(path).skip(shared)).collect();
    if steps.is_empty() { b".".to_vec() } else { steps.join(&b'/') }
}

/// Returns `/a`, `/a/b` and `/a/b/c` for `/a/b/c/`.
pub fn prefixes(path: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    let ends_name =
        move |end: &usize| path[end - 1] != b'/' && path.get(*end).is_none_or(|next| *next == b'/');
    (1..=path.len())
        .filter(ends_name)
        .map(move |end| &path[..end])
}

fn names(path: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/')
        .filter(|name| !matches!(*name, b"" | b"."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_paths_go_up_only_as_far_as_needed() {
        for (path, dir, expected) in [
            ("/a/b/c", "/a/b", "c"),
            ("/a/bc", "/a/b", "../bc"),
            ("/", "/a/b", "../.."),
            ("/a", "/a", "."),
            ("/a/b", "/", "a/b"),
        ] {
            assert_eq!(
                relative(path.as_bytes(), dir.as_bytes()),
                expected.as_bytes()
            );
        }
    }

    #[test]
    fn prefixes_end_at_names() {
        let all: Vec<&[u8]> = prefixes(b"//a//bc/").collect();
        assert_eq!(all, [&b"//a"[..], b"//a//bc"]);
        assert_eq!(prefixes(b"/").count(), 0);
    }
}
