//! Writes the records of the [`tree`] straight into a state's tables. Each file has one extent and a chunk of its own.

use super::tree::{self, DIRECTORY_FILES, PROJECT_DIRECTORIES, Property, WRITERS, random};
use anyhow::{Context, Result};
use quarry_common::checksum::Crc;
use quarry_common::ids::{
    ChunkId, ChunkOffset, FileOffset, Gid, InodeId, PoolId, ShardId, Uid, Version,
};
use quarry_common::map::hash_of;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::FileKind;
use quarry_metaserver_state::engine::txn::load;
use quarry_metaserver_state::format::keys::{self, SystemKey};
use quarry_metaserver_state::format::records::{
    ChunkRecord, DentryRecord, ExtentRecord, ExtentSource, InodeRecord, NumberRecord, Record,
    Storage, UsageRecord,
};
use quarry_metaserver_store::{Batch, Block, Family, Kv, Loader, Rocks};
use std::ops::Range;

const POOL: PoolId = PoolId(1);

/// The first inode and chunk id, which is above those that a new cluster has used.
const FIRST_ID: u64 = 1 << 24;
const TOP: InodeId = InodeId(FIRST_ID);

/// The microseconds between two files: 100 million take 116 days.
const INTERVAL: u64 = 100_000;
const YEAR_NANOS: u64 = 365 * 86_400 * 1_000_000_000;

const BLOCK_RECORDS: u64 = 4_096;

/// The chunks that are sorted at a time, at 16 bytes each.
const SORTED_MAX: u64 = 1 << 25;

/// Inode ids go to the top, the projects, the directories and the files, in this order.
struct Generator<'a> {
    files: u64,
    directories: u64,
    projects: u64,
    began: Version,
    loader: Loader<'a>,
    block: Block,
}

/// Adds the tree to the state of a new cluster, durably.
pub fn fill(state: &Rocks, files: u64) -> Result<()> {
    let directories = files / DIRECTORY_FILES;
    let mut generator = Generator {
        files,
        directories,
        projects: directories.div_ceil(PROJECT_DIRECTORIES),
        began: Version(Nanos::now().micros() - (files + 36_000) * INTERVAL),
        loader: Loader::new(state)?,
        block: Block::new(Family::Inodes),
    };
    generator.inodes()?;
    generator.dentries()?;
    generator.extents()?;
    generator.chunks()?;
    let usage = generator.usage()?;
    generator.loader.add(&generator.block)?;
    generator.loader.finish()?;
    generator.attach(state, usage)
}

/// Each writer takes the ids of its chunks from a range of its own.
fn chunk_id(file: u64) -> ChunkId {
    let (directory, position) = tree::place(file);
    ChunkId(FIRST_ID + directory * 1_024 + position)
}

fn project_id(project: u64) -> InodeId {
    InodeId(TOP.0 + 1 + project)
}

fn dentry(inode: InodeId, kind: FileKind, modified_at: Version) -> DentryRecord {
    DentryRecord {
        inode,
        kind,
        modified_at,
        filed: Vec::new(),
    }
}

fn inode(
    kind: FileKind,
    owner: u32,
    parent: InodeId,
    name: String,
    created: Version,
) -> InodeRecord {
    let mode = if kind == FileKind::File { 0o644 } else { 0o755 };
    let mut record = InodeRecord::new(kind, mode, Uid(owner), Gid(owner), created, created.time());
    (record.links, record.parent, record.name, record.linked_at) =
        (1, parent, name.into_bytes(), created);
    record
}

fn add_directory(mut sum: UsageRecord, inside: &UsageRecord) -> UsageRecord {
    sum.bytes += inside.bytes;
    sum.files += inside.files;
    sum.directories += inside.directories + 1;
    sum
}

impl Generator<'_> {
    fn directory_id(&self, directory: u64) -> InodeId {
        project_id(self.projects + directory)
    }

    fn file_id(&self, file: u64) -> InodeId {
        self.directory_id(self.directories + file)
    }

    fn directories_of(&self, project: u64) -> Range<u64> {
        project * PROJECT_DIRECTORIES..self.directories.min((project + 1) * PROJECT_DIRECTORIES)
    }

    fn created(&self, file: u64) -> Version {
        Version(self.began.0 + file * INTERVAL + random(Property::Created, file) % INTERVAL)
    }

    fn written(&self, file: u64) -> Version {
        Version(self.created(file).0 + random(Property::Written, file) % (WRITERS * INTERVAL))
    }

    fn put(&mut self, family: Family, key: &[u8], record: &impl Record) -> Result<()> {
        if self.block.family != family || self.block.count() == BLOCK_RECORDS {
            self.loader
                .add(&std::mem::replace(&mut self.block, Block::new(family)))?;
        }
        self.block.push(key, &record.to_bytes());
        Ok(())
    }

    fn put_directory(
        &mut self,
        id: InodeId,
        parent: InodeId,
        name: String,
        subdirectories: u64,
    ) -> Result<()> {
        let mut record = inode(FileKind::Directory, 0, parent, name, self.began);
        record.subdirectories = subdirectories;
        record.entries = if subdirectories == 0 { DIRECTORY_FILES } else { subdirectories };
        self.put(Family::Inodes, &keys::inode(id), &record)
    }

    fn inodes(&mut self) -> Result<()> {
        self.put_directory(TOP, InodeId::ROOT, tree::TOP.into(), self.projects)?;
        for project in 0..self.projects {
            let count = self.directories_of(project).count() as u64;
            self.put_directory(project_id(project), TOP, tree::project_name(project), count)?;
        }
        for directory in 0..self.directories {
            let parent = project_id(directory / PROJECT_DIRECTORIES);
            self.put_directory(
                self.directory_id(directory),
                parent,
                tree::directory_name(directory),
                0,
            )?;
        }
        for file in 0..self.files {
            let ((directory, _), size, written) =
                (tree::place(file), tree::size(file), self.written(file));
            let owner = 1_000 + (random(Property::Owner, directory) % 200) as u32;
            let mut record = inode(
                FileKind::File,
                owner,
                self.directory_id(directory),
                tree::name(file),
                self.created(file),
            );
            (record.size, record.stored, record.extents) = (size, size, 1);
            (record.modified_at, record.data_version) = (written, written);
            (record.mtime, record.ctime) = (written.time(), written.time());
            // A quarter of the users copy files with their old times.
            if owner.is_multiple_of(4) {
                record.mtime.0 -= (random(Property::Mtime, file) % YEAR_NANOS).cast_signed();
            }
            self.put(Family::Inodes, &keys::inode(self.file_id(file)), &record)?;
        }
        Ok(())
    }

    fn put_entries(
        &mut self,
        parent: InodeId,
        mut entries: Vec<(String, DentryRecord)>,
    ) -> Result<()> {
        entries.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        for (name, record) in &entries {
            self.put(
                Family::Dentries,
                &keys::dentry(parent, name.as_bytes()),
                record,
            )?;
        }
        Ok(())
    }

    fn dentries(&mut self) -> Result<()> {
        let began = self.began;
        let to_directory = |id| dentry(id, FileKind::Directory, began);
        let entry = |project| {
            (
                tree::project_name(project),
                to_directory(project_id(project)),
            )
        };
        self.put_entries(TOP, (0..self.projects).map(entry).collect())?;
        for project in 0..self.projects {
            let entry = |directory| {
                (
                    tree::directory_name(directory),
                    to_directory(self.directory_id(directory)),
                )
            };
            let entries = self.directories_of(project).map(entry).collect();
            self.put_entries(project_id(project), entries)?;
        }
        for directory in 0..self.directories {
            let entry = |file| {
                (
                    tree::name(file),
                    dentry(self.file_id(file), FileKind::File, self.created(file)),
                )
            };
            let entries = tree::files_in(directory).map(entry).collect();
            self.put_entries(self.directory_id(directory), entries)?;
        }
        Ok(())
    }

    fn extents(&mut self) -> Result<()> {
        for file in 0..self.files {
            let record = ExtentRecord {
                len: tree::size(file),
                source: ExtentSource::Chunk {
                    pool: POOL,
                    chunk: chunk_id(file),
                    offset: ChunkOffset(0),
                },
                modified_at: self.written(file),
            };
            self.put(
                Family::Extents,
                &keys::extent(self.file_id(file), FileOffset(0)),
                &record,
            )?;
        }
        Ok(())
    }

    /// Chunks sort by a hash, so each pass over the files picks one range of hashes.
    fn chunks(&mut self) -> Result<()> {
        let passes = self.files.div_ceil(SORTED_MAX);
        for pass in 0..passes {
            let mut sorted = Vec::new();
            for file in 0..self.files {
                let hash = u128::from(hash_of(chunk_id(file)).reverse_bits());
                if (hash * u128::from(passes)) >> 64 == u128::from(pass) {
                    sorted.push((hash << 64) | u128::from(file));
                }
            }
            sorted.sort_unstable();
            for file in sorted.into_iter().map(|both| both as u64) {
                let size = tree::size(file);
                let record = ChunkRecord {
                    references: 1,
                    len: size as u32,
                    crc: Crc(random(Property::Crc, file) as u32),
                    referenced: size,
                    storage: Storage::Replicas,
                };
                self.put(Family::Chunks, &keys::chunk(POOL, chunk_id(file)), &record)?;
            }
        }
        Ok(())
    }

    /// Returns the usage of the top.
    fn usage(&mut self) -> Result<UsageRecord> {
        let of = |directory| UsageRecord {
            bytes: tree::files_in(directory)
                .map(tree::size)
                .sum::<u64>()
                .into(),
            files: DIRECTORY_FILES,
            ..UsageRecord::default()
        };
        let sum = |all: &[UsageRecord]| all.iter().fold(UsageRecord::default(), add_directory);
        let directories: Vec<_> = (0..self.directories).map(of).collect();
        let projects: Vec<_> = directories
            .chunks(PROJECT_DIRECTORIES as usize)
            .map(sum)
            .collect();
        let top = sum(&projects);
        for (id, usage) in (TOP.0..).zip([top].into_iter().chain(projects).chain(directories)) {
            self.put(Family::Usage, &keys::inode(InodeId(id)), &usage)?;
        }
        Ok(top)
    }

    /// Links the top into the root, and marks the ids as used.
    fn attach(&self, state: &Rocks, usage: UsageRecord) -> Result<()> {
        let (key, mut batch) = (keys::inode(InodeId::ROOT), Batch::new());
        let mut root: InodeRecord =
            load(state, Family::Inodes, &key)?.context("the state has no root")?;
        root.entries += 1;
        root.subdirectories += 1;
        let total = add_directory(
            load(state, Family::Usage, &key)?.unwrap_or_default(),
            &usage,
        );
        batch.put(Family::Usage, key.clone(), total.to_bytes());
        batch.put(Family::Inodes, key, root.to_bytes());
        let entry = dentry(TOP, FileKind::Directory, self.began);
        batch.put(
            Family::Dentries,
            keys::dentry(InodeId::ROOT, tree::TOP.as_bytes()),
            entry.to_bytes(),
        );
        let slot = ShardId::FIRST.slot();
        for (key, next) in [
            (SystemKey::NextInode(slot), self.file_id(self.files).0),
            (SystemKey::NextChunk(slot), chunk_id(self.files).0),
        ] {
            batch.put(
                Family::System,
                keys::system(key),
                NumberRecord(next).to_bytes(),
            );
        }
        state.write(&batch)?;
        Ok(state.flush()?)
    }
}
