//! The tree that the commands work on, and its description on either side.

use anyhow::{Result, ensure};
use quarry_client::{Client, Keep, Transfer, TreeOptions, copy_tree};
use quarry_common::Code;
use quarry_common::wire::meta::FileKind;
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Creates the tree at `$TEMPLATE`. It is used at `$TOP`.
pub const SCRIPT: &str = r#"
set -e
mkdir "$TEMPLATE" && cd "$TEMPLATE"
mkdir -p a/sub b/sub empty chain/of/dirs loop
file() { printf "$3" > "$1"; touch -d "$2-02-03 04:05:06.7" "$1"; }
file a/f 2001 'first\n'
file a/sub/g.txt 2002 'below a\n'
file b/f 2003 'the second\n'
file b/sub/g.txt 2004 'further below b\n'
file old.txt 2000 '1\n2\n3\n4\n5\n6\n7\n8\n9\n10\n11\n12\nno newline'
file new.log 2010 'newer\n'
file .hidden 2005 ''
file 'two words' 2006 'spaces\n'
file run 2007 'exit\n'
file one 2008 'two names\n'
ln one other
chmod 755 run
chmod 440 b/f
chown 70001:70002 new.log
ln -s a/f link
ln -s a dirlink
ln -s "$TOP/new.log" b/absolute
ln -s nowhere dangling
ln -s . loop/self
"#;

/// One line for each entry, with everything that a command should leave the same on both sides.
pub type Description = BTreeSet<String>;

/// Modification times before this second were set on purpose. Later ones differ between the sides.
const RECENT: i64 = 1_600_000_000;

struct Entry {
    kind: FileKind,
    mode: u32,
    owner: (u32, u32),
    links: u64,
    mtime: i64,
    contents: Vec<u8>,
}

impl Entry {
    fn describe(&self, path: &str) -> String {
        let (kind, mode, owner) = (self.kind, self.mode & 0o7777, self.owner);
        let mtime = (kind == FileKind::File && self.mtime < RECENT).then_some(self.mtime);
        let links = (kind != FileKind::Directory).then_some(self.links);
        let contents = self.contents.escape_ascii();
        format!("{path}: {kind:?} {mode:o} {owner:?} links {links:?} mtime {mtime:?} '{contents}'")
    }
}

/// Describes a local tree.
pub fn local(top: &Path) -> Result<Description> {
    let (mut description, mut waiting) = (Description::new(), vec![PathBuf::from(top)]);
    while let Some(dir) = waiting.pop() {
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let meta = fs::symlink_metadata(&path)?;
            let (kind, contents) = if meta.is_dir() {
                waiting.push(path.clone());
                (FileKind::Directory, Vec::new())
            } else if meta.is_symlink() {
                (
                    FileKind::Symlink,
                    fs::read_link(&path)?.as_os_str().as_bytes().to_vec(),
                )
            } else {
                (FileKind::File, fs::read(&path)?)
            };
            let entry = Entry {
                kind,
                mode: meta.mode(),
                owner: (meta.uid(), meta.gid()),
                links: meta.nlink(),
                mtime: meta.mtime(),
                contents,
            };
            description.insert(entry.describe(&path.strip_prefix(top)?.to_string_lossy()));
        }
    }
    Ok(description)
}

/// Describes a tree in the cluster.
pub async fn remote(client: &Client, top: &str) -> Result<Description> {
    let (mut description, mut waiting) = (Description::new(), vec![top.to_owned()]);
    while let Some(dir) = waiting.pop() {
        let mut entries = client.open_dir(dir.as_bytes(), true).await?;
        while let Some(entry) = entries.next().await? {
            let path = format!("{dir}/{}", String::from_utf8(entry.name)?);
            let (attr, mut contents) = (entry.attr.unwrap_or_default(), Vec::new());
            match attr.kind {
                FileKind::Directory => waiting.push(path.clone()),
                FileKind::Symlink => contents = client.read_link_inode(attr.inode).await?,
                _ => {
                    client
                        .read_to(path.as_bytes(), &mut contents, None, None)
                        .await?;
                }
            }
            let entry = Entry {
                kind: attr.kind,
                mode: attr.mode.into(),
                owner: (attr.uid.0, attr.gid.0),
                links: attr.links.into(),
                mtime: attr.mtime.parts().0,
                contents,
            };
            description.insert(entry.describe(&path[top.len() + 1..]));
        }
    }
    Ok(description)
}

/// Replaces the cluster's tree at `top` with a copy of `template`.
pub async fn reset(client: &Client, template: &str, top: &str) -> Result<()> {
    let (template, top) = (template.as_bytes(), top.as_bytes());
    match client.remove_tree(top).await {
        Err(error) if error.code != Code::NotFound => return Err(error.into()),
        _ => {}
    }
    let transfer = Arc::new(Transfer::new(TreeOptions::default(), Arc::default()));
    let attr = client.stat(template).await?;
    let report = copy_tree(client, template, attr, top, Keep::All, &transfer).await?;
    ensure!(report.failed.is_empty(), "{report:?}");
    Ok(())
}
