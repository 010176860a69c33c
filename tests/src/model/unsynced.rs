//! The contents that a killed mount may leave in open files: at each offset, the last synced byte or one written there
//! since.

use super::look::contents;
use super::side::Side;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

/// All versions of each open file since its last sync, oldest first, by local inode.
#[derive(Debug, Default)]
pub struct Unsynced(HashMap<u64, Vec<Vec<u8>>>);

/// The inode behind a handle of the local side.
pub fn inode(side: &Side, slot: usize) -> Option<u64> {
    let open = side.handles[slot].as_ref()?;
    open.file.metadata().ok().map(|meta| meta.ino())
}

impl Unsynced {
    /// Notes that a file was synced, so its earlier writes must survive.
    pub fn handle_sync(&mut self, inode: u64) {
        self.0.remove(&inode);
    }

    /// Records the contents of each open file after a call.
    pub fn note(&mut self, side: &Side) -> io::Result<()> {
        let mut open = HashMap::new();
        for handle in side.handles.iter().flatten() {
            let meta = handle.file.metadata()?;
            if !meta.is_file() || open.contains_key(&meta.ino()) {
                continue;
            }
            // The handle may be write-only.
            let file = File::open(format!("/proc/self/fd/{}", handle.file.as_raw_fd()))?;
            let bytes = contents(&file)?;
            let mut history = self.0.remove(&meta.ino()).unwrap_or_default();
            if history.last() != Some(&bytes) {
                history.push(bytes);
            }
            open.insert(meta.ino(), history);
        }
        // The other files were closed, which syncs them.
        self.0 = open;
        Ok(())
    }

    /// Whether a file has unsynced changes.
    pub fn is_open(&self, inode: u64) -> bool {
        self.0.get(&inode).is_some_and(|history| history.len() > 1)
    }

    /// Describes how a file's contents violate the rule, if they do.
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
