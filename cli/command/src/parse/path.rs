//! Parses and prints paths in the cluster, which are absolute byte strings.

use crate::error::UsageError;
use anyhow::Result;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
pub use quarry_client::escaped;
use quarry_common::byte_path::{self, last_name, trim_end};
use quarry_common::limits::PATH_LEN_MAX;
use serde_json::Value;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

const SCHEME: &[u8] = b"quarry";

/// An absolute path in the cluster. Repeated slashes and `.` are kept for the metaserver to
/// resolve. A trailing slash requires a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemotePath(Vec<u8>);

impl RemotePath {
    /// Parses a command-line argument: `/path` or `quarry:///path`. A URL is not percent-decoded.
    ///
    /// # Errors
    /// [`UsageError`] if the path is relative, empty or too long, or the URL is of another cluster
    /// or file system.
    pub fn parse(typed: &OsString) -> Result<RemotePath> {
        let bytes = typed.as_bytes();
        let shown = escaped(bytes);
        let text = match url_parts(bytes) {
            None => return RemotePath::from_bytes(bytes.to_vec()),
            Some((scheme, _)) if !scheme.eq_ignore_ascii_case(SCHEME) => {
                format!("{shown}: not a path in the cluster: expected /PATH or quarry:///PATH")
            }
            Some((_, rest)) => match rest.strip_prefix(b"//").unwrap_or(rest) {
                b"" => format!("{shown}: missing path: the root directory is quarry:///"),
                path @ [b'/', ..] => return RemotePath::from_bytes(path.to_vec()),
                path => format!(
                    "{shown}: only backup, sync and check take another cluster: for a path in this one \
                     write quarry:///{}, and for another cluster use --cluster FILE",
                    escaped(path)
                ),
            },
        };
        Err(UsageError::new(text).into())
    }

    /// Whether an argument that may also be a local path is meant as a `quarry:` URL.
    pub fn is_url(typed: &OsStr) -> bool {
        url_parts(typed.as_bytes()).is_some_and(|(scheme, _)| scheme.eq_ignore_ascii_case(SCHEME))
    }

    /// Checks a path that is not a URL.
    ///
    /// # Errors
    /// [`UsageError`] if the path is relative, empty or too long.
    pub fn from_bytes(bytes: Vec<u8>) -> Result<RemotePath> {
        let shown = escaped(&bytes);
        if bytes.is_empty() {
            return Err(UsageError::new("empty path: cluster paths start with /").into());
        }
        if bytes[0] != b'/' {
            return Err(UsageError::new(format!(
                "{shown}: cluster paths must be absolute: did you mean /{shown}?"
            ))
            .into());
        }
        if bytes.len() > PATH_LEN_MAX {
            return Err(UsageError::new(format!(
                "{}...: path too long: {} bytes, the limit is {PATH_LEN_MAX}",
                escaped(&bytes[..64]),
                bytes.len()
            ))
            .into());
        }
        Ok(RemotePath(bytes))
    }

    /// Parses a list of arguments.
    ///
    /// # Errors
    /// As [`RemotePath::parse`].
    pub fn parse_all(typed: &[OsString]) -> Result<Vec<RemotePath>> {
        typed.iter().map(RemotePath::parse).collect()
    }

    /// The bytes as typed. With a trailing slash, the metaserver accepts only a directory.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// The bytes without trailing slashes.
    pub fn trimmed(&self) -> &[u8] {
        trim_end(&self.0)
    }

    /// Whether the path ends in a slash, which requires a directory.
    pub fn wants_directory(&self) -> bool {
        self.0.ends_with(b"/")
    }

    /// The last name, unless it is `/`, `.` or `..`.
    pub fn name(&self) -> Option<&[u8]> {
        let name = last_name(self.trimmed());
        let odd: [&[u8]; 3] = [b"", b".", b".."];
        (!odd.contains(&name)).then_some(name)
    }

    /// The path of a name in this directory.
    pub fn join(&self, name: &[u8]) -> RemotePath {
        RemotePath(join(&self.0, name))
    }

    /// The path for messages, with unprintable bytes escaped.
    pub fn shown(&self) -> String {
        escaped(&self.0)
    }
}

/// Checks that a local path is not empty, which the system would report only as a missing file.
///
/// # Errors
/// [`UsageError`] if it is empty.
pub fn local(typed: &OsStr) -> Result<&Path> {
    if typed.is_empty() {
        Err(UsageError::new("empty name: expected the path of a local file").into())
    } else {
        Ok(Path::new(typed))
    }
}

/// Splits `SCHEME:/REST` at the colon.
fn url_parts(typed: &[u8]) -> Option<(&[u8], &[u8])> {
    let colon = typed
        .iter()
        .position(|byte| !byte.is_ascii_alphanumeric())?;
    let (scheme, rest) = typed.split_at(colon);
    (colon > 0 && rest.starts_with(b":/")).then(|| (scheme, &rest[1..]))
}

/// The path of a name in a directory, with one slash between them. An empty `dir` is the root.
pub fn join(dir: &[u8], name: &[u8]) -> Vec<u8> {
    match trim_end(dir) {
        b"" => byte_path::join(b"/", name),
        dir => byte_path::join(dir, name),
    }
}

/// Adds byte strings to a JSON object, each as `key` if it is UTF-8 and as `key_base64` otherwise.
pub fn json_object(bytes: &[(&str, &[u8])], mut fields: Value) -> Value {
    for (key, bytes) in bytes {
        match std::str::from_utf8(bytes) {
            Ok(text) => fields[*key] = text.into(),
            Err(_) => fields[format!("{key}_base64")] = STANDARD.encode(bytes).into(),
        }
    }
    fields
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn parse(text: &str) -> Result<RemotePath> {
        RemotePath::parse(&text.into())
    }

    #[test]
    fn relative_path_is_a_usage_error_with_a_suggestion() {
        let error = parse("a/b").unwrap_err();
        assert!(error.is::<UsageError>());
        assert!(error.to_string().contains("/a/b"));
        assert!(parse("").is_err());
        let error = local(OsStr::new("")).unwrap_err();
        assert!(error.is::<UsageError>() && error.to_string().contains("empty name"));
        assert_eq!(local(OsStr::new("a")).unwrap(), Path::new("a"));
        assert!(parse(&format!("/{}", "a".repeat(PATH_LEN_MAX))).is_err());
    }

    #[test]
    fn trailing_slashes_mean_a_directory_and_names_are_joined() {
        let path = parse("/a/b//").unwrap();
        assert!(path.wants_directory());
        assert_eq!(path.bytes(), b"/a/b//");
        assert_eq!(path.trimmed(), b"/a/b");
        assert_eq!(path.name(), Some(&b"b"[..]));
        assert_eq!(path.join(b"c").bytes(), b"/a/b/c");
        assert_eq!(parse("//").unwrap().trimmed(), b"/");
        assert_eq!(parse("/").unwrap().join(b"c").bytes(), b"/c");
        assert_eq!(parse("/a/..").unwrap().name(), None);
        assert_eq!(parse("/").unwrap().name(), None);
    }

    #[test]
    fn urls_of_this_cluster_are_paths() {
        for url in ["quarry:///a%20b", "quarry:/a%20b", "QUARRY:///a%20b"] {
            assert_eq!(parse(url).unwrap().bytes(), b"/a%20b");
            assert!(RemotePath::is_url(OsStr::new(url)));
        }
        assert!(!RemotePath::is_url(OsStr::new("quarry/a:/b")));
        for (url, expected) in [
            ("quarry://data/a", "quarry:///data/a"),
            ("quarry://", "missing path"),
            ("hdfs://host/a", "not a path in the cluster"),
        ] {
            let error = parse(url).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn odd_names_are_base64_for_programs() {
        let text = json_object(&[("path", b"/a"), ("name", b"\xff")], json!({})).to_string();
        assert_eq!(text, r#"{"name_base64":"/w==","path":"/a"}"#);
    }
}
