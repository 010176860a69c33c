//! Restores into a Quarry cluster, either the source cluster or another one.

use super::compare::{has_contents, read_start};
use super::guard::check_is_not_repository;
use super::private::{UNFINISHED, check_file};
use super::warnings::SHARED_INODE;
use super::{Destination, Warnings, in_the_way};
use crate::format::contents::Contents;
use crate::format::entry::{Entry, Node};
use crate::format::manifest::Manifest;
use crate::format::settings::{self, Settings};
use crate::repository::CONFIGURATIONS;
use crate::repository::blobs::Blobs;
use quarry_client::local::Aspect;
use quarry_client::preserve::{Change, Metadata, Options, Settler};
use quarry_client::{
    Client, PublishOptions, Reader, SequentialReader, escaped, is_upload_retryable,
};
use quarry_common::acl::{ACCESS, DEFAULT};
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::settings::Purpose;
use quarry_common::wire::meta::{Attr, FileKind, NodeKind, SetAttr};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// Number of retries for an upload that lost its session.
const REPEATS: u32 = 3;

/// The permissions that the owner needs to fill a directory.
const OWNER_ALL: u16 = 0o700;

const OWNER_READS: u16 = 0o400;

/// A cluster. Only an admin restores owners.
pub struct Cluster {
    client: Client,
    settler: Settler,
    settings: Settings,
    reopens: bool,
    warnings: Warnings,
}

/// A destination directory.
#[derive(Clone)]
pub struct Folder {
    inode: InodeId,
    /// The entries that it had before the restore.
    there: Arc<HashMap<Vec<u8>, Attr>>,
    /// The directory's attributes when it was opened.
    attr: Arc<Attr>,
    /// Whether this restore has created it.
    is_new: bool,
}

impl Cluster {
    /// Restores as the client's user.
    pub fn new(client: Client) -> Cluster {
        Cluster {
            settler: Settler::for_restore(),
            client,
            settings: Settings::new(),
            reopens: false,
            warnings: Warnings::default(),
        }
    }

    /// Makes the restore include the quotas, policies and schedules that a backup records. The schedules are paused.
    #[doc(hidden)]
    #[must_use]
    pub fn with_settings(mut self, manifest: &Manifest) -> Cluster {
        match settings::of(&manifest.root) {
            Ok(settings) => self.settings = settings,
            // The files matter more.
            Err(error) => {
                let text = format!("quotas, policies and schedules are not restored: {error}");
                self.warnings.add("/", Aspect::Xattr, text);
            }
        }
        self
    }

    /// With `reopens`, directories that have become more private get their saved permissions too.
    #[must_use]
    pub fn reopening(self, reopens: bool) -> Cluster {
        Cluster { reopens, ..self }
    }

    /// Refuses a destination that is the repository of `blobs` or lies inside it. The parent of `path` must exist.
    ///
    /// # Errors
    /// `Invalid`; cluster errors.
    pub async fn check_is_outside(&self, blobs: &Blobs, path: &[u8]) -> Result<()> {
        let mut at = match self.client.stat(path).await {
            Err(error) if error.code == Code::NotFound => {
                self.client.resolve_parent(path).await?.parent
            }
            found => found?,
        };
        loop {
            let mut there = HashMap::new();
            for name in CONFIGURATIONS.map(str::as_bytes) {
                match self.client.lookup(at.inode, name).await {
                    Ok(attr) => there.extend([(name.to_vec(), attr)]),
                    Err(error)
                        if matches!(
                            error.code,
                            Code::NotFound | Code::NotDirectory | Code::AccessDenied
                        ) => {}
                    Err(error) => return Err(error.context(escaped(path))),
                }
            }
            let checked = check_is_not_repository(blobs, self, &folder(&at, there)).await;
            checked.map_err(|error| error.context(escaped(path)))?;
            if at.inode == InodeId::ROOT || at.inode == at.parent {
                return Ok(());
            }
            match self.client.stat_inode(at.parent).await {
                // A file with hard links may name a directory that is gone.
                Err(error) if error.code == Code::Stale => return Ok(()),
                parent => at = parent?,
            }
        }
    }

    /// Creates or opens the root directory of the restore.
    ///
    /// # Errors
    /// `NotDirectory`; cluster errors.
    pub async fn top(&self, path: &[u8]) -> Result<Folder> {
        match self.client.stat(path).await {
            Err(error) if error.code == Code::NotFound => {
                Ok(new_folder(&self.client.mkdir(path, UNFINISHED).await?))
            }
            there => self.enter(&there?).await,
        }
    }

    /// Returns the parent directory for restoring a single entry to `to`. Renames `entry` unless `to` is an existing
    /// directory.
    ///
    /// # Errors
    /// `NotFound`; cluster errors.
    pub async fn new_name(&self, to: &[u8], entry: &mut Entry) -> Result<Folder> {
        let place = self.client.resolve_parent(to).await?;
        match place.attr {
            Some(attr) if attr.kind == FileKind::Directory => self.enter(&attr).await,
            _ => {
                entry.name = place.name;
                self.enter(&place.parent).await
            }
        }
    }

    /// Opens an existing directory.
    async fn enter(&self, attr: &Attr) -> Result<Folder> {
        let mut there = HashMap::new();
        let mut entries = self.client.list(attr.inode, true);
        while let Some(entry) = entries.next().await? {
            there.extend(entry.attr.map(|attr| (entry.name, attr)));
        }
        Ok(folder(attr, there))
    }

    /// Returns the entry that had the name before the restore. See [`Cluster::matching`].
    async fn there(&self, parent: &Folder, entry: &Entry) -> Result<Option<Attr>> {
        match parent.there.get(&entry.name) {
            Some(there) => self.matching(there.clone(), entry).await.map(Some),
            None => Ok(None),
        }
    }

    /// Returns the created entry. Accepts a matching one that an in-flight request of an interrupted restore created.
    async fn made(&self, made: Result<Attr>, parent: &Folder, entry: &Entry) -> Result<Attr> {
        match made {
            Err(error) if error.code == Code::Exists => {
                let there = self.client.lookup(parent.inode, &entry.name).await?;
                self.matching(there, entry).await
            }
            made => made,
        }
    }

    /// Returns `there` if it equals `entry` in everything except its metadata and the bytes of a file. Fails with
    /// `Exists` otherwise.
    async fn matching(&self, there: Attr, entry: &Entry) -> Result<Attr> {
        let is_same = match &entry.node {
            Node::File { len, .. } => there.size == *len,
            Node::Symlink(target) if there.kind == FileKind::Symlink => {
                self.client.read_link_inode(there.inode).await? == *target
            }
            Node::CharDevice(device) | Node::BlockDevice(device) => there.device == *device,
            _ => true,
        };
        if is_same && there.kind == entry.attr().kind {
            Ok(there)
        } else {
            Err(in_the_way(escaped(&entry.name), describe(there.kind)))
        }
    }

    fn read(&self, file: &Attr, name: &[u8]) -> Result<SequentialReader> {
        let reader = Reader::new(self.client.clone(), file.inode, escaped(name))?;
        Ok(SequentialReader::new(Arc::new(reader), 0..file.size))
    }

    /// Accepts the existing file `there` if it has the contents of the backup.
    async fn adopt(
        &self,
        mut there: Attr,
        entry: &Entry,
        blobs: &Blobs,
        contents: &Contents,
    ) -> Result<()> {
        let name = escaped(&entry.name);
        let mut is_same = has_contents(blobs, contents, self.read(&there, &entry.name)?).await;
        if matches!(&is_same, Err(error) if error.code == Code::AccessDenied) {
            let mode = there.mode;
            self.try_chmod(&mut there, mode | OWNER_READS).await?;
            is_same = has_contents(blobs, contents, self.read(&there, &entry.name)?).await;
            self.try_chmod(&mut there, mode).await?;
        }
        if let Err(error) = &is_same
            && error.code == Code::Io
        {
            let what = format!("a file that cannot be read: {}", error.text);
            return Err(in_the_way(name, &what));
        }
        if !is_same? {
            return Err(in_the_way(name, "a file with other contents"));
        }
        if there.links > 1 && !entry.several_names {
            self.warnings.add(name, Aspect::HardLink, SHARED_INODE);
            return Ok(());
        }
        check_file(
            &self.warnings,
            &name,
            entry,
            &self.permissions(&there).await?,
        );
        self.settle(there, entry).await
    }

    async fn permissions(&self, attr: &Attr) -> Result<Metadata> {
        let acls = self
            .client
            .xattrs_inode(attr, |name| name == ACCESS || name == DEFAULT);
        Ok(Metadata::new(attr, acls.await?))
    }

    async fn settle(&self, now: Attr, entry: &Entry) -> Result<()> {
        let change = Change::read(&self.client, now, wanted(entry), Options::new(true)).await?;
        self.apply(change, entry).await
    }

    async fn apply(&self, change: Change, entry: &Entry) -> Result<()> {
        let settled = self.settler.settle(&self.client, change).await?;
        self.warnings.report(shown(entry), settled.mismatches)
    }

    /// Sets the mode if the caller may.
    async fn try_chmod(&self, now: &mut Attr, mode: u16) -> Result<()> {
        if now.mode != mode {
            let set = SetAttr {
                mode: Some(mode),
                ..SetAttr::default()
            };
            match self.client.set_attr_inode(now.inode, set).await {
                Err(error) if matches!(error.code, Code::NotPermitted | Code::AccessDenied) => {}
                changed => *now = changed?,
            }
        }
        Ok(())
    }

    /// Lets the owner fill a directory. [`Destination::finish`] restores its mode.
    async fn reopen(&self, directory: &mut Attr) -> Result<()> {
        let mode = directory.mode | OWNER_ALL;
        self.try_chmod(directory, mode).await
    }
}

fn folder(attr: &Attr, there: HashMap<Vec<u8>, Attr>) -> Folder {
    Folder {
        inode: attr.inode,
        there: Arc::new(there),
        attr: Arc::new(attr.clone()),
        is_new: false,
    }
}

fn new_folder(attr: &Attr) -> Folder {
    Folder {
        is_new: true,
        ..folder(attr, HashMap::new())
    }
}

fn wanted(entry: &Entry) -> Metadata {
    Metadata::new(&entry.attr(), entry.xattrs.clone())
}

/// The name of an entry in warnings.
fn shown(entry: &Entry) -> String {
    if entry.name.is_empty() { "/".to_owned() } else { escaped(&entry.name) }
}

fn describe(kind: FileKind) -> &'static str {
    match kind {
        FileKind::File => "a file",
        FileKind::Directory => "a directory",
        FileKind::Symlink => "a symbolic link",
        _ => "a special file",
    }
}

impl Destination for Cluster {
    type Folder = Folder;

    async fn folder(&self, parent: &Folder, entry: &Entry) -> Result<Folder> {
        let mut there = match self.there(parent, entry).await? {
            Some(there) => there,
            None => match self
                .client
                .mkdir_in(parent.inode, &entry.name, UNFINISHED)
                .await
            {
                Ok(made) => return Ok(new_folder(&made)),
                failed => self.made(failed, parent, entry).await?,
            },
        };
        self.reopen(&mut there).await?;
        self.enter(&there).await
    }

    async fn restrict(&self, folder: &Folder, entry: &Entry) -> Result<()> {
        // A placement rule comes last, so that hard links stay within one shard.
        let acl = entry.xattrs.iter().filter(|(name, _)| name == ACCESS);
        let wanted = Metadata::new(&entry.attr(), acl.cloned().collect());
        let mut change = Change::read(
            &self.client,
            Attr::clone(&folder.attr),
            wanted,
            Options::new(true),
        )
        .await?;
        self.settler
            .open(&self.client, &mut change, folder.is_new)
            .await
    }

    async fn guarded(&self, folder: &Folder) -> Result<Option<(u64, Metadata)>> {
        if folder.is_new || self.reopens {
            return Ok(None);
        }
        Ok(Some((
            folder.inode.0,
            self.permissions(&folder.attr).await?,
        )))
    }

    async fn peek(&self, folder: &Folder, name: &str, len: usize) -> Option<Vec<u8>> {
        let file = folder.there.get(name.as_bytes())?;
        read_start(self.read(file, name.as_bytes()).ok()?, len)
            .await
            .ok()
    }

    async fn has_others(&self, folder: &Folder, names: &HashSet<&[u8]>) -> Result<bool> {
        let mut there = folder.there.keys();
        Ok(there.any(|name| !names.contains(&name[..])))
    }

    async fn file(
        &self,
        parent: &Folder,
        entry: &Entry,
        blobs: &Arc<Blobs>,
        contents: &Contents,
    ) -> Result<()> {
        if let Some(there) = self.there(parent, entry).await? {
            return self.adopt(there, entry, blobs, contents).await;
        }
        let wanted = wanted(entry);
        let preserved = Options::new(true);
        let (mode, xattrs) = self.settler.initial(parent.inode, &wanted, preserved);
        let options = PublishOptions {
            mode: mode.into(),
            mtime: Some(entry.mtime),
            replace: false,
            xattrs,
            progress: None,
        };
        let mut repeats = 0;
        loop {
            let reader = blobs.file(contents).await?;
            let client = &self.client;
            match client
                .publish_at(parent.inode, &entry.name, reader, &options)
                .await
            {
                Ok(made) => {
                    let change =
                        Change::created(client, (made, options.xattrs.clone()), wanted, preserved)
                            .await?;
                    return self.apply(change, entry).await;
                }
                Err(error) if is_upload_retryable(&error) && repeats < REPEATS => repeats += 1,
                failed => {
                    let there = self.made(failed, parent, entry).await?;
                    return self.adopt(there, entry, blobs, contents).await;
                }
            }
        }
    }

    async fn other(&self, parent: &Folder, entry: &Entry) -> Result<()> {
        let client = &self.client;
        let name = &entry.name;
        let there = self.there(parent, entry).await?;
        let made = match (there, &entry.node) {
            (Some(there), _) => Ok(there),
            (None, Node::Symlink(target)) => client.symlink_in(target, parent.inode, name).await,
            (None, node) => {
                let kind = match node {
                    Node::Socket => NodeKind::Socket,
                    Node::CharDevice(device) => NodeKind::CharDevice(*device),
                    Node::BlockDevice(device) => NodeKind::BlockDevice(*device),
                    _ => NodeKind::Fifo,
                };
                let (mode, _) =
                    self.settler
                        .initial(parent.inode, &wanted(entry), Options::new(true));
                let made = client.make_node_in(parent.inode, name, mode, kind);
                made.await
            }
        };
        let made = self.made(made, parent, entry).await?;
        self.settle(made, entry).await
    }

    async fn link(
        &self,
        (folder, name): &(Folder, Vec<u8>),
        parent: &Folder,
        entry: &Entry,
    ) -> Result<()> {
        let first = self.client.lookup(folder.inode, name).await?.inode;
        let linked = self.client.link_in(first, parent.inode, &entry.name);
        match linked.await {
            Err(error) if error.code == Code::Exists => {
                let there = self.client.lookup(parent.inode, &entry.name).await?;
                if there.inode == first {
                    Ok(())
                } else {
                    Err(in_the_way(escaped(&entry.name), describe(there.kind)))
                }
            }
            linked => linked.map(drop),
        }
    }

    async fn finish(&self, folder: &Folder, entry: &Entry) -> Result<()> {
        if let Some(settings) = self.settings.get(&entry.inode) {
            let (taken, _) = settings.clone().split(Purpose::RestoreElsewhere);
            for text in self.client.add_settings(folder.inode, taken).await? {
                self.warnings.add(shown(entry), Aspect::Xattr, text);
            }
        }
        let made = self.client.stat_inode(folder.inode).await?;
        self.settle(made, entry).await
    }

    fn warnings(&self) -> Option<&Warnings> {
        Some(&self.warnings)
    }
}
