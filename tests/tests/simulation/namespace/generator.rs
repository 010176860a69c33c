//! Chooses the clients' next steps from what they have learned, so that most steps can succeed.
//!
//! It also aims steps and reads at the names of the latest steps, which may be in the middle of their commits. Its
//! entries may be outdated: only the tags take part in the checks.

use crate::namespace::model::{Name, Place, Step, Tag, Tags};
use crate::world::World;
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::wire::meta::{Attr, OpReply, RenameMode, Snapshot};
use std::collections::BTreeMap;
use std::sync::Arc;

const NAMES: [Name; 5] = ['a', 'b', 'c', 'd', 'e'];

/// The number of recently used names at which other calls are aimed.
const RECENT_MAX: usize = 5;

/// A directory and a name in it.
type Key = (InodeId, Name);

pub struct Generator {
    pub tags: Tags,
    pub entries: BTreeMap<Key, InodeId>,
    /// The snapshots that no client has tried to delete.
    pub snapshots: Vec<(u16, Snapshot)>,
    /// The directory in which a name was last removed or replaced.
    pub last_removal: Option<InodeId>,
    recent: Vec<Key>,
    created: u16,
    world: Arc<World>,
}

impl Generator {
    pub fn new(world: Arc<World>) -> Generator {
        Generator {
            tags: Tags::from([(InodeId::ROOT, Tag::ROOT)]),
            entries: BTreeMap::new(),
            snapshots: Vec::new(),
            last_removal: None,
            recent: Vec::new(),
            created: 0,
            world,
        }
    }

    /// Learns an inode's tag. Either is used twice only if a creation was lost or repeated.
    pub fn handle_attr(&mut self, attr: &Attr) {
        let (inode, tag) = (attr.inode, Tag(attr.mode));
        match self.tags.get(&inode) {
            Some(known) => assert_eq!(*known, tag, "inode {inode} was given out twice"),
            None => assert!(
                self.tags.values().all(|known| *known != tag),
                "{tag:?} was created twice"
            ),
        }
        self.tags.insert(inode, tag);
    }

    pub fn handle_entry(&mut self, dir: InodeId, name: Name, attr: &Attr) {
        self.handle_attr(attr);
        self.set((dir, name), Some(attr.inode));
    }

    /// Forgets the entries that a listing lacks, and returns its new names.
    pub fn handle_list(&mut self, dir: InodeId, listed: &[(Name, InodeId)]) -> Vec<Name> {
        self.entries
            .retain(|key, inode| key.0 != dir || listed.contains(&(key.1, *inode)));
        let names = listed.iter().map(|(name, _)| *name);
        names
            .filter(|name| !self.entries.contains_key(&(dir, *name)))
            .collect()
    }

    pub fn handle_done(&mut self, step: &Step, reply: &OpReply) {
        use Place::In;
        match (step, reply) {
            (&Step::Create(In(dir, name), _), OpReply::Attr(attr)) => {
                self.handle_entry(dir, name, attr)
            }
            (&(Step::Unlink(In(dir, name)) | Step::Rmdir(In(dir, name))), _) => {
                self.set((dir, name), None)
            }
            (&Step::Undelete(inode, In(dir, name)), _) => self.set((dir, name), Some(inode)),
            (&Step::Rename(In(from, from_name), In(to, to_name), mode), _) => {
                let moved = self.entries.remove(&(from, from_name));
                if mode == RenameMode::Exchange {
                    let other = self.entries.remove(&(to, to_name));
                    self.set((from, from_name), other);
                }
                self.set((to, to_name), moved);
            }
            _ => {}
        }
    }

    fn set(&mut self, key: Key, inode: Option<InodeId>) {
        self.entries.retain(|_, other| Some(*other) != inode);
        if self.entries.remove(&key).is_some() {
            self.last_removal = Some(key.0);
        }
        self.entries.extend(inode.map(|inode| (key, inode)));
    }

    pub fn shard(&self) -> ShardId {
        ShardId(self.world.number(0..self.world.cluster.shape.shards.into()) as u32)
    }

    pub fn inode(&self) -> Option<InodeId> {
        self.entries.get(&self.used_key()).copied()
    }

    fn any_key(&self) -> Key {
        let dirs = self
            .entries
            .values()
            .copied()
            .filter(|inode| self.tags[inode].is_directory());
        let dirs: Vec<_> = dirs.chain([InodeId::ROOT]).collect();
        (
            self.world.pick(&dirs).unwrap(),
            self.world.pick(&NAMES).unwrap(),
        )
    }

    fn used_key(&self) -> Key {
        let keys = if self.world.chance(20) {
            self.recent.clone()
        } else {
            self.entries.keys().copied().collect()
        };
        self.world.pick(&keys).unwrap_or_else(|| self.any_key())
    }

    /// A name that is worth reading.
    pub fn read_key(&self) -> Key {
        let recent = self
            .world
            .pick(&self.recent)
            .filter(|_| self.world.chance(50));
        recent.unwrap_or_else(|| self.used_key())
    }

    fn aim_at(&mut self, key: Key) -> Place {
        self.recent.insert(0, key);
        self.recent.truncate(RECENT_MAX);
        Place::In(key.0, key.1)
    }

    pub fn any_place(&mut self) -> Place {
        self.aim_at(self.any_key())
    }

    fn create(&mut self, key: Key, is_directory: bool) -> Option<Step> {
        self.created += 1;
        Some(Step::Create(
            self.aim_at(key),
            Tag::new(self.created, is_directory)?,
        ))
    }

    pub fn mkdir(&mut self) -> Option<Step> {
        self.create(self.any_key(), true)
    }

    /// A step that creates, removes or moves a name. Transactions have no `rename_modes`.
    pub fn step(&mut self, rename_modes: bool) -> Option<Step> {
        let used = self.used_key();
        match self.world.number(0..100) {
            0..14 => self.mkdir(),
            14..31 => self.create(self.any_key(), false),
            31..38 => self.create(used, false),
            38..57 => Some(
                if self
                    .entries
                    .get(&used)
                    .is_some_and(|inode| self.tags[inode].is_directory())
                {
                    Step::Rmdir(self.aim_at(used))
                } else {
                    Step::Unlink(self.aim_at(used))
                },
            ),
            kind => {
                let (to, mode) = match kind {
                    57..66 if rename_modes => (self.used_key(), RenameMode::Exchange),
                    66..72 if rename_modes => (self.any_key(), RenameMode::NoReplace),
                    72..80 => (self.used_key(), RenameMode::Replace),
                    _ => (self.any_key(), RenameMode::Replace),
                };
                (used != to).then(|| Step::Rename(self.aim_at(used), self.aim_at(to), mode))
            }
        }
    }

    /// Rewrites a step to use paths, if they are known.
    pub fn by_path(&self, step: &Step) -> Option<Step> {
        Some(match step {
            Step::Create(place, tag) => Step::Create(self.path(place)?, *tag),
            Step::Unlink(place) => Step::Unlink(self.path(place)?),
            Step::Rmdir(place) => Step::Rmdir(self.path(place)?),
            Step::Rename(from, to, mode) => Step::Rename(self.path(from)?, self.path(to)?, *mode),
            Step::Undelete(..) | Step::SetOwner(..) | Step::DeleteSnapshot(..) => return None,
        })
    }

    fn path(&self, place: &Place) -> Option<Place> {
        let Place::In(mut at, name) = *place else {
            return Some(place.clone());
        };
        let mut names = vec![name];
        while at != InodeId::ROOT {
            let entry = self.entries.iter().find(|(_, inode)| **inode == at);
            let (&(dir, name), _) = entry.filter(|_| names.len() <= self.entries.len())?;
            names.insert(0, name);
            at = dir;
        }
        Some(Place::Path(names))
    }
}
