//! Reads whole trees through a client, and checks their files and their usage.

use crate::namespace::model::{Name, Tag, Tree};
use quarry_client::Client;
use quarry_common::Result;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, FileKind, Read, ReadReply, Snapshot, View};

/// More entries than a run creates.
const ENTRIES_MAX: u32 = 400;

/// The contents of a file.
pub fn contents(tag: Tag) -> Vec<u8> {
    vec![1 + (tag.0 % 250) as u8; tag.file_len()]
}

/// Everything below a directory.
pub struct Listing {
    pub tree: Tree,
    /// The directories by relative path, including the top.
    pub dirs: Vec<(String, InodeId)>,
    /// The directory, name and attributes of each entry.
    pub entries: Vec<(InodeId, Name, Attr)>,
}

/// Lists everything below `top` in the client's view. Nothing may change there meanwhile.
pub async fn read_tree(client: &Client, top: InodeId) -> Result<Listing> {
    let (mut tree, mut dirs, mut entries) = (Tree::new(), vec![(String::new(), top)], Vec::new());
    let mut listed = 0;
    while let Some((path, dir)) = dirs.get(listed).cloned() {
        listed += 1;
        let page = client.list_page(dir, None, ENTRIES_MAX, true).await?;
        for entry in page.entries {
            let path = format!("{path}/{}", String::from_utf8_lossy(&entry.name));
            let attr = entry.attr.expect("an entry lacks its attributes");
            let tag = Tag(attr.mode);
            assert_eq!(
                attr.kind == FileKind::Directory,
                tag.is_directory(),
                "{path}"
            );
            if tag.is_directory() {
                dirs.push((path.clone(), entry.inode));
            }
            tree.insert(path, (tag, attr.uid.0));
            entries.push((dir, entry.name[0].into(), attr));
            assert!(tree.len() < ENTRIES_MAX as usize, "directories form a loop");
        }
    }
    Ok(Listing {
        tree,
        dirs,
        entries,
    })
}

/// Reads back every file of a listing.
pub async fn check_files(client: &Client, listing: &Listing) -> Result<()> {
    for (_, _, file) in listing
        .entries
        .iter()
        .filter(|entry| entry.2.kind == FileKind::File)
    {
        let (mut reader, mut found) = (client.read_object(file, None, 0..file.size)?, Vec::new());
        while let Some(bytes) = Box::pin(reader.next()).await? {
            found.extend_from_slice(&bytes);
        }
        assert_eq!(found, contents(Tag(file.mode)), "{file:?}");
    }
    Ok(())
}

/// Returns what a snapshot shows, after checking its files.
pub async fn read_snapshot(client: &Client, snapshot: &Snapshot) -> Result<Tree> {
    let past = client.in_snapshot(snapshot, b"/");
    let listing = Box::pin(read_tree(&past, snapshot.dir)).await?;
    check_files(&past, &listing).await?;
    Ok(listing.tree)
}

/// The bytes, files and directories below a path of a tree.
pub fn totals(tree: &Tree, path: &str) -> (u64, u64, u64) {
    let (prefix, mut totals) = (format!("{path}/"), (0, 0, 0));
    for (_, (tag, _)) in tree.iter().filter(|(path, _)| path.starts_with(&prefix)) {
        if tag.is_directory() {
            totals.2 += 1;
        } else {
            totals = (totals.0 + tag.file_len() as u64, totals.1 + 1, totals.2);
        }
    }
    totals
}

/// The usage that `du` reports for a live directory, in the form of [`totals`].
pub async fn usage(client: &Client, dir: InodeId) -> Result<(u64, u64, u64)> {
    let view = View::Live;
    match client.read(Read::Usage { view, dir }).await? {
        ReadReply::Usage {
            bytes,
            files,
            directories,
            ..
        } => Ok((bytes, files, directories)),
        other => panic!("unexpected reply to a read of usage: {other:?}"),
    }
}
