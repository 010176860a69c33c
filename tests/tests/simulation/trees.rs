//! Reads whole trees through a client, and checks their files and their usage.

use crate::model::{Tag, Tree};
use crate::world::World;
use quarry_client::Client;
use quarry_common::Result;
use quarry_common::ids::{FileOffset, InodeId};
use quarry_common::wire::meta::{Attr, ExtentSource, FileKind, Read, ReadReply, View};

/// More entries than a run creates.
const ENTRIES_MAX: u32 = 400;

/// The contents of a file.
pub fn contents(tag: Tag) -> Vec<u8> {
    vec![1 + (tag.0 % 250) as u8; tag.file_len()]
}

/// Everything below `top` in the client's view, and the paths of its directories. Nothing may change there meanwhile.
pub async fn read_tree(
    world: &World,
    client: &Client,
    top: InodeId,
) -> Result<(Tree, Vec<(String, InodeId)>)> {
    let (mut tree, mut dirs) = (Tree::new(), vec![(String::new(), top)]);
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
            match tag.is_directory() {
                true => dirs.push((path.clone(), entry.inode)),
                false => check_file(world, client, &attr).await?,
            }
            tree.insert(path, (tag, attr.uid.0));
            assert!(tree.len() < ENTRIES_MAX as usize, "directories form a loop");
        }
    }
    Ok((tree, dirs))
}

async fn check_file(world: &World, client: &Client, file: &Attr) -> Result<()> {
    let contents = contents(Tag(file.mode));
    let read = Read::Extents {
        view: client.view(),
        inode: file.inode,
        offset: FileOffset(0),
        len: u64::MAX,
    };
    let ReadReply::Extents(page) = client.read(read).await? else {
        panic!("unexpected reply to a read of extents");
    };
    let [extent] = page.extents.as_slice() else {
        panic!("{file:?} has the extents {:?}", page.extents);
    };
    let len = contents.len() as u64;
    assert_eq!((file.size, extent.len), (len, len), "{file:?}");
    match &extent.source {
        ExtentSource::Inline(bytes) => assert_eq!(*bytes, contents, "{file:?}"),
        ExtentSource::Chunk { chunk, .. } => world.check_replicas(&world.map(), *chunk),
    }
    Ok(())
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
