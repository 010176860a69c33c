//! `quarry append`: appends a stream to a file in atomic pieces.

use crate::context::Context;
use crate::os::stdin::standard_input;
use crate::os::umask::new_mode;
use crate::parse::path::{RemotePath, escaped, local};
use anyhow::{Context as _, Result};
use bytes::{Bytes, BytesMut};
use quarry_client::{File, OpenOptions};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::io::{AsyncRead, AsyncReadExt};

/// Maximum size of one atomic append, in bytes.
const PIECE_LEN: usize = 16 << 20;

/// Append standard input or a local file to a file in the cluster
///
/// The file is created if it does not exist. Data is appended in pieces of up to 16
/// MiB. Each piece is atomic, even when other clients append to the same file.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Append {
    /// File in the cluster to append to
    file: OsString,
    /// Local file to read, or '-' for standard input
    #[arg(default_value = "-", value_name = "LOCAL")]
    local: OsString,
}

impl Append {
    /// Runs the command.
    ///
    /// # Errors
    /// The local file cannot be read, or a request fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let path = RemotePath::parse(&self.file)?;
        let (mut input, name): (Box<dyn AsyncRead + Unpin>, String) = match self.local.as_bytes() {
            b"-" => (Box::new(standard_input()), "standard input".to_owned()),
            name => {
                let file = tokio::fs::File::open(local(&self.local)?).await;
                (Box::new(file.context(escaped(name))?), escaped(name))
            }
        };
        let appended = AtomicU64::new(0);
        let done = context
            .with_client(async |client| {
                let options = OpenOptions {
                    write: true,
                    append: true,
                    create: true,
                    mode: new_mode(0o666),
                    ..OpenOptions::default()
                };
                // Read first, so that unreadable input does not leave an empty file behind.
                let mut begun = BytesMut::new();
                input
                    .read_buf(&mut begun)
                    .await
                    .with_context(|| name.clone())?;
                let mut file = client.open(path.bytes(), options).await?;
                let mut input = begun.as_ref().chain(input);
                append_all(&mut file, &mut input, &name, &appended).await?;
                Ok(file.close().await?)
            })
            .await;
        // The user needs the byte count to resume.
        done.map_err(|error| match appended.into_inner() {
            0 => error,
            appended => error.context(format!(
                "stopped after appending {appended} bytes, which remain in the file"
            )),
        })
    }
}

/// Appends the whole input piece by piece, adding each piece's length to `appended`.
async fn append_all(
    file: &mut File,
    input: &mut (impl AsyncRead + Unpin),
    name: &str,
    appended: &AtomicU64,
) -> Result<()> {
    loop {
        let piece = read_piece(input).await.with_context(|| name.to_owned())?;
        if piece.is_empty() {
            return Ok(());
        }
        let len = piece.len() as u64;
        file.append(piece).await?;
        appended.fetch_add(len, Ordering::Relaxed);
    }
}

/// Reads one full piece, or less at the end of the input.
async fn read_piece(input: &mut (impl AsyncRead + Unpin)) -> std::io::Result<Bytes> {
    let mut piece = BytesMut::new();
    let mut limited = input.take(PIECE_LEN as u64);
    while limited.read_buf(&mut piece).await? > 0 {}
    Ok(piece.freeze())
}
