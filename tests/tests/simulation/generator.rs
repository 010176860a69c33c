//! Chooses the clients' next steps.
//!
//! It looks into the shards' states, so most steps can succeed. It also sees the halves of transactions that are being
//! committed, and aims other steps at exactly those.

use crate::model::{Name, Place, Step, Tag};
use crate::world::{World, lock};
use quarry_common::ids::{InodeId, Version};
use quarry_common::wire::meta::{FileKind, RenameMode};
use quarry_metaserver::kv::{Family, read_all};
use quarry_metaserver::state::keys;
use quarry_metaserver::state::records::{DentryRecord, Record};
use quarry_metaserver::state::undelete::RemovedRecord;

const NAMES: [Name; 5] = ['a', 'b', 'c', 'd', 'e'];

#[derive(Clone, Copy)]
pub struct Entry {
    pub dir: InodeId,
    pub name: Name,
    pub inode: InodeId,
    pub is_directory: bool,
}

/// The entries of all shards at one moment.
pub struct Generator<'a> {
    world: &'a World,
    entries: Vec<Entry>,
    /// Whether places are given by path.
    pub uses_paths: bool,
}

impl<'a> Generator<'a> {
    pub fn new(world: &'a World) -> Generator<'a> {
        let mut entries = Vec::new();
        for group in &world.groups {
            let read = |key: &[u8], value: &[u8]| {
                let (dir, name) = keys::parse_dentry(key)?;
                let record = DentryRecord::from_bytes(value)?;
                Ok((name.len() == 1).then(|| Entry {
                    dir,
                    name: name[0].into(),
                    inode: record.inode,
                    is_directory: record.kind == FileKind::Directory,
                }))
            };
            let found = read_all(&group.kv, Family::Dentries, &[], read).unwrap();
            entries.extend(found.into_iter().flatten());
        }
        Generator {
            world,
            entries,
            uses_paths: false,
        }
    }

    pub fn entry(&self) -> Option<Entry> {
        self.world.pick(&self.entries)
    }

    pub fn directory(&self) -> InodeId {
        let dirs = self.entries.iter().filter(|entry| entry.is_directory);
        let dirs: Vec<_> = dirs
            .map(|entry| entry.inode)
            .chain([InodeId::ROOT])
            .collect();
        self.world.pick(&dirs).unwrap_or(InodeId::ROOT)
    }

    pub fn name(&self) -> Name {
        NAMES[self.world.number(0..NAMES.len() as u64) as usize]
    }

    /// `None` if a path is wanted and a transaction in progress leaves none.
    pub fn place(&self, dir: InodeId, name: Name) -> Option<Place> {
        if !self.uses_paths {
            return Some(Place::In(dir, name));
        }
        let (mut names, mut at) = (vec![name], dir);
        while at != InodeId::ROOT {
            let entry = self.entries.iter().find(|entry| entry.inode == at);
            let entry = entry.filter(|_| names.len() <= self.entries.len())?;
            names.insert(0, entry.name);
            at = entry.dir;
        }
        Some(Place::Path(names))
    }

    pub fn any_place(&self) -> Option<Place> {
        self.place(self.directory(), self.name())
    }

    pub fn used_place(&self) -> Option<Place> {
        let entry = self.entry()?;
        self.place(entry.dir, entry.name)
    }

    /// A step that creates, removes or moves a name. `number` makes the tag of a new file or directory.
    pub fn step(&self, number: u16) -> Option<Step> {
        let world = self.world;
        match world.number(0..100) {
            0..17 => Some(Step::Create(self.any_place()?, Tag::new(number, true))),
            17..35 => Some(Step::Create(self.any_place()?, Tag::new(number, false))),
            35..42 => Some(Step::Create(self.used_place()?, Tag::new(number, false))),
            42..57 => {
                let entry = self.entry()?;
                let place = self.place(entry.dir, entry.name)?;
                Some(match entry.is_directory {
                    true => Step::Rmdir(place),
                    false => Step::Unlink(place),
                })
            }
            kind => {
                let (to, mode) = match kind {
                    57..66 if !self.uses_paths => (self.used_place()?, RenameMode::Exchange),
                    66..72 if !self.uses_paths => (self.any_place()?, RenameMode::NoReplace),
                    72..80 => (self.used_place()?, RenameMode::Replace),
                    _ => (self.any_place()?, RenameMode::Replace),
                };
                let from = self.used_place().filter(|from| *from != to)?;
                Some(Step::Rename(from, to, mode))
            }
        }
    }

    /// A name that can be undeleted, with the version of its removal.
    pub fn removed(&self) -> Option<(Entry, Version)> {
        let mut all = Vec::new();
        for group in &self.world.groups {
            let read = |key: &[u8], value: &[u8]| {
                let (dir, name, at) = keys::parse_removed(key)?;
                let inode = RemovedRecord::from_bytes(value)?.inode;
                let entry = Entry {
                    dir,
                    name: name[0].into(),
                    inode,
                    is_directory: lock(&self.world.tags)[&inode].is_directory(),
                };
                Ok((name.len() == 1).then_some((entry, at)))
            };
            let found = read_all(&group.kv, Family::Removed, &[], read).unwrap();
            all.extend(found.into_iter().flatten());
        }
        self.world.pick(&all)
    }
}
