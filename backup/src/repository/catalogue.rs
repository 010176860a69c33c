//! The catalogue of packs and the blobs in them.
//!
//! The store's listing decides which packs exist. Indexes only avoid reading the blob list at the end of each pack, so
//! a missing or damaged index costs time but no data, and the packs of a killed run are found without one.

use super::{AT_ONCE, DAMAGED, INDEX, PACKS, Repository, each, failed_task, is_damage, is_full};
use crate::format::ids::{BackupId, BlobId, PackId};
use crate::format::pack::{self, HEAD_LEN, SLOT_LEN_MAX, SLOTS_FULL, Slot};
use crate::format::record;
use bytes::Bytes;
use quarry_common::error::{Code, Error, Result};
use quarry_common::time::Nanos;
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

#[allow(deprecated)]
pub use crate::deprecated::Place;

/// The version of an index.
const INDEX_VERSION: u8 = 1;

/// The version of a list of damaged blobs.
const DAMAGED_VERSION: u8 = 1;

/// Name of the object that lists lost blobs.
const LOST: &str = "lost";

/// An index object is full at this many blobs.
const BLOBS_FULL: usize = 50_000;

const _: () = assert!((BLOBS_FULL + SLOTS_FULL) * (SLOT_LEN_MAX + 1) < record::LEN_MAX);

/// The end of a pack that is read first: the list of most packs.
const TAIL_LEN: u64 = 64 << 10;

/// A pack as an index has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Indexed {
    /// The pack's id.
    pub id: PackId,
    /// Its length.
    pub len: u64,
    /// Its blobs.
    pub slots: Vec<Slot>,
}

/// A pack that exists in the store.
#[derive(Clone, Debug)]
pub struct Pack {
    /// The pack's id.
    pub id: PackId,
    /// Its length, as it should be.
    pub len: u64,
    /// When it was stored, by the clock of the store.
    pub stored: Nanos,
    /// Its blobs.
    pub slots: Vec<Slot>,
    /// Its known damage.
    pub damage: Option<Damage>,
}

/// The damage to a pack.
#[derive(Clone, Debug)]
pub struct Damage {
    /// In words.
    pub why: String,
    /// Its blobs that cannot be read.
    pub bad: HashSet<BlobId>,
}

impl Damage {
    /// Describes the damaged blobs `bad` of a pack with `count` blobs.
    pub fn new(bad: HashSet<BlobId>, count: usize) -> Damage {
        let why = match (bad.len(), count) {
            (_, 0) => "is damaged and its contents are unknown".to_owned(),
            (0, _) => "is damaged, but all its blobs are intact".to_owned(),
            (bad, _) => format!("{bad} of its {count} blobs are damaged"),
        };
        Damage { why, bad }
    }
}

impl Pack {
    /// One that an index names, as it was found.
    fn new(indexed: Indexed, found_len: u64, stored: Nanos) -> Pack {
        let damage = (found_len != indexed.len).then(|| {
            let mut end = HEAD_LEN;
            let cut_off = indexed.slots.iter().filter(|slot| {
                end += u64::from(slot.stored_len);
                end > found_len
            });
            Damage {
                why: format!("has {found_len} bytes, expected {}", indexed.len),
                bad: cut_off.map(|slot| slot.id).collect(),
            }
        });
        Pack {
            id: indexed.id,
            len: indexed.len,
            stored,
            slots: indexed.slots,
            damage,
        }
    }
}

/// The packs and indexes of a repository, and their known damage.
#[derive(Default)]
pub struct Catalogue {
    /// All packs, in the order in which they were stored.
    pub packs: Vec<Pack>,
    /// Indexed packs that do not exist, because they were lost or just deleted.
    pub missing: HashMap<PackId, Indexed>,
    /// Blobs that some backup needed, and that the last prune did not find.
    pub lost: Vec<BlobId>,
    /// All indexes that can be read.
    pub indexes: Vec<String>,
    /// Those that cannot. They cost nothing but time.
    pub damaged_indexes: Vec<(String, Error)>,
}

impl Catalogue {
    /// Looks at all packs.
    ///
    /// # Errors
    /// Store errors.
    pub async fn load(repository: &Arc<Repository>) -> Result<Catalogue> {
        // Packs first: an index that is written meanwhile has packs that are not seen, and harms nobody.
        let objects = repository.store.list(PACKS).await?;
        let mut there: HashMap<PackId, (u64, Nanos)> = objects
            .iter()
            .filter_map(|object| {
                let id = PackId::parse(&object.name)?;
                Some((id, (object.len, object.modified)))
            })
            .collect();
        let mut catalogue = Catalogue::default();
        for (name, read) in indexes(repository).await? {
            let indexed = match read {
                Ok(indexed) => indexed,
                Err(error) => {
                    catalogue.damaged_indexes.push((name, error));
                    continue;
                }
            };
            catalogue.indexes.push(name);
            for indexed in indexed {
                match there.remove(&indexed.id) {
                    Some((len, stored)) => {
                        catalogue.packs.push(Pack::new(indexed, len, stored));
                    }
                    None => drop(catalogue.missing.insert(indexed.id, indexed)),
                }
            }
        }
        // Two indexes may name a pack, while they are merged.
        for pack in &catalogue.packs {
            catalogue.missing.remove(&pack.id);
        }
        let read = each(there, AT_ONCE, |(id, (len, stored))| {
            let repository = repository.clone();
            async move {
                let (slots, damage) = match read_list(&repository, id, len).await {
                    Ok(slots) => (slots, None),
                    Err(error) if is_damage(&error) => {
                        let (why, bad) = (error.text, HashSet::new());
                        (Vec::new(), Some(Damage { why, bad }))
                    }
                    // A prune has removed it just now.
                    Err(error) if error.code == Code::NotFound => return Ok(None),
                    Err(error) => return Err(error),
                };
                Ok(Some(Pack {
                    id,
                    len,
                    stored,
                    slots,
                    damage,
                }))
            }
        });
        catalogue.packs.extend(read.await?.into_iter().flatten());
        let (mut marks, lost) = marks(repository).await?;
        catalogue.lost = lost;
        for pack in &mut catalogue.packs {
            if let Some(bad) = marks.remove(&pack.id) {
                pack.damage = Some(Damage::new(bad, pack.slots.len()));
            }
        }
        catalogue
            .packs
            .sort_unstable_by_key(|pack| (pack.stored, pack.id));
        Ok(catalogue)
    }

    /// Whether every blob known to be damaged or lost has an intact copy. `index` must come from this catalogue.
    pub fn is_whole(&self, index: &Index) -> bool {
        let missing = self.missing.values().flat_map(|pack| &pack.slots);
        let damages = self.packs.iter().filter_map(|pack| pack.damage.as_ref());
        let bad = damages.flat_map(|damage| &damage.bad);
        let mut all = missing.map(|slot| &slot.id).chain(bad).chain(&self.lost);
        // Of one without a list nobody knows what was in it.
        let is_known = |pack: &Pack| pack.damage.is_none() || !pack.slots.is_empty();
        all.all(|blob| index.has(blob)) && self.packs.iter().all(is_known)
    }

    /// Builds the index of all readable blobs. New backups must not reuse blobs that are only in `garbage` packs.
    pub fn index(&self, garbage: &HashSet<PackId>) -> Index {
        let is_garbage = |pack: &&Pack| garbage.contains(&pack.id);
        let (garbage, good): (Vec<&Pack>, Vec<&Pack>) = self.packs.iter().partition(is_garbage);
        let mut index = Index {
            good_from: garbage.len() as u32,
            ..Index::default()
        };
        // The last one that has a blob counts.
        for pack in garbage.into_iter().chain(good) {
            index.add(pack);
        }
        index
    }
}

/// Reads a whole pack and records its unreadable blobs, so that backups do not reuse them and a prune replaces the
/// pack. Clears the record of blobs that are readable again. Returns the pack with its current damage.
///
/// # Errors
/// Store errors.
pub async fn examine(repository: &Arc<Repository>, pack: Pack) -> Result<Pack> {
    let name = format!("{DAMAGED}/{}", pack.id);
    let was_damaged = pack.damage.is_some();
    let pack = check_pack(repository, pack).await?;
    if let Some(damage) = &pack.damage {
        let bad: Vec<&BlobId> = damage.bad.iter().collect();
        repository.write(&name, DAMAGED_VERSION, &bad).await?;
    } else if was_damaged {
        repository.store.remove(&name).await?;
    }
    Ok(pack)
}

async fn check_pack(repository: &Arc<Repository>, mut pack: Pack) -> Result<Pack> {
    let name = format!("{PACKS}/{}", pack.id);
    let bytes = match repository.store.get(&name, None).await {
        Ok(bytes) => bytes,
        // It was removed just now, since nobody needs it.
        Err(error) if error.code == Code::NotFound => {
            pack.damage = None;
            return Ok(pack);
        }
        Err(error) if is_damage(&error) => {
            if pack.slots.is_empty() {
                match read_list(repository, pack.id, pack.len).await {
                    Err(error) if !is_damage(&error) => return Err(error),
                    read => pack.slots = read.unwrap_or_default(),
                }
            }
            pack.damage = Some(check_blobs(repository, &pack).await?);
            return Ok(pack);
        }
        Err(error) => return Err(error),
    };
    let repository = repository.clone();
    let checked = tokio::task::spawn_blocking(move || check(&repository, pack, &bytes));
    checked.await.map_err(failed_task)
}

/// Of what a disk cannot read as a whole it may read most.
async fn check_blobs(repository: &Repository, pack: &Pack) -> Result<Damage> {
    let name = format!("{PACKS}/{}", pack.id);
    let (mut bad, mut at) = (HashSet::new(), HEAD_LEN);
    for slot in &pack.slots {
        let range = at..at + u64::from(slot.stored_len);
        at = range.end;
        let read = match repository.store.get(&name, Some(range)).await {
            Err(error) if !is_damage(&error) => return Err(error),
            read => read.and_then(|stored| pack::load(&repository.keys, slot, stored)),
        };
        if read.is_err() {
            bad.insert(slot.id);
        }
    }
    Ok(Damage::new(bad, pack.slots.len()))
}

fn check(repository: &Repository, mut pack: Pack, bytes: &Bytes) -> Pack {
    // With an empty list it would seem that nobody needs anything of it.
    if pack.slots.is_empty() {
        pack.slots = pack::list_of(&repository.keys, bytes).unwrap_or_default();
    }
    if blake3::hash(bytes) == pack.id.0 && !pack.slots.is_empty() {
        pack.damage = None;
        return pack;
    }
    let mut at = HEAD_LEN as usize;
    let is_bad = |slot: &&Slot| {
        let begin = at;
        at += slot.stored_len as usize;
        at > bytes.len() || pack::load(&repository.keys, slot, bytes.slice(begin..at)).is_err()
    };
    let bad: HashSet<BlobId> = pack
        .slots
        .iter()
        .filter(is_bad)
        .map(|slot| slot.id)
        .collect();
    pack.damage = Some(Damage::new(bad, pack.slots.len()));
    pack
}

/// Notes all blobs that backups need and that are nowhere.
///
/// # Errors
/// Store errors.
pub async fn write_lost(repository: &Repository, lost: &[BlobId]) -> Result<()> {
    let name = format!("{DAMAGED}/{LOST}");
    match lost.is_empty() {
        true => repository.store.remove(&name).await,
        false => repository.write(&name, DAMAGED_VERSION, &lost).await,
    }
}

/// Reads the recorded damaged blobs of each pack, and the lost blobs.
async fn marks(repository: &Repository) -> Result<(HashMap<PackId, HashSet<BlobId>>, Vec<BlobId>)> {
    let (mut marks, mut lost) = (HashMap::new(), Vec::new());
    for object in repository.store.list(DAMAGED).await? {
        let name = format!("{DAMAGED}/{}", object.name);
        let blobs: Vec<BlobId> = match repository.read(&name, DAMAGED_VERSION).await {
            Ok(blobs) => blobs,
            // It was removed just now, or what it says has to be found anew.
            Err(error) if error.code == Code::NotFound || is_damage(&error) => continue,
            Err(error) => return Err(error),
        };
        match PackId::parse(&object.name) {
            Some(pack) => drop(marks.insert(pack, blobs.into_iter().collect())),
            None => lost = blobs,
        }
    }
    Ok((marks, lost))
}

/// Writes the index of `packs`, in as many objects as needed.
///
/// # Errors
/// Those of the store. If it is full, nothing of this stays.
pub async fn write_index(
    repository: &Repository,
    run: &BackupId,
    packs: Vec<Indexed>,
) -> Result<()> {
    let mut packs = packs.into_iter().peekable();
    let mut written: Vec<String> = Vec::new();
    while packs.peek().is_some() {
        let mut blobs = 0;
        let mut some = Vec::new();
        while blobs < BLOBS_FULL
            && let Some(pack) = packs.next()
        {
            blobs += pack.slots.len();
            some.push(pack);
        }
        let name = format!("{INDEX}/{run}-{:08x}", rand::random::<u32>());
        match repository.write(&name, INDEX_VERSION, &some).await {
            Err(error) if is_full(&error) => {
                for name in &written {
                    repository.store.remove(name).await?;
                }
                return Err(error);
            }
            stored => stored?,
        }
        written.push(name);
    }
    Ok(())
}

async fn indexes(repository: &Arc<Repository>) -> Result<Vec<(String, Result<Vec<Indexed>>)>> {
    let objects = repository.store.list(INDEX).await?;
    let read = each(objects, AT_ONCE, |object| {
        let repository = repository.clone();
        async move {
            let name = format!("{INDEX}/{}", object.name);
            match repository.read(&name, INDEX_VERSION).await {
                // Another one has its packs by now.
                Err(error) if error.code == Code::NotFound => Ok(None),
                Err(error) if !is_damage(&error) => Err(error),
                read => Ok(Some((object.name, read))),
            }
        }
    });
    Ok(read.await?.into_iter().flatten().collect())
}

/// Reads the list at the end of a pack.
async fn read_list(repository: &Repository, id: PackId, len: u64) -> Result<Vec<Slot>> {
    let name = format!("{PACKS}/{id}");
    let end = |tail: u64| Some(len.saturating_sub(tail)..len);
    let mut tail = repository.store.get(&name, end(TAIL_LEN)).await?;
    let needed = pack::tail_len(len, &tail).map_err(|error| error.context(&name))?;
    if needed > tail.len() as u64 {
        tail = repository.store.get(&name, end(needed)).await?;
    }
    let tail = tail.slice(tail.len().saturating_sub(needed as usize)..);
    pack::list(&repository.keys, &tail).map_err(|error| error.context(&name))
}

/// The location of a blob in a pack.
#[derive(Clone, Copy, Debug)]
pub struct BlobLocation {
    /// The pack, by its number in the index.
    pack: u32,
    /// Its offset in the pack.
    pub offset: u32,
    /// Its stored length in the pack.
    pub stored_len: u32,
    /// Its length.
    pub len: u32,
}

/// Where all blobs are: some sixty bytes each.
#[derive(Default)]
pub struct Index {
    packs: Vec<PackId>,
    /// Packs from this number on are no garbage.
    good_from: u32,
    places: HashMap<BlobId, BlobLocation>,
}

impl Index {
    fn add(&mut self, pack: &Pack) {
        let number = self.packs.len() as u32;
        self.packs.push(pack.id);
        let mut offset = HEAD_LEN as u32;
        for slot in &pack.slots {
            let place = BlobLocation {
                pack: number,
                offset,
                stored_len: slot.stored_len,
                len: slot.len,
            };
            let damage = pack.damage.as_ref();
            if damage.is_none_or(|damage| !damage.bad.contains(&slot.id)) {
                self.places.insert(slot.id, place);
            }
            offset = offset.saturating_add(slot.stored_len);
        }
    }

    /// Where a blob is; `None` if it is nowhere, or damaged.
    pub fn find(&self, id: &BlobId) -> Option<(PackId, BlobLocation)> {
        let place = self.places.get(id)?;
        Some((self.packs[place.pack as usize], *place))
    }

    /// Whether a readable copy of the blob exists.
    pub fn has(&self, id: &BlobId) -> bool {
        self.places.contains_key(id)
    }

    /// Whether a blob is in a pack that stays: a new backup may rely on it.
    pub fn keeps(&self, id: &BlobId) -> bool {
        let place = self.places.get(id);
        place.is_some_and(|place| place.pack >= self.good_from)
    }
}
