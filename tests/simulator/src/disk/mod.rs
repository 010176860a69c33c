//! File systems in memory, which know what a power cut would leave.
//!
//! Each disk has a journal of its changes to directories. A sync commits it up to the last change that concerns the
//! synced inode, and a power cut undoes a random suffix of the rest.

mod contents;

use contents::Contents;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

pub type Node = Rc<RefCell<Inode>>;

#[derive(Clone, Default)]
pub struct Inode {
    pub number: u64,
    pub disk: usize,
    pub mode: u32,
    pub links: u32,
    pub created: u64,
    pub modified: u64,
    pub contents: Contents,
    pub entries: BTreeMap<Vec<u8>, Node>,
    /// For the top of a disk that can fill up: its size in blocks.
    capacity: Option<u64>,
    synced: Contents,
    /// The sequence numbers of the newest finished sync, and of the change that the next one commits.
    last_sync: u64,
    last_change: u64,
}

pub const BLOCK_LEN: u64 = 4_096;

pub fn blocks_for(len: usize) -> u64 {
    (len as u64).div_ceil(BLOCK_LEN)
}

impl Inode {
    /// The blocks of this inode and all below it. Holes count, so that a test can fill a disk cheaply.
    fn blocks(&self) -> u64 {
        let below = self.entries.values().map(|node| node.borrow().blocks());
        blocks_for(self.contents.len()) + below.sum::<u64>()
    }

    pub fn is_directory(&self) -> bool {
        self.mode & libc::S_IFMT == libc::S_IFDIR
    }
}

/// A name in a directory, and an inode for it.
pub struct Entry {
    pub directory: Node,
    pub name: Vec<u8>,
    pub node: Option<Node>,
}

impl Entry {
    /// Exchanges its inode with the directory's, so a second call undoes the first.
    fn swap(&mut self) {
        let entries = &mut self.directory.borrow_mut().entries;
        self.node
            .iter()
            .for_each(|node| node.borrow_mut().links += 1);
        self.node = match self.node.take() {
            Some(node) => entries.insert(self.name.clone(), node),
            None => entries.remove(&self.name),
        };
        self.node
            .iter()
            .for_each(|node| node.borrow_mut().links -= 1);
    }
}

/// A sync in progress. It covers only the writes that preceded it.
pub struct Sync {
    sequence: u64,
    inodes: Vec<(Node, Contents, u64)>,
}

struct Disk {
    top: Node,
    /// The uncommitted changes, with the entries that undo them.
    journal: Vec<(u64, Vec<Entry>)>,
}

/// All disks. The first is the root, and the others are mounted in it.
pub struct Files {
    disks: Vec<Disk>,
    sequence: u64,
}

impl Files {
    pub fn new() -> Files {
        let mut files = Files {
            disks: Vec::new(),
            sequence: 0,
        };
        let top = files.create(0, libc::S_IFDIR | 0o755);
        files.disks.push(Disk {
            top,
            journal: Vec::new(),
        });
        files.mount("tmp");
        files
    }

    pub fn root(&self) -> Node {
        Rc::clone(&self.disks[0].top)
    }

    pub fn set_capacity(&self, mount_point: &str, bytes: u64) {
        self.root().borrow().entries[mount_point.as_bytes()]
            .borrow_mut()
            .capacity = Some(bytes / BLOCK_LEN);
    }

    /// The total and the free blocks of an inode's disk, if that has a size.
    pub fn space(&self, node: &Node) -> Option<(u64, u64)> {
        let top = self.disks[node.borrow().disk].top.borrow();
        top.capacity
            .map(|total| (total, total.saturating_sub(top.blocks())))
    }

    /// Creates an inode, which the next change must link.
    pub fn create(&mut self, disk: usize, mode: u32) -> Node {
        self.sequence += 1;
        let (number, last_change) = (self.sequence, self.sequence + 1);
        Rc::new(RefCell::new(Inode {
            number,
            disk,
            mode,
            last_change,
            ..Inode::default()
        }))
    }

    pub fn mount(&mut self, name: &str) {
        let top = self.create(self.disks.len(), libc::S_IFDIR | 0o755);
        self.attach(
            name,
            Disk {
                top,
                journal: Vec::new(),
            },
        );
    }

    fn attach(&mut self, name: &str, disk: Disk) {
        Entry {
            directory: self.root(),
            name: name.into(),
            node: Some(Rc::clone(&disk.top)),
        }
        .swap();
        self.disks.push(disk);
    }

    /// Sets entries of one disk atomically.
    pub fn change(&mut self, mut entries: Vec<Entry>, now: u64) {
        self.sequence += 1;
        for entry in &mut entries {
            entry.swap();
            let mut directory = entry.directory.borrow_mut();
            (directory.last_change, directory.modified) = (self.sequence, now);
        }
        let disk = entries[0].directory.borrow().disk;
        self.disks[disk].journal.push((self.sequence, entries));
    }

    pub fn begin_sync(&mut self, node: &Node, whole_disk: bool) -> Sync {
        let first = if whole_disk { &self.disks[node.borrow().disk].top } else { node };
        let (mut left, mut inodes) = (vec![Rc::clone(first)], Vec::new());
        while let Some(node) = left.pop() {
            let inode = node.borrow();
            left.extend(inode.entries.values().take_while(|_| whole_disk).cloned());
            inodes.push((Rc::clone(&node), inode.contents.clone(), inode.last_change));
        }
        self.sequence += 1;
        Sync {
            sequence: self.sequence,
            inodes,
        }
    }

    pub fn finish_sync(&mut self, sync: Sync) {
        for (node, contents, last_change) in sync.inodes {
            let mut inode = node.borrow_mut();
            if inode.last_sync < sync.sequence {
                (inode.last_sync, inode.synced) = (sync.sequence, contents);
            }
            self.disks[inode.disk]
                .journal
                .retain(|(sequence, _)| *sequence > last_change);
        }
    }

    /// Mounts a copy of a disk under a new name. With a seed, the copy has suffered a power cut.
    pub fn remount(&mut self, former: &str, name: &str, power_cut: Option<u64>) {
        let top = Rc::clone(&self.root().borrow().entries[former.as_bytes()]);
        let mut journal = std::mem::take(&mut self.disks[top.borrow().disk].journal);
        let kept = power_cut.map_or(journal.len(), |seed| seed as usize % (journal.len() + 1));
        let mut lost: Vec<Entry> = journal
            .drain(kept..)
            .flat_map(|(_, entries)| entries)
            .collect();
        let mut copies = BTreeMap::new();
        let mut copy = |node: &Node| self.copy(&node.borrow(), power_cut, &mut copies);
        lost.iter_mut().rev().for_each(Entry::swap);
        let top = copy(&top);
        lost.iter_mut().for_each(Entry::swap);
        // After a kill, a later power cut can still undo these changes.
        journal.retain(|_| power_cut.is_none());
        for entry in journal.iter_mut().flat_map(|(_, entries)| entries) {
            (entry.directory, entry.node) =
                (copy(&entry.directory), entry.node.as_ref().map(&mut copy));
        }
        self.attach(name, Disk { top, journal });
    }

    fn copy(
        &self,
        inode: &Inode,
        power_cut: Option<u64>,
        copies: &mut BTreeMap<u64, Node>,
    ) -> Node {
        if let Some(linked) = copies.get(&inode.number) {
            return Rc::clone(linked);
        }
        let mut copy = Inode {
            disk: self.disks.len(),
            ..inode.clone()
        };
        if let Some(seed) = power_cut {
            // Each file has its own generator, because the lengths of RocksDB's text logs differ between runs.
            copy.synced.tear(
                &inode.contents,
                &mut SmallRng::seed_from_u64(seed ^ inode.number),
            );
            copy.contents = copy.synced.clone();
        }
        for (name, node) in &mut copy.entries {
            *node = self.copy(&inode.entries[name].borrow(), power_cut, copies);
        }
        Rc::clone(
            copies
                .entry(inode.number)
                .or_insert(Rc::new(RefCell::new(copy))),
        )
    }
}
