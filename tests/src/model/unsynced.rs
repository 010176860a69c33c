//! The contents that a killed mount may leave in open files: at each offset, the last synced byte or one written there
//! since.

use super::look::contents;
use super::side::Side;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

/// The contents that open files had since they were synced last, the oldest first, by the local side's inodes.
#[derive(Debug, Default)]
pub struct Unsynced(HashMap<u64, Vec<Vec<u8>>>);

/// The inode behind a handle of the local side.
pub fn inode(side: &Side, slot: usize) -> Option<u64> {
    let open = side.handles[slot].as_ref()?;
    open.file.metadata().ok().map(|meta| meta.ino())
}

impl Unsynced {
    /// A file was synced: all that was written before is to be there.
    pub fn handle_sync(&mut self, inode: u64) {
        self.0.remove(&inode);
    }

    /// A call was made: notes what is in each open file.
    pub fn note(&mut self, side: &Side) -> io::Result<()> {
        let mut open = HashMap::new();
        for handle in side.handles.iter().flatten() {
            let meta = handle.file.metadata()?;
            if !meta.is_file() || open.contains_key(&meta.ino()) {
                continue;
            }
            // It may be open for writing alone.
            let file = File::open(format!("/proc/self/fd/{}", handle.file.as_raw_fd()))?;
            let bytes = contents(&file)?;
            let mut history = self.0.remove(&meta.ino()).unwrap_or_default();
            if history.last() != Some(&bytes) {
                history.push(bytes);
            }
            open.insert(meta.ino(), history);
        }
        // What nobody has open was closed, which syncs it.
        self.0 = open;
        Ok(())
    }

    /// Whether a file need not be what it was.
    pub fn is_open(&self, inode: u64) -> bool {
        self.0.get(&inode).is_some_and(|history| history.len() > 1)
    }

    /// What is wrong with what was found of a file, if anything.
    pub fn fault(&self, inode: u64, found: &[u8]) -> Option<String> {
        fault(self.0.get(&inode)?, found)
    }
}

fn fault(history: &[Vec<u8>], found: &[u8]) -> Option<String> {
    let lens = || history.iter().map(Vec::len);
    let (least, most) = (lens().min()?, lens().max()?);
    if !(least..=most).contains(&found.len()) {
        return Some(format!(
            "{} bytes, and it had {least} to {most}",
            found.len()
        ));
    }
    let allows = |at: usize, byte: u8| {
        let mut values = history
            .iter()
            .map(|bytes| bytes.get(at).copied().unwrap_or(0));
        values.any(|value| value == byte)
    };
    let at = found
        .iter()
        .enumerate()
        .position(|(at, byte)| !allows(at, *byte))?;
    let was: Vec<_> = history.iter().map(|bytes| bytes.get(at)).collect();
    Some(format!(
        "{} at {at}, and it was {was:?} since the last sync",
        found[at]
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_place_is_old_or_new() {
        let history = [vec![1, 1, 1], vec![1, 2, 2, 2], vec![3, 2, 2, 2, 0, 5]];
        for good in [
            &[1, 1, 1][..],
            &[3, 1, 2, 0],
            &[1, 2, 1, 2, 0, 5],
            &[3, 2, 2, 2, 0, 0],
        ] {
            assert_eq!(fault(&history, good), None, "{good:?}");
        }
        for bad in [
            &[1, 1][..],
            &[2, 1, 1],
            &[1, 1, 1, 1],
            &[1, 1, 1, 2, 5, 5],
            &[3, 2, 2, 2, 0, 5, 0],
        ] {
            assert!(fault(&history, bad).is_some(), "{bad:?}");
        }
    }
}
