//! Reads files that the user names: configurations, identities, CA files, seeds and client files.
//!
//! A mistyped path may lead to an endless device or to a pipe without a writer, so only regular files of
//! bounded size are read.

use rustix::fs::OFlags;
use std::fmt::Display;
use std::fs::{File, FileType, OpenOptions};
use std::io::{Error, ErrorKind, Read, Result};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// The size limit of an input file, in bytes. Real ones have a few thousand.
pub const FILE_LEN_MAX: u64 = 1 << 20;

/// The contents and permissions of an input file.
#[derive(Debug)]
pub struct InputFile {
    /// The text.
    pub text: String,
    /// The permission bits.
    mode: u32,
}

/// Reads a regular file of at most [`FILE_LEN_MAX`] bytes of text, as [`decode`] takes it. Symbolic links
/// are followed.
///
/// # Errors
/// I/O errors, or an error that says which other kind of file it is. The caller adds the path, because it knows the
/// file's purpose.
pub fn read(path: &Path) -> Result<InputFile> {
    // Check first: opening a device may have side effects, and a socket cannot be opened.
    let found = std::fs::metadata(path).map_err(|error| {
        if super::encryption::is_locked(path) {
            Error::other("its directory is encrypted and locked")
        } else {
            error
        }
    });
    check_type(found?.file_type())?;
    // The open must not block if the file has since been replaced by a pipe.
    let file = OpenOptions::new()
        .read(true)
        .custom_flags(OFlags::NONBLOCK.bits() as i32)
        .open(path)?;
    let found = file.metadata()?;
    check_type(found.file_type())?;
    Ok(InputFile {
        text: text_of(file)?,
        mode: found.permissions().mode() & 0o7777,
    })
}

fn check_type(found: FileType) -> Result<()> {
    let what = match found {
        found if found.is_file() => return Ok(()),
        found if found.is_dir() => "a directory",
        found if found.is_fifo() => "a pipe",
        found if found.is_socket() => "a socket",
        _ => "a device",
    };
    let kind = if found.is_dir() { ErrorKind::IsADirectory } else { ErrorKind::InvalidInput };
    Err(Error::new(
        kind,
        format!("it is {what}, not a regular file"),
    ))
}

/// Limits the bytes actually read, because the reported size of a file may be wrong.
fn text_of(file: File) -> Result<String> {
    let mut bytes = Vec::new();
    file.take(FILE_LEN_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_LEN_MAX {
        let text = format!("it exceeds the limit of {FILE_LEN_MAX} bytes: is it the right file?");
        return Err(Error::new(ErrorKind::FileTooLarge, text));
    }
    decode(&bytes)
}

/// Decodes UTF-8, or the UTF-16 that Notepad and PowerShell write. A byte order mark of UTF-8 and CRLF line ends are
/// kept, so that a file which is rewritten keeps them. Lines that end in CR alone get LF instead.
///
/// # Errors
/// `InvalidData`, with the position of the first byte that is not text.
pub fn decode(bytes: &[u8]) -> Result<String> {
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes)?,
        // Without a byte order mark, the zero halves of ASCII characters show the byte order.
        [1..0x80, 0, 1..0x80, 0, ..] => decode_utf16(bytes, u16::from_le_bytes)?,
        [0, 1..0x80, 0, 1..0x80, ..] => decode_utf16(bytes, u16::from_be_bytes)?,
        _ => String::from_utf8(bytes.to_vec()).map_err(|error| {
            let at = error.utf8_error().valid_up_to();
            let line = bytes[..at].split(|byte| *byte == b'\n').count();
            let text = format!(
                "invalid UTF-8 at byte {at}, in line {line}: if it is the right file, save it as UTF-8"
            );
            Error::new(ErrorKind::InvalidData, text)
        })?,
    };
    Ok(if text.contains('\n') { text } else { text.replace('\r', "\n") })
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
    let text = String::from_utf16(&units).ok();
    text.filter(|text| rest.is_empty() && !text.contains('\0'))
        .ok_or_else(|| {
            let text = "it starts as UTF-16 but is not valid UTF-16: save it as UTF-8";
            Error::new(ErrorKind::InvalidData, text)
        })
}

impl InputFile {
    /// An error message if users other than the owner have access to this private key file. `shown` describes
    /// the file, including its path.
    pub fn key_permission_error(&self, shown: impl Display, path: &Path) -> Option<String> {
        (self.mode & 0o077 != 0).then(|| {
            format!(
                "{shown} contains a private key but is accessible to other users (mode {:04o}): chmod 600 {}",
                self.mode,
                path.display()
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(path: &Path) -> String {
        read(path).unwrap_err().to_string()
    }

    #[test]
    fn special_files_are_refused_without_blocking() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let pipe = rustix::fs::FileType::Fifo;
        let mode = rustix::fs::Mode::from_raw_mode(0o600);
        rustix::fs::mknodat(rustix::fs::CWD, at("pipe"), pipe, mode, 0).unwrap();
        let _listens = std::os::unix::net::UnixListener::bind(at("socket")).unwrap();
        assert!(said(&at("pipe")).contains("a pipe, not a regular file"));
        assert!(said(&at("socket")).contains("a socket"));
        assert!(said(dir.path()).contains("a directory"));
        assert!(said(Path::new("/dev/zero")).contains("a device"));
        assert_eq!(
            read(&at("none")).unwrap_err().kind(),
            ErrorKind::NotFound,
            "a missing file is distinguished from an unreadable one"
        );
    }

    #[test]
    fn a_file_is_read_only_up_to_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        let most = "x".repeat(FILE_LEN_MAX as usize);
        std::fs::write(&path, &most).unwrap();
        std::os::unix::fs::symlink(&path, dir.path().join("link")).unwrap();
        assert!(read(&dir.path().join("link")).unwrap().text == most);
        std::fs::write(&path, most + "x").unwrap();
        assert!(said(&path).contains("1048576"));
        std::fs::write(&path, b"ab\xff").unwrap();
        assert!(said(&path).contains("byte 2"));
    }

    #[test]
    fn utf16_is_decoded_with_or_without_a_byte_order_mark() {
        let text = "rack = 'Zürich'\r\n";
        for mark in ["", "\u{feff}"] {
            for order in [u16::to_le_bytes, u16::to_be_bytes] {
                let marked = format!("{mark}{text}");
                let bytes: Vec<u8> = marked.encode_utf16().flat_map(order).collect();
                assert_eq!(decode(&bytes).unwrap(), text);
                let cut = decode(&bytes[..bytes.len() - 1]).unwrap_err();
                assert!(cut.to_string().contains("UTF-16"), "{cut}");
            }
        }
        assert_eq!(decode(b"a\rb\r").unwrap(), "a\nb\n");
        let latin1 = decode(b"a\n# Z\xfcrich").unwrap_err().to_string();
        assert!(latin1.contains("line 2"), "{latin1}");
    }

    #[test]
    fn a_key_that_others_may_read_is_reported_with_the_remedy() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        std::fs::write(&path, "").unwrap();
        let open = |mode| {
            let mode = std::fs::Permissions::from_mode(mode);
            std::fs::set_permissions(&path, mode).unwrap();
            read(&path).unwrap().key_permission_error("this", &path)
        };
        assert_eq!((open(0o600), open(0o400)), (None, None));
        for mode in [0o640, 0o604, 0o620] {
            let message = open(mode).unwrap();
            let remedy = format!("(mode {mode:04o}): chmod 600 {}", path.display());
            assert!(message.contains(&remedy), "{message}");
        }
    }
}
