//! Async access to standard input, pipes and devices through a dedicated reader thread.

use super::pipeline::{UntilStopped, Whole};
use bytes::Bytes;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::mpsc;

/// Bytes per read.
const PIECE_LEN: usize = 256 << 10;

/// The number of pieces to read ahead.
const AHEAD: usize = 4;

/// Holes of up to this many bytes in total are read like data.
const SPARSE_LEN: u64 = 16 << 20;

/// A stream of input. A blocked read only blocks a detached thread, so Ctrl-C ends the command
/// immediately and the runtime still shuts down cleanly.
pub struct Input {
    pieces: mpsc::Receiver<io::Result<Bytes>>,
    held: Bytes,
}

/// Starts reading standard input, or the file, pipe or device at `path`, as a [`Whole`].
pub fn named_input(path: PathBuf) -> Input {
    start(move || Whole::open(&path))
}

/// Like [`named_input`], but reads [`UntilStopped`].
pub fn input_until_stopped(path: PathBuf) -> Input {
    start(move || UntilStopped::open(&path))
}

/// A failure of `open`, which may block, is the first read error.
fn start<R: Read>(open: impl FnOnce() -> io::Result<R> + Send + 'static) -> Input {
    let (sender, pieces) = mpsc::channel(AHEAD);
    std::thread::spawn(move || match open() {
        Ok(source) => read_all(source, &sender),
        Err(error) => drop(sender.blocking_send(Err(error))),
    });
    Input {
        pieces,
        held: Bytes::new(),
    }
}

/// Whether `path` names standard input. It cannot be opened by that name if it is a socket or another user's pipe.
pub fn is_standard_input(path: &Path) -> bool {
    let names = ["-", "/dev/stdin", "/dev/fd/0", "/proc/self/fd/0"];
    names.iter().any(|name| path.as_os_str() == *name)
}

/// Opens `path`, or duplicates standard input, if it is a regular file.
pub fn regular_input(path: &Path) -> Option<File> {
    let file = if is_standard_input(path) {
        File::from(io::stdin().as_fd().try_clone_to_owned().ok()?)
    } else if path.is_file() {
        File::open(path).ok()?
    } else {
        return None;
    };
    file.metadata().ok()?.is_file().then_some(file)
}

/// Whether `file` is positioned at its start and has long holes, so that it is better not read as a stream.
pub fn is_sparse(mut file: &File) -> bool {
    let holes = |meta: std::fs::Metadata| meta.len().saturating_sub(meta.blocks() * 512);
    file.metadata().is_ok_and(|meta| holes(meta) > SPARSE_LEN)
        && file.stream_position().is_ok_and(|at| at == 0)
}

/// Reads until end of input, the first error, or the receiver is dropped.
fn read_all(mut source: impl Read, pieces: &mpsc::Sender<io::Result<Bytes>>) {
    loop {
        let mut piece = vec![0; PIECE_LEN];
        let read = match source.read(&mut piece) {
            Ok(0) => return,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Ok(len) => {
                piece.truncate(len);
                Ok(Bytes::from(piece))
            }
            Err(error) => Err(error),
        };
        let failed = read.is_err();
        if pieces.blocking_send(read).is_err() || failed {
            return;
        }
    }
}

impl AsyncRead for Input {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.held.is_empty() {
            match ready!(self.pieces.poll_recv(context)) {
                Some(piece) => self.held = piece?,
                None => return Poll::Ready(Ok(())),
            }
        }
        let len = self.held.len().min(buffer.remaining());
        buffer.put_slice(&self.held.split_to(len));
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;

    /// Yields this many bytes and then fails.
    struct Broken(usize);

    impl Read for Broken {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let len = self.0.min(buffer.len());
            self.0 -= len;
            match len {
                0 => Err(io::Error::other("it broke")),
                len => Ok(len),
            }
        }
    }

    async fn read(source: impl Read + Send + 'static) -> (usize, io::Result<usize>) {
        let mut bytes = Vec::new();
        let ended = start(|| Ok(source)).read_to_end(&mut bytes).await;
        (bytes.len(), ended)
    }

    #[tokio::test]
    async fn read_error_is_not_end_of_input() {
        let (len, ended) = read(io::repeat(7).take(1_000_000)).await;
        assert_eq!((len, ended.unwrap()), (1_000_000, 1_000_000));
        let (len, ended) = read(Broken(1_000_000)).await;
        assert_eq!(len, 1_000_000);
        assert_eq!(ended.unwrap_err().to_string(), "it broke");
    }
}
