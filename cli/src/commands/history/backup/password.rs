//! Finds the password of a repository: in a file, in the environment, or by asking.

use super::prompt::ask;
use crate::parse::value::note;
use quarry_backup::repository::Repository;
use quarry_backup::store::Store;
use quarry_common::input_file::{FILE_LEN_MAX, decode};
use quarry_common::repository::Address;
use quarry_common::{Code, Error, Result};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fmt::Display;
use std::io::{IsTerminal, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The environment variable with the password.
const PASSWORD_VARIABLE: &str = "QUARRY_BACKUP_PASSWORD";

/// Names a TOML file with the passwords of several targets: `"s3://bucket/backups" = "password"`.
const PASSWORDS_VARIABLE: &str = "QUARRY_BACKUP_PASSWORDS";

/// Remedies for a wrong password, which `quarry status` also shows for a schedule.
const UPDATE_ENTRY: &str =
    ": if it was changed, update the entry; for a schedule, do so on every metaserver";
const UPDATE_VARIABLE: &str =
    ": if it was changed, update the variable; for a schedule, restart every metaserver with it";

const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// The source of a repository's password.
#[derive(Debug, clap::Args)]
pub struct Password {
    /// File whose first line is the password or key of an encrypted repository [default: the entry "TARGET" =
    /// "PASSWORD" in the TOML file $QUARRY_BACKUP_PASSWORDS, then $QUARRY_BACKUP_PASSWORD, then a prompt]
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
}

/// A password as the user supplied it.
struct Supplied {
    /// Where it comes from, for messages.
    source: String,
    /// The password without byte order mark and carriage return. New repositories use this form.
    text: Vec<u8>,
    /// The password's exact bytes, which release 0.1.0 used.
    raw: Vec<u8>,
    /// Whether the file has text after its first line.
    has_more: bool,
    /// The hint that the error gets if the password is wrong.
    remedy: &'static str,
}

impl Supplied {
    /// A password that is not a line of a file, and is used as it is.
    fn exact(source: impl Display, password: Vec<u8>) -> Supplied {
        Supplied {
            source: source.to_string(),
            text: password.clone(),
            raw: password,
            has_more: false,
            remedy: "",
        }
    }

    /// The first line of a file, which need not be text.
    fn first_line(source: impl Display, bytes: &[u8]) -> Supplied {
        let first = |bytes: &[u8]| {
            let line = bytes.split(|byte| *byte == b'\n').next();
            line.unwrap_or_default().to_vec()
        };
        let decoded = decode(bytes).map_or_else(|_| bytes.to_vec(), String::into_bytes);
        let decoded = decoded.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&decoded);
        let line = first(decoded);
        Supplied {
            source: source.to_string(),
            has_more: !decoded[line.len()..].trim_ascii().is_empty(),
            text: without_carriage_returns(&line).to_vec(),
            raw: first(bytes),
            remedy: "",
        }
    }

    fn of_file(path: &Path) -> Result<Supplied> {
        let source = format!("the first line of {}", path.display());
        let supplied = Supplied::first_line(source, &read_start(path)?);
        check_len(path, &supplied.raw)?;
        Ok(supplied)
    }

    /// A password from the terminal. `confirm` asks for it twice.
    fn asked(prompt: &str, confirm: bool) -> Result<Supplied> {
        let password = ask(prompt)?;
        if confirm && ask("Repeat the password: ")? != password {
            let text = "the passwords do not match: nothing was changed";
            return Err(refuse(text.into()));
        }
        Ok(Supplied::exact("typed at the prompt", password))
    }

    /// Checks a password that is about to be set.
    fn into_new(self) -> Result<Vec<u8>> {
        let source = &self.source;
        if self.text.is_empty() {
            return Err(self.empty());
        }
        if self.has_more {
            note(&format!("only {source} is used as the password"));
        }
        if self.text.trim_ascii() != self.text {
            note(&format!(
                "the white space at the start or end of the password ({source}) is part of it"
            ));
        }
        Ok(self.text)
    }

    /// The passwords that a repository may have been created with, the most likely first.
    fn candidates(&self) -> Vec<Vec<u8>> {
        let mut all: Vec<Vec<u8>> = Vec::new();
        for candidate in [&self.text[..], &self.raw[..], self.text.trim_ascii()] {
            if !candidate.is_empty() && !all.iter().any(|other| other == candidate) {
                all.push(candidate.to_vec());
            }
        }
        all
    }

    fn empty(&self) -> Error {
        refuse(format!("the password cannot be empty ({})", self.source))
    }
}

fn without_carriage_returns(mut line: &[u8]) -> &[u8] {
    while let Some(shorter) = line.strip_suffix(b"\r") {
        line = shorter;
    }
    line
}

fn refuse(text: String) -> Error {
    Error::new(Code::Configuration, text)
}

fn unreadable(path: &Path, why: impl Display) -> Error {
    refuse(format!("cannot read {}: {why}", path.display()))
}

/// Reads a file or a pipe, up to one byte beyond the limit for input files.
fn read_start(path: &Path) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = crate::os::pipeline::Whole::open(path)
        .and_then(|file| file.take(FILE_LEN_MAX + 1).read_to_end(&mut bytes));
    read.map_err(|error| unreadable(path, error))?;
    Ok(bytes)
}

fn check_len(path: &Path, bytes: &[u8]) -> Result<()> {
    if bytes.len() as u64 > FILE_LEN_MAX {
        let why = format!("it exceeds the limit of {FILE_LEN_MAX} bytes: is it the right file?");
        return Err(unreadable(path, why));
    }
    Ok(())
}

/// The first line of a password file, without surrounding white space.
///
/// # Errors
/// The file cannot be read, or the line is too long.
#[cfg(feature = "servers")]
pub fn trimmed_first_line(path: &Path) -> Result<Vec<u8>> {
    let supplied = Supplied::first_line(path.display(), &read_start(path)?);
    check_len(path, &supplied.raw)?;
    if supplied.has_more {
        note(&format!(
            "only the first line of {} is used as the password",
            supplied.source
        ));
    }
    Ok(supplied.text.trim_ascii().to_vec())
}

/// The password that replaces the current one: the first line of `file`, or else one from the terminal.
///
/// # Errors
/// It is empty, the file cannot be read, or there is no terminal to ask on.
pub fn replacement(file: Option<&Path>) -> Result<Vec<u8>> {
    match file {
        Some(path) => Supplied::of_file(path)?.into_new(),
        None if std::io::stdin().is_terminal() => {
            Supplied::asked("New password: ", true)?.into_new()
        }
        None => Err(refuse(
            "a new password is needed: use --new-password-file or --new-key".into(),
        )),
    }
}

/// The entry for `place` in a TOML file of passwords.
fn entry_in(path: &Path, place: &OsStr) -> Result<Option<String>> {
    let bytes = read_start(path)?;
    check_len(path, &bytes)?;
    let text = decode(&bytes).map_err(|error| unreadable(path, error))?;
    let all: BTreeMap<PathBuf, String> = toml::from_str(&text).map_err(|error| {
        // The parser's message could quote a password.
        let before = error.span().map_or("", |span| &text[..span.start]);
        let line = before.matches('\n').count() + 1;
        let why = format!("line {line} is not of the form \"TARGET\" = \"PASSWORD\"");
        unreadable(path, why)
    })?;
    let entry = |form: fn(Address) -> Address| {
        let wanted = form(Address::parse(place));
        all.iter()
            .find(|(place, _)| form(Address::parse(place)) == wanted)
    };
    let found = entry(Address::absolute).or_else(|| entry(Address::resolved));
    Ok(found.map(|(_, password)| password.clone()))
}

impl Password {
    /// The password from a file or the environment.
    fn supplied(&self, place: &OsStr) -> Result<Option<Supplied>> {
        if let Some(path) = &self.password_file {
            return Supplied::of_file(path).map(Some);
        }
        if let Some(path) = std::env::var_os(PASSWORDS_VARIABLE).map(PathBuf::from)
            && let Some(password) = entry_in(&path, place)?
        {
            let source = format!("the entry in {}", path.display());
            return Ok(Some(Supplied {
                remedy: UPDATE_ENTRY,
                ..Supplied::exact(source, password.into_bytes())
            }));
        }
        Ok(std::env::var_os(PASSWORD_VARIABLE).map(|value| {
            // The variable may have been set from a file with CRLF.
            let raw = value.as_bytes();
            let text = raw.strip_prefix(BYTE_ORDER_MARK).unwrap_or(raw);
            Supplied {
                text: without_carriage_returns(text).to_vec(),
                remedy: UPDATE_VARIABLE,
                ..Supplied::exact(format!("${PASSWORD_VARIABLE}"), raw.to_vec())
            }
        }))
    }

    /// The supplied password, or else one from the terminal. `confirm` asks for it twice.
    fn supplied_or_asked(&self, place: &OsStr, confirm: bool) -> Result<Supplied> {
        if let Some(supplied) = self.supplied(place)? {
            return Ok(supplied);
        }
        if !std::io::stdin().is_terminal() {
            return Err(refuse(format!(
                "a password is needed: set {PASSWORD_VARIABLE}, add it to the file named by {PASSWORDS_VARIABLE}, \
                 or use --password-file"
            )));
        }
        Supplied::asked("Repository password: ", confirm)
    }

    /// Whether a file or the environment has a password for the repository at `place`.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn is_given(&self, place: &OsStr) -> Result<bool> {
        Ok(self.supplied(place)?.is_some())
    }

    /// The password for a new repository at `place`.
    ///
    /// # Errors
    /// It is empty, a file cannot be read, or there is no terminal to ask on.
    pub fn for_new(&self, place: &OsStr) -> Result<Vec<u8>> {
        self.supplied_or_asked(place, true)?.into_new()
    }

    /// Opens the repository in `store`, which the user named `place`. Asks for a password only if it is encrypted.
    ///
    /// # Errors
    /// As [`Repository::open`], or a password was given for a repository without encryption.
    pub async fn open(&self, store: Arc<dyn Store>, place: &OsStr) -> Result<Repository> {
        let mut used: Option<Supplied> = None;
        let first = || -> Result<Vec<u8>> {
            let supplied = used.insert(self.supplied_or_asked(place, false)?);
            let first = supplied.candidates().into_iter().next();
            first.ok_or_else(|| supplied.empty())
        };
        let mut opened = Repository::open(store.clone(), first).await;
        let Some(supplied) = used else {
            // Otherwise an attacker who can write to the store could replace the configuration and receive backups in
            // plaintext.
            if opened.is_ok() && self.is_given(place)? {
                return Err(refuse(format!(
                    "the repository is not encrypted, but a password was given: if it never was encrypted, remove \
                     {PASSWORD_VARIABLE}, --password-file and its entry in {PASSWORDS_VARIABLE}; otherwise its \
                     repository.toml has been replaced"
                )));
            }
            return opened;
        };
        let is_wrong = |opened: &Result<Repository>| matches!(opened, Err(error) if error.code == Code::AccessDenied);
        for candidate in supplied.candidates().into_iter().skip(1) {
            if is_wrong(&opened) {
                opened = Repository::open(store.clone(), || Ok(candidate)).await;
            }
        }
        match opened {
            Err(mut error) if error.code == Code::AccessDenied => {
                error.text = format!("{} ({}){}", error.text, supplied.source, supplied.remedy);
                Err(error)
            }
            opened => opened,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_backup::store::directory::Directory;

    fn utf16(text: &str) -> Vec<u8> {
        text.encode_utf16().flat_map(u16::to_le_bytes).collect()
    }

    #[test]
    fn the_password_is_the_text_of_the_first_line() {
        for bytes in [
            "sésame".into(),
            "sésame\n\n\n".into(),
            "sésame\r".into(),
            "\u{feff}sésame\r\n\r\n".into(),
            utf16("\u{feff}sésame\r\n"),
        ] {
            let supplied = Supplied::first_line("", &bytes);
            assert_eq!(supplied.text, "sésame".as_bytes(), "{bytes:?}");
            assert!(!supplied.has_more);
        }
        let binary = Supplied::first_line("", b"\xff\0\x80 \nrest");
        assert_eq!(binary.text, b"\xff\0\x80 ");
        assert!(binary.has_more);
    }

    #[tokio::test]
    async fn a_repository_of_the_first_release_opens_with_the_same_file() {
        for bytes in ["\u{feff}sesame\r\n".into(), utf16("\u{feff}sesame\r\n")] {
            let dir = tempfile::tempdir().unwrap();
            let store: Arc<dyn Store> = Arc::new(Directory::new(&dir.path().join("repository")));
            let released = bytes.split(|byte| *byte == b'\n').next();
            Repository::init(store.clone(), released).await.unwrap();
            let file = dir.path().join("password");
            let password = Password {
                password_file: Some(file.clone()),
            };
            std::fs::write(&file, &bytes).unwrap();
            password.open(store.clone(), OsStr::new("r")).await.unwrap();
            std::fs::write(&file, "other\r\n").unwrap();
            let refused = password.open(store, OsStr::new("r")).await.err().unwrap();
            assert_eq!(refused.code, Code::AccessDenied);
        }
    }

    #[test]
    fn an_endless_or_empty_file_is_refused() {
        for (path, cause) in [("/dev/zero", "limit"), ("/dev/null", "empty")] {
            let password_file = Some(path.into());
            let refused = Password { password_file }.for_new(OsStr::new("r"));
            assert!(refused.unwrap_err().text.contains(cause), "{path}");
        }
    }

    #[test]
    fn one_target_is_typed_in_several_ways() {
        let here = std::env::current_dir().unwrap().join("b");
        for (one, other, same) in [
            ("/b", "/b/", true),
            ("b/", here.to_str().unwrap(), true),
            ("s3://b/c/", "s3://b/c", true),
            ("s3://b/c", "gs://b/c", false),
            ("/b", "/c", false),
        ] {
            let is_same = Address::parse(Path::new(one)).absolute()
                == Address::parse(Path::new(other)).absolute();
            assert_eq!(is_same, same, "{one} {other}");
        }
    }
}
