//! `quarry append`: appends a stream to a file in atomic pieces.

use crate::context::Context;
use crate::files::batches::{Batches, PIECE_LEN};
use crate::os::stdin::{input_until_stopped, is_sparse, regular_input};
use crate::os::umask::new_mode;
use crate::parse::local::destination;
use crate::parse::path::{RemotePath, escaped};
use anyhow::{Context as _, Result, bail};
use bytes::BytesMut;
use quarry_client::local::{LocalFile, origin_of_file};
use quarry_client::{Client, File, OpenOptions, Piece, Source};
use quarry_common::wire::meta::Op;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How long storing the rest of a pipe may take after a signal. It covers a change of leader.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Append standard input or a local file to a file in the cluster
///
/// The file is created if it does not exist. Data is appended in pieces of up to 16
/// MiB. Each piece is atomic, even when other clients append to the same file, and
/// ends with a complete line if it has one.
///
/// Lines from a pipe are stored within about a second. After SIGTERM, SIGHUP or
/// Ctrl-C, the rest of the pipe is stored before the command exits.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Append {
    /// File in the cluster to append to
    file: OsString,
    /// Local file, pipe or device to read, or '-' for standard input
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
        let local = Path::new(&self.local);
        let name = match self.local.as_bytes() {
            b"-" => "standard input".to_owned(),
            name => {
                let found = destination(&self.local)?.metadata();
                found.with_context(|| escaped(name))?;
                escaped(name)
            }
        };
        let regular = regular_input(local);
        let appended = AtomicU64::new(0);
        // Unlike a file, a stream cannot be read again.
        let is_stream = regular.is_none();
        let grace = if is_stream { STOP_TIMEOUT } else { Duration::ZERO };
        let done = context
            .with_client_and_grace(grace, async |client| {
                if let Some(input) = &regular {
                    check_is_other(client, input, &name, &path).await?;
                }
                let options = OpenOptions {
                    write: true,
                    append: true,
                    create: true,
                    mode: new_mode(0o666),
                    ..OpenOptions::default()
                };
                if let Some(input) = regular.filter(is_sparse) {
                    let mut input = LocalFile::start(local, || Ok(input), false, None)
                        .await?
                        .file;
                    let mut file = client.open(path.bytes(), options).await?;
                    append_sparse(client, &mut file, &mut input, &appended).await?;
                    file.close().await?;
                    return Ok(input.finish()?);
                }
                // Read first, so that unreadable input does not leave an empty file behind.
                let input = Batches::start(input_until_stopped(local.to_path_buf()), is_stream);
                let mut input = input.await.with_context(|| name.clone())?;
                let mut file = client.open(path.bytes(), options).await?;
                while let Some(piece) = input.next().await.with_context(|| name.clone())? {
                    let len = piece.len() as u64;
                    file.append(piece).await?;
                    appended.fetch_add(len, Ordering::Relaxed);
                }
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

/// Refuses to append a file to itself by way of a mount, which would never reach the end of the input.
async fn check_is_other(
    client: &Client,
    input: &std::fs::File,
    name: &str,
    path: &RemotePath,
) -> Result<()> {
    if let Some((cluster, inode)) = origin_of_file(input)
        && cluster == client.file().cluster
        && (client.stat(path.bytes()).await).is_ok_and(|there| there.inode == inode)
    {
        bail!(
            "{name}: is the same file as {}: cannot append a file to itself; append a copy of it",
            path.shown()
        );
    }
    Ok(())
}

/// Appends a sparse file, whose holes stay holes, adding each piece's length to `appended`.
async fn append_sparse(
    client: &Client,
    file: &mut File,
    mut input: &mut LocalFile,
    appended: &AtomicU64,
) -> Result<()> {
    let inode = file.stat().await?.inode;
    let mut data = BytesMut::new();
    loop {
        let piece = input.next().await?;
        let fits =
            matches!(&piece, Some(Piece::Data(more)) if data.len() + more.len() <= PIECE_LEN);
        if !fits && !data.is_empty() {
            let len = data.len() as u64;
            file.append(data.split().freeze()).await?;
            appended.fetch_add(len, Ordering::Relaxed);
        }
        match piece {
            None => return Ok(()),
            Some(Piece::Data(more)) => data.extend_from_slice(&more),
            Some(Piece::Zeros(len)) => {
                let hole = Op::Append {
                    inode,
                    extents: Vec::new(),
                    receipts: Vec::new(),
                    len,
                };
                client.mutate(hole).await?;
                appended.fetch_add(len, Ordering::Relaxed);
            }
        }
    }
}
