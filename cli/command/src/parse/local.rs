//! Checks local destinations. A name that was meant for another machine, or that a shell should have expanded, must not
//! silently become a file in the working directory.

use crate::error::UsageError;
use crate::parse::path::{escaped, local};
use anyhow::Result;
use clap::builder::{PathBufValueParser, TypedValueParser};
use quarry_common::repository::Address;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Schemes that are recognized even if their colon is missing or mistyped.
const SCHEMES: [&str; 8] = ["s3", "gs", "az", "quarry", "sftp", "ssh", "http", "https"];

/// The kinds of names that are probably not meant as local paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lookalike {
    /// `sftp://host/dir`, `s3:/bucket`, `s3//bucket`.
    Url,
    /// `user@host:dir`, `sftp:host:dir`, an rclone remote, `//server/share`.
    Remote,
    /// `C:\dir`, `\\server\share`.
    Windows,
    /// `~/dir`, `~user`, `$HOME/dir`.
    Unexpanded,
    /// An absolute path after white space.
    Indented,
}

impl Lookalike {
    fn of(typed: &[u8]) -> Option<Lookalike> {
        let bytes = typed.trim_ascii_start();
        let first = bytes.split(|byte| *byte == b'/').next()?;
        if first.is_empty() && bytes.len() < typed.len() {
            return Some(Lookalike::Indented);
        }
        if is_unexpanded(first) {
            return Some(Lookalike::Unexpanded);
        }
        match bytes {
            [b'\\', b'\\', ..] => return Some(Lookalike::Windows),
            [drive, b':', b'\\' | b'/', ..] if drive.is_ascii_alphabetic() => {
                return Some(Lookalike::Windows);
            }
            _ => {}
        }
        let scheme = first.strip_suffix(b":").or(first.strip_suffix(b";"));
        let is_known = |known: &&str| {
            let scheme = scheme.unwrap_or(first);
            scheme.eq_ignore_ascii_case(known.as_bytes())
        };
        let has_slashes = bytes[first.len()..].starts_with(b"//");
        let is_known = SCHEMES.iter().any(is_known);
        if has_slashes && (is_known || scheme.is_some()) || is_known && scheme.is_some() {
            return Some(Lookalike::Url);
        }
        let colon = first.iter().position(|byte| *byte == b':')?;
        let before = &first[..colon];
        let after = &first[colon + 1..];
        let is_text = after.starts_with(b" ") || is_time_of_day(before, after);
        (!is_text).then_some(Lookalike::Remote)
    }

    /// The cause and the remedy.
    fn explain(self) -> &'static str {
        match self {
            Lookalike::Url => "looks like a URL, but a local path is expected",
            Lookalike::Remote => {
                "looks like a path on another machine, which quarry cannot reach: mount it and give the local path"
            }
            Lookalike::Windows => "looks like a Windows path: give the path where it is mounted",
            Lookalike::Unexpanded => "was not expanded by a shell: give the full path",
            Lookalike::Indented => "starts with white space: remove it",
        }
    }
}

/// Whether the first name of a path is `~`, `~user`, `$HOME` or `${VARIABLE}`.
fn is_unexpanded(first: &[u8]) -> bool {
    let is_of_user_name = |byte: &u8| byte.is_ascii_alphanumeric() || b"_-".contains(byte);
    match first.strip_prefix(b"~") {
        Some(user) => user.iter().all(is_of_user_name),
        None => first == b"$HOME" || first.starts_with(b"${"),
    }
}

/// Whether the text around a colon is a time, as in `dump-2026-01-31T02:30:00`, and not a host and a port.
fn is_time_of_day(before: &[u8], after: &[u8]) -> bool {
    let digits = before.iter().rev().take_while(|byte| byte.is_ascii_digit());
    let (name, hour) = before.split_at(before.len() - digits.count());
    let minute = after.iter().take_while(|byte| byte.is_ascii_digit());
    let is_address = name.iter().filter(|byte| **byte == b'.').count() == 3
        && name.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'.'));
    let is_host = name.contains(&b'@') || name.last().is_some_and(u8::is_ascii_lowercase);
    !hour.is_empty() && minute.count() == 2 && !is_host && !is_address
}

/// Whether a path is `//server/share`, and not an absolute path with a doubled slash.
fn is_share(typed: &[u8]) -> bool {
    let rest = typed.strip_prefix(b"//").unwrap_or_default();
    let mut names = rest.split(|byte| *byte == b'/');
    let (Some(server), Some(share)) = (names.next(), names.next()) else {
        return false;
    };
    !share.is_empty() && !Path::new("/").join(OsStr::from_bytes(server)).exists()
}

/// Classifies a path, unless it exists: earlier releases created such names.
fn lookalike(path: &Path) -> Option<Lookalike> {
    let bytes = path.as_os_str().as_bytes();
    let found = Lookalike::of(bytes).or_else(|| is_share(bytes).then_some(Lookalike::Remote));
    found.filter(|_| path.symlink_metadata().is_err())
}

/// How to type the name if it really is local.
fn local_spelling(typed: &[u8]) -> String {
    match typed.strip_prefix(b"/") {
        Some(single_slash) => escaped(single_slash),
        None => format!("./{}", escaped(typed)),
    }
}

/// Checks the path of a local file or directory that a command will write.
///
/// # Errors
/// [`UsageError`] if it is empty, or if it does not exist and looks like a URL, a path on another machine or a name
/// that a shell did not expand.
pub fn destination(typed: &OsStr) -> Result<&Path> {
    let path = local(typed)?;
    let Some(found) = lookalike(path) else {
        return Ok(path);
    };
    let text = format!(
        "'{}' {} (use {} for a local file of that name)",
        escaped(typed.as_bytes()),
        found.explain(),
        local_spelling(typed.as_bytes())
    );
    Err(UsageError::new(text).into())
}

/// [`destination`] as a `value_parser` for clap.
pub fn parser() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| match destination(path.as_os_str()) {
        Ok(path) => Ok(path.to_owned()),
        Err(error) => Err(error.to_string()),
    })
}

/// Checks the location of a backup repository: a supported URL, or a local path as for [`destination`].
///
/// # Errors
/// [`UsageError`], which lists the supported locations.
pub fn repository(typed: &OsStr) -> Result<()> {
    let bytes = typed.as_bytes();
    if !matches!(Address::parse(typed), Address::Directory(_)) {
        return Ok(());
    }
    match lookalike(local(typed)?) {
        Some(Lookalike::Url | Lookalike::Remote) => {
            let text = format!(
                "unsupported location '{}': expected a local directory, s3://, gs://, az:// or quarry://CLUSTER/DIR \
                 (mount other remote storage first, or use {} for a local directory of that name)",
                escaped(bytes),
                local_spelling(bytes)
            );
            Err(UsageError::new(text).into())
        }
        _ => destination(typed).map(drop),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_meant_for_elsewhere_are_refused() {
        use Lookalike::*;
        let table: [(Lookalike, &[&str]); 5] = [
            (
                Url,
                &[
                    "sftp://h/a",
                    "s3:/b",
                    "S3://b",
                    "s3//b",
                    "s3;//b",
                    " s3://b",
                ],
            ),
            (
                Remote,
                &[
                    "user@host:dir",
                    "sftp:host:dir",
                    "my-host.example:/x",
                    "drive:",
                    "My Drive:a/b",
                    ":s3:bucket",
                    "[::1]:dir",
                    "host::module",
                    "nas01:22/dir",
                    "10.0.0.12:22/dir",
                    "//no-such-server/share",
                ],
            ),
            (Windows, &[r"C:\backups", "d:/backups", r"\\nas\share"]),
            (Unexpanded, &["~", "~/a", "~ann/a", "$HOME/a", "${DIR}/a"]),
            (Indented, &[" /mnt/a"]),
        ];
        for (expected, names) in table {
            for name in names {
                assert_eq!(lookalike(Path::new(name)), Some(expected), "{name}");
                let error = destination(name.as_ref()).unwrap_err();
                assert!(error.is::<UsageError>(), "{name}");
                assert!(repository(name.as_ref()).is_err(), "{name}");
            }
        }
    }

    #[test]
    fn ordinary_names_are_local() {
        for name in [
            "a",
            "-",
            "/a:b",
            "./~",
            "./user@host:dir",
            "a/s3:/b",
            "s3/bucket",
            "a//b",
            "//tmp/a",
            "~$report.docx",
            "ann@example.org",
            "Re: hello",
            "dump-2026-01-31T02:30:00+00:00/a",
            "log 9:05.txt",
        ] {
            assert_eq!(destination(name.as_ref()).unwrap(), Path::new(name));
        }
    }

    #[test]
    fn supported_urls_are_repositories_but_not_local_destinations() {
        for url in ["s3://b/c", "gs://b", "az://c/d", "quarry:///a"] {
            repository(url.as_ref()).unwrap();
            destination(url.as_ref()).unwrap_err();
        }
    }
}
