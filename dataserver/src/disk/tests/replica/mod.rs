//! Tests of the disk operations that repair uses.

mod copies;
mod crashes;
mod groups;
mod verify;

use super::*;

fn name_of(chunk: u64) -> ChunkName {
    ChunkName {
        pool: POOL,
        chunk: ChunkId(chunk),
    }
}

async fn copy(disk: &Disk, chunk: u64, data: &Bytes) -> Result<()> {
    let mut writer = disk.create_copy(POOL, ChunkId(chunk), data.len() as u32)?;
    let (mut at, mut rest) = (0, data.clone());
    while !rest.is_empty() {
        let frame = rest.split_to(rest.len().min(FRAME_LEN_MAX));
        let crcs = frame_crcs(at, &frame);
        at += frame.len();
        writer.append(vec![frame], &crcs).await?;
    }
    writer.seal(data.len() as u32, Crc::of(data)).await
}

fn copies_left(dir: &TempDir) -> usize {
    let mut left = 0;
    for folder in fs::read_dir(dir.path().join("chunks")).unwrap() {
        for item in fs::read_dir(folder.unwrap().path()).unwrap() {
            let name = item.unwrap().file_name();
            left += usize::from(name.to_str().unwrap().ends_with(shared::COPY_SUFFIX));
        }
    }
    left
}

/// Simulates a hung file with a FIFO. Opening it for reading blocks until `end`, and the read then fails.
struct Hanging {
    path: PathBuf,
    kept: PathBuf,
    fifo: PathBuf,
}

impl Hanging {
    fn at(dir: &TempDir, path: &Path) -> Hanging {
        use rustix::fs::{CWD, FileType, Mode, mknodat};
        let (kept, fifo) = (dir.path().join("kept"), dir.path().join("fifo"));
        fs::rename(path, &kept).unwrap();
        mknodat(CWD, &fifo, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).unwrap();
        fs::hard_link(&fifo, path).unwrap();
        let path = path.to_path_buf();
        Hanging { path, kept, fifo }
    }

    /// Restores the file. Readers that were blocked on opening it get an error.
    fn end(self) {
        fs::rename(&self.kept, &self.path).unwrap();
        // Opening a FIFO for both reading and writing does not block, and wakes the blocked readers.
        let opened = fs::File::options().read(true).write(true).open(&self.fifo);
        drop(opened.unwrap());
    }
}
