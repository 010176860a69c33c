//! Paths in a cluster, which are bytes and need not be UTF-8. Nothing here resolves `.`, `..` or links.

/// Appends a name to a directory's path. An empty `directory` gives the name alone, and one that ends in a
/// slash gets no second slash.
pub fn join(directory: &[u8], name: &[u8]) -> Vec<u8> {
    if directory.is_empty() || directory.ends_with(b"/") {
        [directory, name].concat()
    } else {
        [directory, b"/", name].concat()
    }
}

/// Removes trailing slashes, except the one that is the root directory.
pub fn trim_end(path: &[u8]) -> &[u8] {
    let last = path.iter().rposition(|byte| *byte != b'/');
    &path[..last.map_or(path.len().min(1), |last| last + 1)]
}

/// Splits a path at its last slash into the directory and the name, if it has a slash. The directory of
/// `/name` is `/`.
pub fn split(path: &[u8]) -> Option<(&[u8], &[u8])> {
    let slash = path.iter().rposition(|byte| *byte == b'/')?;
    Some((&path[..slash.max(1)], &path[slash + 1..]))
}

/// The part after the last slash, or all of a path without one. It is empty after a trailing slash.
pub fn last_name(path: &[u8]) -> &[u8] {
    split(path).map_or(path, |(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_adds_a_slash_only_where_one_is_missing() {
        for (directory, path) in [("", "n"), ("/", "/n"), ("/d", "/d/n"), ("d/", "d/n")] {
            assert_eq!(join(directory.as_bytes(), b"n"), path.as_bytes());
        }
    }

    #[test]
    fn trimming_keeps_the_root() {
        for (path, trimmed) in [
            ("", ""),
            ("/", "/"),
            ("//", "/"),
            ("/d//", "/d"),
            ("d", "d"),
        ] {
            assert_eq!(trim_end(path.as_bytes()), trimmed.as_bytes());
        }
    }

    #[test]
    fn paths_split_at_the_last_slash() {
        for (path, directory, name) in [("/n", "/", "n"), ("/d/n", "/d", "n"), ("d/", "d", "")] {
            let parts = (directory.as_bytes(), name.as_bytes());
            assert_eq!(split(path.as_bytes()), Some(parts));
            assert_eq!(last_name(path.as_bytes()), name.as_bytes());
        }
        assert_eq!(split(b"n"), None);
        assert_eq!(last_name(b"n"), b"n");
    }
}
