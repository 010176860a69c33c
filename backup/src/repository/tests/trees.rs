//! Synthetic directory trees, backed up the way [`crate::create`] does it and read back.

use crate::format::contents::{Contents, Span};
use crate::format::entry::{Below, ENTRY_VERSION, Entry, Node};
use crate::format::ids::BackupId;
use crate::format::manifest::{Manifest, Snapshot};
use crate::format::record;
use crate::format::running::Task;
use crate::repository::blobs::Blobs;
use crate::repository::lookup::base::Base;
use crate::repository::run::Run;
use crate::repository::stream::Stream;
use crate::repository::writer::{Kind, Writer};
use crate::repository::{Repository, is_damage, is_unreadable};
use quarry_client::{Piece, Source};
use quarry_common::error::Result;
use quarry_common::ids::{ClusterId, InodeId, Version};
use quarry_common::time::Nanos;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::collections::BTreeMap;
use std::sync::Arc;

const CLUSTER: ClusterId = ClusterId([7; 16]);
const TOP: InodeId = InodeId(1);

/// The files of directories.
pub type Tree = BTreeMap<String, BTreeMap<String, Vec<u8>>>;

/// Directories of files that cannot be compressed.
pub fn tree(seed: u64, folders: usize, len: usize) -> Tree {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut file = || {
        let mut bytes = vec![0; len];
        random.fill_bytes(&mut bytes);
        bytes
    };
    let mut tree = Tree::new();
    for name in 0..folders {
        let files = (0..4).map(|name| (name.to_string(), file()));
        tree.insert(name.to_string(), files.collect());
    }
    tree
}

/// A version that changes with the contents.
fn version(bytes: &[u8]) -> Version {
    let hash = blake3::hash(bytes);
    Version(u64::from_le_bytes(hash.as_bytes()[..8].try_into().unwrap()))
}

/// A run of this many zeros is stored as a hole.
pub const HOLE_LEN: usize = 64;

async fn store(writer: &Arc<Writer>, kind: Kind, bytes: &[u8]) -> Result<Contents> {
    let mut stream = Stream::new(writer.clone(), kind, bytes.len() as u64);
    for piece in bytes.chunks(HOLE_LEN) {
        if kind == Kind::Data && piece == [0; HOLE_LEN] {
            stream.zeros(HOLE_LEN as u64).await?
        } else {
            stream.write(piece).await?
        }
    }
    stream.finish().await
}

async fn store_folder(
    writer: &Arc<Writer>,
    name: &str,
    modified_at: Version,
    entries: &[Entry],
) -> Result<Entry> {
    let mut below = Below::default();
    entries.iter().for_each(|entry| below.add(entry));
    let bytes = record::encode_all(ENTRY_VERSION, entries);
    let contents = store(writer, Kind::Tree, &bytes).await?;
    Ok(Entry::plain(
        name,
        modified_at,
        Node::Directory { contents, below },
    ))
}

/// The entries of a directory in the previous backup, by name. Empty if the directory is damaged.
pub async fn old_entries(
    blobs: &Blobs,
    folder: Option<&Entry>,
) -> Result<BTreeMap<Vec<u8>, Entry>> {
    let Some(Node::Directory { contents, .. }) = folder.map(|folder| &folder.node) else {
        return Ok(BTreeMap::new());
    };
    match blobs.entries(contents).await {
        Err(error) if is_unreadable(&error) => Ok(BTreeMap::new()),
        entries => {
            let entries = entries?.into_iter();
            Ok(entries.map(|entry| (entry.name.clone(), entry)).collect())
        }
    }
}

/// Backs up like [`crate::create`]. Reuses an unchanged directory unchecked if no data was ever lost, and a file if all
/// its blobs exist.
pub async fn back_up(repository: &Arc<Repository>, tree: &Tree) -> Result<(BackupId, u64)> {
    let run = Run::begin(repository, Task::Create).await?;
    let made = make(&run, tree).await;
    let id = run.id.clone();
    run.end().await;
    made.map(|added| (id, added))
}

async fn make(run: &Run, tree: &Tree) -> Result<u64> {
    let repository = &run.repository;
    let previous = repository.newest(CLUSTER, TOP).await?;
    let manifest = previous.as_ref().map(|(_, manifest)| manifest);
    let Base { blobs, is_whole } = Base::load(run, manifest).await?;
    let index = blobs.index();
    let writer = Arc::new(Writer::new(repository.clone(), index.clone()));
    let has_all = |entry: &Entry| match &entry.node {
        Node::File {
            contents: Contents::Spans { spans, .. },
            ..
        } => spans.iter().filter_map(Span::blob).all(|id| index.has(&id)),
        _ => true,
    };
    let mut old = old_entries(
        &blobs,
        previous.as_ref().map(|(_, manifest)| &manifest.root),
    )
    .await?;
    let mut folders = Vec::new();
    for (name, files) in tree {
        let modified_at = version(format!("{files:?}").as_bytes());
        let old = old.remove(name.as_bytes());
        if let Some(old) = &old
            && old.modified_at == modified_at
            && is_whole
        {
            folders.push(old.clone());
            continue;
        }
        let mut old = old_entries(&blobs, old.as_ref()).await?;
        let mut entries = Vec::new();
        for (name, bytes) in files {
            let data_version = version(bytes);
            let old = old.remove(name.as_bytes());
            if let Some(old) = old.filter(|old| old.modified_at == data_version && has_all(old)) {
                entries.push(old);
                continue;
            }
            let node = Node::File {
                len: bytes.len() as u64,
                data_version,
                contents: store(&writer, Kind::Data, bytes).await?,
            };
            entries.push(Entry::plain(name.as_str(), data_version, node));
        }
        folders.push(store_folder(&writer, name, modified_at, &entries).await?);
    }
    let root = store_folder(&writer, "", Version(0), &folders).await?;
    let added = writer.finish(&run.id).await?;
    let manifest = Manifest {
        cluster: CLUSTER,
        path: b"/".to_vec(),
        snapshot: Snapshot {
            at: Version(0),
            name: Vec::new(),
        },
        begun: Nanos::now(),
        ended: Nanos::now(),
        root,
        added,
        unread: Vec::new(),
        has_all_xattrs: true,
    };
    run.commit(&manifest).await?;
    Ok(added)
}

/// Reads a whole backup, without its damaged files.
pub async fn read_back(repository: &Arc<Repository>, id: &BackupId) -> Result<Tree> {
    let blobs = Arc::new(Blobs::load(repository).await?);
    read_from(&blobs, repository, id).await
}

/// Like [`read_back`], for a reader that has already loaded the index.
pub async fn read_from(
    blobs: &Arc<Blobs>,
    repository: &Arc<Repository>,
    id: &BackupId,
) -> Result<Tree> {
    let manifest = repository.manifest(id).await?;
    let mut tree = Tree::new();
    for (folder, entry) in old_entries(blobs, Some(&manifest.root)).await? {
        let files = tree.entry(String::from_utf8(folder).unwrap()).or_default();
        for (name, entry) in old_entries(blobs, Some(&entry)).await? {
            let Node::File { contents, .. } = &entry.node else {
                panic!("{entry:?}");
            };
            match read(blobs, contents).await {
                Err(error) if is_damage(&error) => {}
                bytes => drop(files.insert(String::from_utf8(name).unwrap(), bytes?)),
            }
        }
    }
    Ok(tree)
}

async fn read(blobs: &Arc<Blobs>, contents: &Contents) -> Result<Vec<u8>> {
    let mut reader = blobs.file(contents).await?;
    let mut bytes = Vec::new();
    while let Some(piece) = reader.next().await? {
        match piece {
            Piece::Data(piece) => bytes.extend_from_slice(&piece),
            Piece::Zeros(len) => bytes.resize(bytes.len() + len as usize, 0),
        }
    }
    Ok(bytes)
}
