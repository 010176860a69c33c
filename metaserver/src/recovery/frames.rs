//! Files of checksummed frames, which hold checkpoints and the log archive.
//!
//! A file begins with four magic bytes and a version byte. Frames follow:
//!
//! | Bytes of a frame | Field |
//! | --- | --- |
//! | 0..4 | Length of the payload, little-endian |
//! | 4..12 | XXH3-64 of the payload, little-endian. The seed is the checksum of the previous frame, or 0. |
//! | 12.. | Payload |
//!
//! The chained checksums detect frames that are damaged, missing, repeated or out of order. In version 2, the first
//! payload is an `Envelope` and the others are encrypted. The checksums cover the stored bytes, so damage is never
//! mistaken for a wrong password.

use super::encryption::{Cipher, Envelope, Keyring};
use super::failed;
use quarry_common::limits::MESSAGE_LEN_MAX;
use quarry_common::wire::meta::protection::PublicKey;
use quarry_common::{Code, Error, Result, codec};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The values of the version byte.
const PLAIN: u8 = 1;
const ENCRYPTED: u8 = 2;

const PAYLOAD_LEN_MAX: usize = 4 * MESSAGE_LEN_MAX;

/// A kind of file.
pub(crate) struct Kind {
    pub magic: [u8; 4],
    /// The name of this kind of file in messages.
    pub noun: &'static str,
    /// The advice for a damaged file.
    pub remedy: &'static str,
}

/// Writes frames. The file must be given up after an error.
pub(crate) struct FrameWriter {
    pub file: File,
    checksum: u64,
    cipher: Option<Cipher>,
    frames: u64,
}

impl FrameWriter {
    /// Begins an empty file. With a `key` it is encrypted, except for its `label`.
    pub fn new(
        mut file: File,
        kind: &Kind,
        key: Option<&PublicKey>,
        label: &[u8],
    ) -> io::Result<FrameWriter> {
        let version = if key.is_some() { ENCRYPTED } else { PLAIN };
        file.write_all(&[&kind.magic[..], &[version]].concat())?;
        let mut writer = FrameWriter {
            file,
            checksum: 0,
            cipher: None,
            frames: 0,
        };
        if let Some(key) = key {
            let (envelope, cipher) = Envelope::create(key, label).map_err(io::Error::other)?;
            writer.append(&codec::encode(&envelope))?;
            writer.cipher = Some(cipher);
        }
        Ok(writer)
    }

    pub fn append(&mut self, payload: &[u8]) -> io::Result<()> {
        self.frames += 1;
        let sealed = self
            .cipher
            .as_ref()
            .map(|cipher| cipher.seal(self.frames, payload));
        let sealed = sealed.transpose().map_err(io::Error::other)?;
        let stored = sealed.as_deref().unwrap_or(payload);
        if stored.len() > PAYLOAD_LEN_MAX {
            return Err(io::Error::other(format!(
                "a frame exceeds {PAYLOAD_LEN_MAX} bytes"
            )));
        }
        self.checksum = xxh3_64_with_seed(stored, self.checksum);
        let len = stored.len() as u32;
        self.file
            .write_all(&[&len.to_le_bytes()[..], &self.checksum.to_le_bytes(), stored].concat())
    }

    /// A keyring with which this one file can be read back.
    pub fn keyring(&self) -> Keyring {
        Keyring::of_file(self.cipher.clone())
    }
}

/// The label of an encrypted file, or `None` if the file is not encrypted.
pub(crate) fn label(path: &Path, kind: &'static Kind) -> Result<Option<Vec<u8>>> {
    Ok(FrameReader::begin(path, kind)?
        .1
        .map(|envelope| envelope.label))
}

/// Reads and verifies frames.
pub(crate) struct FrameReader {
    path: PathBuf,
    kind: &'static Kind,
    file: BufReader<File>,
    offset: u64,
    checksum: u64,
    cipher: Option<Cipher>,
    frames: u64,
    is_cut_off: bool,
}

impl FrameReader {
    /// Opens a file. Fails with `Configuration` if it needs a password, and with `AccessDenied` if it needs another.
    pub fn open(path: &Path, kind: &'static Kind, keys: &Keyring) -> Result<FrameReader> {
        let (mut reader, envelope) = FrameReader::begin(path, kind)?;
        reader.cipher = envelope
            .map(|envelope| keys.unlock(path, &envelope))
            .transpose()?;
        Ok(reader)
    }

    fn begin(path: &Path, kind: &'static Kind) -> Result<(FrameReader, Option<Envelope>)> {
        let file = File::open(path).map_err(|error| failed("read", path, error))?;
        let mut reader = FrameReader {
            path: path.to_owned(),
            kind,
            file: BufReader::new(file),
            offset: 0,
            checksum: 0,
            cipher: None,
            frames: 0,
            is_cut_off: false,
        };
        let shown = path.display();
        let [magic @ .., version] = reader.array::<5>()?;
        if magic != kind.magic {
            let text = format!(
                "{shown} is not a Quarry {}: expected a file that 'quarry metaserver checkpoint' wrote",
                kind.noun
            );
            return Err(Error::new(Code::Invalid, text));
        }
        let envelope = match version {
            PLAIN => None,
            ENCRYPTED => Some(codec::decode(
                "the envelope of an encrypted file",
                &reader.frame()?,
            )?),
            _ => {
                let text = format!(
                    "{shown} has format {version}, but this program supports {PLAIN} and {ENCRYPTED}: it is damaged, \
                     or needs a newer quarry"
                );
                return Err(Error::new(Code::TooNew, text));
            }
        };
        Ok((reader, envelope))
    }

    /// The next payload, or `None` if the file ends before another frame begins.
    pub fn next_frame(&mut self) -> Result<Option<Vec<u8>>> {
        if self.is_at_end()? { Ok(None) } else { self.frame().map(Some) }
    }

    pub fn is_at_end(&mut self) -> Result<bool> {
        let rest = self.file.fill_buf();
        Ok(rest
            .map_err(|error| failed("read", &self.path, error))?
            .is_empty())
    }

    /// Whether the last error was that the file ends within a frame.
    pub fn is_cut_off(&self) -> bool {
        self.is_cut_off
    }

    /// The bytes that have been read.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    pub fn damaged(&self, what: &str) -> Error {
        let Kind { noun, remedy, .. } = self.kind;
        let shown = self.path.display();
        let text = format!(
            "the {noun} {shown} is damaged ({what}, near byte {}): {remedy}",
            self.offset
        );
        Error::new(Code::ChecksumMismatch, text)
    }

    fn frame(&mut self) -> Result<Vec<u8>> {
        let len = u32::from_le_bytes(self.array()?) as usize;
        let checksum = u64::from_le_bytes(self.array()?);
        if len > PAYLOAD_LEN_MAX {
            return Err(self.damaged("invalid length"));
        }
        let mut stored = vec![0; len];
        self.fill(&mut stored)?;
        if xxh3_64_with_seed(&stored, self.checksum) != checksum {
            return Err(self.damaged("checksum mismatch"));
        }
        self.checksum = checksum;
        self.frames += 1;
        match &self.cipher {
            Some(cipher) => cipher
                .open(self.frames, stored)
                .ok_or_else(|| self.damaged("it has been altered")),
            None => Ok(stored),
        }
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let mut bytes = [0; N];
        self.fill(&mut bytes).map(|()| bytes)
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<()> {
        if let Err(error) = self.file.read_exact(bytes) {
            self.is_cut_off = error.kind() == io::ErrorKind::UnexpectedEof;
            return Err(if self.is_cut_off() {
                self.damaged("it is incomplete")
            } else {
                failed("read", &self.path, error)
            });
        }
        self.offset += bytes.len() as u64;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::encryption::public_key;
    use super::*;
    use std::fs;

    const KIND: Kind = Kind {
        magic: *b"Test",
        noun: "file",
        remedy: "none",
    };
    const PAYLOADS: [&[u8]; 2] = [b"first secret", b"other secret"];

    fn write(path: &Path, key: Option<&PublicKey>, payloads: &[&[u8]]) -> Vec<u8> {
        let mut writer =
            FrameWriter::new(File::create(path).unwrap(), &KIND, key, b"label").unwrap();
        payloads
            .iter()
            .for_each(|payload| writer.append(payload).unwrap());
        fs::read(path).unwrap()
    }

    fn read(path: &Path, keys: &Keyring) -> Result<Vec<Vec<u8>>> {
        let mut reader = FrameReader::open(path, &KIND, keys)?;
        std::iter::from_fn(|| reader.next_frame().transpose()).collect()
    }

    fn keyring(password: &str) -> Keyring {
        Keyring::with_password(password.into())
    }

    #[test]
    fn an_encrypted_file_shows_only_its_label_without_the_password() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (path, key) = (file.path(), public_key(b"sesame").unwrap());
        let stored = write(path, Some(&key), &PAYLOADS);
        assert!(!stored.windows(6).any(|bytes| bytes == b"secret"));
        assert_ne!(stored, write(path, Some(&key), &PAYLOADS));
        assert_eq!(label(path, &KIND).unwrap().unwrap(), b"label");
        assert_eq!(read(path, &keyring("sesame")).unwrap(), PAYLOADS);
        assert_eq!(
            read(path, &keyring("barley")).unwrap_err().code,
            Code::AccessDenied
        );
        assert_eq!(
            read(path, &Keyring::default()).unwrap_err().code,
            Code::Configuration
        );
    }

    #[test]
    fn damage_is_detected_and_never_blamed_on_the_password() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (path, keys) = (file.path(), keyring("sesame"));
        let good = write(path, Some(&public_key(b"sesame").unwrap()), &PAYLOADS);
        for at in 5..good.len() {
            let mut flipped = good.clone();
            flipped[at] ^= 1 << (at % 8);
            fs::write(path, flipped).unwrap();
            assert_eq!(
                read(path, &keys).unwrap_err().code,
                Code::ChecksumMismatch,
                "byte {at}"
            );
        }
    }

    #[test]
    fn swapped_frames_are_refused_even_with_correct_checksums() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (path, keys) = (file.path(), keyring("sesame"));
        let set_version = |mut bytes: Vec<u8>, version| {
            bytes[4] = version;
            fs::write(path, bytes).unwrap();
        };
        set_version(
            write(path, Some(&public_key(b"sesame").unwrap()), &PAYLOADS),
            PLAIN,
        );
        let stored = read(path, &keys).unwrap();
        for (order, is_accepted) in [([0, 1, 2], true), ([0, 2, 1], false)] {
            let frames = order.map(|at: usize| stored[at].as_slice());
            set_version(write(path, None, &frames), ENCRYPTED);
            assert_eq!(read(path, &keys).is_ok(), is_accepted);
        }
    }
}
