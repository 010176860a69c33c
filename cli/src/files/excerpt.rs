//! Selects and prints the start or the end of files, for `head` and `tail`.

use crate::context::Context;
use crate::error::UsageError;
use crate::parse::path::RemotePath;
use crate::parse::value;
use anyhow::{Result, bail};
use quarry_client::{Client, Piece, Reader, SequentialReader};
use quarry_common::wire::meta::{Attr, FileKind};
use std::ffi::OsString;
use std::ops::Range;
use std::sync::Arc;
use tokio::io::AsyncWriteExt;

/// A search for line ends reads this many bytes first, and twice as many in each further step.
const FIRST_WINDOW: u64 = 64 << 10;

/// A number of lines or bytes, with the sign that was typed before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Count {
    /// `+` or `-`.
    pub sign: Option<char>,
    /// The number without its sign.
    pub number: u64,
}

/// Parses the value of `-n` or `-c`.
///
/// # Errors
/// It is not a size with an optional sign.
pub fn parse_count(text: &str) -> Result<Count, String> {
    let text = text.trim();
    let sign = text.chars().next().filter(|first| "+-".contains(*first));
    let number = value::unix_size(&text[usize::from(sign.is_some())..])?;
    Ok(Count { sign, number })
}

/// The unit of a [`Count`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// Lines. The last one need not end in a newline.
    Lines,
    /// Bytes.
    Bytes,
}

/// Returns the count and the files of a command line, on which `-5` means `-n 5`.
///
/// # Errors
/// [`UsageError`] if there is no file, or a path is invalid.
pub fn operands(
    lines: Option<Count>,
    bytes: Option<Count>,
    typed: &[OsString],
) -> Result<(Unit, Count, Vec<RemotePath>)> {
    let plain = |number| Count { sign: None, number };
    let mut lines = lines.unwrap_or(plain(10));
    let mut paths = Vec::new();
    for word in typed {
        match word
            .to_str()
            .and_then(|word| word.strip_prefix('-')?.parse().ok())
        {
            Some(number) => lines = plain(number),
            None => paths.push(RemotePath::parse(word)?),
        }
    }
    if paths.is_empty() {
        return Err(UsageError::new("missing operand: expected a file in the cluster").into());
    }
    Ok(match bytes {
        Some(bytes) => (Unit::Bytes, bytes, paths),
        None => (Unit::Lines, lines, paths),
    })
}

/// The contents of a regular file, up to the size that it had when it was opened.
pub struct Contents {
    reader: Arc<Reader>,
    /// The file's attributes.
    pub attr: Attr,
}

impl Contents {
    /// Opens the file that `attr` describes. `name` is for messages.
    ///
    /// # Errors
    /// It is not a regular file, or the user may not read it.
    pub async fn open(client: &Client, mut attr: Attr, name: String) -> Result<Contents> {
        match attr.kind {
            FileKind::File => {}
            FileKind::Directory => bail!("{name}: is a directory"),
            _ => bail!("{name}: not a regular file"),
        }
        let reader = Arc::new(Reader::new(client.clone(), attr.inode, name)?);
        attr.size = reader.size().await?;
        Ok(Contents { reader, attr })
    }

    /// Returns the offset at which the first `number` lines or bytes end.
    ///
    /// # Errors
    /// The file cannot be read.
    pub async fn end_of_first(&self, unit: Unit, mut number: u64) -> Result<u64> {
        let size = self.attr.size;
        if unit == Unit::Bytes || number == 0 {
            return Ok(number.min(size));
        }
        let mut start = 0;
        let mut window = FIRST_WINDOW;
        while start < size {
            let end = start.saturating_add(window).min(size);
            let (found, after) = self.newlines(start..end, number).await?;
            if found == number {
                return Ok(after);
            }
            (number, start, window) = (number - found, end, window.saturating_mul(2));
        }
        Ok(size)
    }

    /// Returns the offset at which the last `number` lines or bytes start.
    ///
    /// # Errors
    /// The file cannot be read.
    pub async fn start_of_last(&self, unit: Unit, mut number: u64) -> Result<u64> {
        let size = self.attr.size;
        if unit == Unit::Bytes || number == 0 {
            return Ok(size.saturating_sub(number));
        }
        // A newline in the last byte does not start another line.
        let mut end = size.saturating_sub(1);
        let mut window = FIRST_WINDOW;
        while end > 0 {
            let start = end.saturating_sub(window);
            let (found, _) = self.newlines(start..end, u64::MAX).await?;
            if found >= number {
                return Ok(self.newlines(start..end, found - number + 1).await?.1);
            }
            (number, end, window) = (number - found, start, window.saturating_mul(2));
        }
        Ok(0)
    }

    /// Counts up to `limit` newlines, skipping holes. Also returns the offset at which it stopped.
    async fn newlines(&self, range: Range<u64>, limit: u64) -> Result<(u64, u64)> {
        let mut found = 0;
        let mut offset = range.start;
        let mut pieces = self.pieces(range);
        while let Some(piece) = pieces.next().await? {
            match piece {
                Piece::Zeros(len) => offset += len,
                Piece::Data(bytes) => {
                    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
                        offset += line.len() as u64;
                        found += u64::from(line.ends_with(b"\n"));
                        if found == limit {
                            return Ok((found, offset));
                        }
                    }
                }
            }
        }
        Ok((found, offset))
    }

    /// Reads a range from start to end.
    pub fn pieces(&self, range: Range<u64>) -> SequentialReader {
        SequentialReader::new(self.reader.clone(), range)
    }

    /// Whether everything read so far is of the version that was opened.
    pub fn is_unchanged(&self) -> bool {
        self.reader.is_all_of(self.attr.data_version)
    }

    /// Writes a range to standard output and returns the number of bytes written.
    ///
    /// # Errors
    /// The file cannot be read, or standard output cannot be written.
    pub async fn print(&self, range: Range<u64>) -> Result<u64> {
        let mut out = tokio::io::stdout();
        let written = self.pieces(range).write_to(&mut out, None).await?;
        out.flush().await?;
        Ok(written)
    }
}

/// The `-q` and `-v` flags.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct HeaderFlags {
    /// Never print the names of the files
    #[arg(short, long, visible_alias = "silent", overrides_with = "verbose")]
    quiet: bool,
    /// Print the name even of a single file
    #[arg(short, long)]
    verbose: bool,
}

/// Prints `==> FILE <==` whenever the output changes to another file.
pub struct Headers {
    is_on: bool,
    last: Option<usize>,
}

impl Headers {
    /// Decides whether an output of this many files has headers.
    pub fn new(flags: HeaderFlags, files: usize) -> Headers {
        Headers {
            is_on: flags.verbose || (files > 1 && !flags.quiet),
            last: None,
        }
    }

    /// Announces output from the operand with this index.
    ///
    /// # Errors
    /// Standard output cannot be written.
    pub fn show(&mut self, context: &Context, index: usize, path: &RemotePath) -> Result<()> {
        let gap: &[u8] = match self.last.replace(index) {
            last if !self.is_on || last == Some(index) => return Ok(()),
            Some(_) => b"\n",
            None => b"",
        };
        context.print_bytes(&[gap, b"==> ", &context.name(path.bytes()), b" <==\n"].concat())
    }
}
