//! Sends frames from the page cache to an unencrypted TCP connection without copying them.

use super::Readable;
use crate::disk::{Disk, Run};
use quarry_common::Result;
use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, PoolId};
use quarry_common::limits::BLOCK_LEN;
use quarry_common::net::tcp::{self, TcpSender};
use quarry_common::wire::data::frame;
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::sync::{Arc, LazyLock};
use tokio::io::Interest;

/// Sending a file here reads it into the page cache and copies nothing.
static NULL: LazyLock<Option<File>> =
    LazyLock::new(|| File::options().write(true).open("/dev/null").ok());

/// Whole blocks of a chunk file that were just read into the page cache.
pub(super) struct FileFrame {
    /// The offset in the chunk.
    pub offset: u32,
    pub len: u32,
    pub chunk_len: u32,
    crcs: Vec<Crc>,
    file: Arc<File>,
    runs: VecDeque<Run>,
}

impl FileFrame {
    /// Loads the blocks that cover `len` bytes from `offset`, which starts a block.
    ///
    /// Returns `None` if the chunk is open or small, and after any failure, which an ordinary read then reports.
    ///
    /// # Errors
    /// `Overloaded` if the disk hangs.
    pub async fn load(readable: &Readable<'_>, offset: u32, len: u32) -> Result<Option<FileFrame>> {
        let node = readable.node;
        let name = (readable.pool, readable.chunk);
        node.pace.note_client();
        let load = move |disk: &Disk| Ok(FileFrame::load_blocking(disk, name, offset, len));
        let frame = node.turns.take(&readable.disk, load).await?;
        if let Some(frame) = &frame {
            readable.count(frame.len as usize);
        }
        Ok(frame)
    }

    fn load_blocking(
        disk: &Disk,
        (pool, chunk): (PoolId, ChunkId),
        offset: u32,
        len: u32,
    ) -> Option<FileFrame> {
        let _io = disk.watchdog().begin();
        let layout = disk.layout(pool, chunk).ok()??;
        let end = offset.checked_add(len).filter(|end| *end <= layout.len)?;
        let end = end.next_multiple_of(BLOCK_LEN as u32).min(layout.len);
        let blocks = offset as usize / BLOCK_LEN..(end as usize).div_ceil(BLOCK_LEN);
        let runs = runs_between(&layout.runs, offset, end);
        let file = disk.open_file(pool, chunk).ok()?;
        // The reply must follow the disk read: the client hedges only while it waits for the reply, and only the reply
        // can carry an error.
        send_runs(NULL.as_ref()?, &file, &mut runs.clone()).ok()?;
        Some(FileFrame {
            offset,
            len: end - offset,
            chunk_len: layout.len,
            crcs: layout.crcs.get(blocks)?.to_vec(),
            file: Arc::new(file),
            runs,
        })
    }

    /// Sends the frame. No thread waits for the client.
    ///
    /// # Errors
    /// `Disconnected` if the connection or the file fails; `Overloaded` if the disk hangs.
    pub async fn send(&self, readable: &Readable<'_>, sender: &mut TcpSender) -> Result<()> {
        let prefix = frame::data_prefix(self.offset, self.len, &self.crcs);
        let socket = sender.send_prefix(&prefix).await?;
        let mut runs = self.runs.clone();
        while !runs.is_empty() {
            socket.writable().await.map_err(tcp::failed)?;
            let socket = Arc::clone(&socket);
            let file = Arc::clone(&self.file);
            // This counts as disk work, because the pages may have been evicted again.
            let send = move |_: &Disk| {
                let send = || send_runs(&*socket, &file, &mut runs);
                match socket.try_io(Interest::WRITABLE, send) {
                    Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                        Err(tcp::failed(error))
                    }
                    _ => Ok(runs),
                }
            };
            runs = readable.node.turns.take(&readable.disk, send).await?;
        }
        Ok(())
    }
}

/// The parts of a chunk's runs that hold its bytes `from..to`.
fn runs_between(runs: &[Run], from: u32, to: u32) -> VecDeque<Run> {
    let mut parts = VecDeque::new();
    let mut run_at = 0;
    for run in runs {
        let start = from.max(run_at);
        let end = to.min(run_at + run.len);
        if start < end {
            parts.push_back(Run {
                file_at: run.file_at + u64::from(start - run_at),
                len: end - start,
            });
        }
        run_at += run.len;
    }
    parts
}

/// Sends the runs of `file`, and removes the sent bytes from `runs`, even on failure.
fn send_runs(to: impl AsFd, file: &File, runs: &mut VecDeque<Run>) -> io::Result<()> {
    while let Some(run) = runs.front_mut() {
        let mut at = run.file_at;
        let sent = match rustix::fs::sendfile(&to, file, Some(&mut at), run.len as usize) {
            Ok(0) => return Err(io::Error::other("the chunk file is truncated")),
            Err(rustix::io::Errno::INTR) => 0,
            sent => sent?,
        };
        run.file_at += sent as u64;
        run.len -= sent as u32;
        if run.len == 0 {
            runs.pop_front();
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_cut_out_of_the_runs() {
        let run = |file_at, len| Run { file_at, len };
        let runs = [run(1_000, 100), run(5_000, 50), run(9_000, 200)];
        assert_eq!(runs_between(&runs, 0, 350), runs);
        assert_eq!(runs_between(&runs, 100, 150), [run(5_000, 50)]);
        assert_eq!(
            runs_between(&runs, 90, 160),
            [run(1_090, 10), run(5_000, 50), run(9_000, 10)]
        );
    }
}
