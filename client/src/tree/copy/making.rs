//! Creates the entries of a copy: directories, files that share their source's chunks, links and special files.

use super::super::naming::set_xattrs;
use super::super::transfer::is_silence;
use super::super::xattrs::without_lists;
use super::steps::{STEP_LEN, Steps};
use super::{Context, Entry, Keep, Listed, Listing, Made, into_itself, join, owner_of};
use crate::client::namespace::shown;
use crate::context::attr_of;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{FileOffset, InodeId};
use quarry_common::limits::{FILE_LEN_MAX, LIST_OPS_MAX};
use quarry_common::wire::meta::{
    Attr, CloneRange, Contents, Expectation, FileKind, NewMode, NodeKind, Op, OpReply, Publish,
    SetAttr, SetTime, View,
};

/// Lets a program act for its owner or group.
const SET_IDS: u16 = 0o6000;

/// What a program may do beyond others, though nobody lets it: a new owner takes that away.
const CAPABILITIES: &[u8] = b"security.capability";

/// A file that is copied in several steps is begun so often, if it is written to between them.
const TRIES_MAX: u32 = 5;

/// A file that is to be made.
struct Planned {
    entry: Entry,
    mode: NewMode,
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Planned {
    /// Lets a copy share the chunks of a range.
    fn share(&self, view: View, to: InodeId, (offset, len): (u64, u64)) -> Op {
        Op::Clone(CloneRange {
            view,
            from: self.entry.attr.inode,
            from_offset: FileOffset(offset),
            len,
            to,
            to_offset: FileOffset(offset),
        })
    }
}

impl Context {
    fn mode(&self, attr: &Attr) -> NewMode {
        match self.keep {
            // A program acts for its owner when it has him.
            Keep::All => without_set_ids(attr).into(),
            Keep::Permissions { mask } => NewMode {
                bits: attr.mode & 0o777,
                umask: mask,
            },
        }
    }

    /// The mode of a directory that is to be filled: its owner must be able to, whatever it will be.
    fn open_mode(&self, attr: &Attr) -> NewMode {
        let NewMode { bits, umask } = self.mode(attr);
        NewMode {
            bits: bits | 0o700,
            umask: umask & 0o077,
        }
    }

    async fn xattrs(&self, attr: &Attr) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        match self.keep {
            Keep::All => self.source.xattrs_inode(attr, |_| true).await,
            Keep::Permissions { .. } => Ok(Vec::new()),
        }
    }

    /// Whether what is copied has that inode. What a snapshot shows is another thing, though it may have the same number.
    fn is_itself(&self, attr: &Attr, inode: InodeId) -> bool {
        self.source.view() == View::Live && attr.inode == inode
    }

    /// Makes the top of a copy, or takes the directory that is there, or is behind a link.
    pub(super) async fn top(&self, from: &[u8], attr: &Attr, to: &[u8]) -> Result<Made> {
        let inside = to.starts_with(from)
            && (to.len() == from.len() || from == b"/" || to[from.len()] == b'/');
        if inside && self.source.view() == View::Live {
            return Err(into_itself(to).context(shown(from)));
        }
        let (made, is_new) = match self.client.mkdir(to, self.open_mode(attr)).await {
            Err(error) if error.code == Code::Exists => (self.client.stat(to).await?, false),
            made => (made?, true),
        };
        let made = self.take(from, attr, to, (made, is_new)).await;
        made.map_err(|error| error.context(shown(from)))
    }

    /// Takes what has the name of a directory, with the extended attributes that it is to have.
    async fn take(
        &self,
        from: &[u8],
        attr: &Attr,
        to: &[u8],
        (there, is_new): (Attr, bool),
    ) -> Result<Made> {
        if there.kind != FileKind::Directory {
            let text = format!(
                "{}: exists and is not a directory: remove it first",
                shown(to)
            );
            return Err(Error::new(Code::NotDirectory, text));
        }
        if self.is_itself(attr, there.inode) {
            return Err(into_itself(to));
        }
        if is_new && self.keep == Keep::All {
            // What is made in it would have them as well.
            self.client.remove_inherited_acls(&there).await?;
        }
        let (lists, xattrs) = without_lists(self.xattrs(attr).await?);
        let set = set_xattrs(&self.client, there.inode, xattrs).await;
        set.map_err(|error| error.context(shown(to)))?;
        Ok(Made {
            from: from.to_vec(),
            to: to.to_vec(),
            attr: attr.clone(),
            inode: there.inode,
            owner: owner_of(&there),
            is_new,
            lists,
        })
    }

    /// Lists some entries of a directory, and makes those that are directories.
    pub(super) async fn list(&self, listing: &mut Listing, top: InodeId) -> Listed {
        let mut listed = Listed::default();
        let mut below = Vec::new();
        while listed.entries.len() + below.len() < LIST_OPS_MAX {
            let entry = match listing.dir.next().await {
                Ok(Some(entry)) => entry,
                Ok(None) => break,
                Err(error) => {
                    listed.failed.push((listing.from.clone(), error));
                    break;
                }
            };
            let from = join(&listing.from, &entry.name);
            let to = join(&listing.to, &entry.name);
            let attr = match entry.attr {
                Some(attr) => Ok(attr),
                None => self.source.lookup(listing.dir.inode(), &entry.name).await,
            };
            match attr {
                Ok(attr) if self.is_itself(&attr, top) => {
                    listed.failed.push((from, into_itself(&to)))
                }
                Ok(attr) => {
                    let entry = Entry {
                        from,
                        to,
                        attr,
                        parent: listing.into,
                        name: entry.name,
                        may_be_there: !listing.is_new,
                    };
                    match entry.attr.kind {
                        FileKind::Directory => below.push(entry),
                        _ => listed.entries.push(entry),
                    }
                }
                Err(error) => listed.failed.push((from, error)),
            }
        }
        listed.has_more = listed.entries.len() + below.len() == LIST_OPS_MAX;
        let mkdir = |entry: &Entry| Op::Mkdir {
            parent: entry.parent,
            name: entry.name.clone(),
            mode: self.open_mode(&entry.attr),
        };
        let made = self.each(below.iter().map(mkdir).collect()).await;
        for (entry, made) in below.into_iter().zip(made) {
            let failed = listed.failed.last();
            if let Some((_, silence)) = failed.filter(|(_, error)| is_silence(error.code)) {
                let silence = silence.clone();
                listed.failed.push((entry.from, silence));
                continue;
            }
            let there = match made.and_then(attr_of) {
                Err(error) if error.code == Code::Exists => {
                    let there = self.client.lookup(entry.parent, &entry.name).await;
                    there.map(|there| (there, false))
                }
                made => made.map(|made| (made, true)),
            };
            let made = match there {
                Ok(there) => self.take(&entry.from, &entry.attr, &entry.to, there).await,
                Err(error) => Err(error.context(shown(&entry.to))),
            };
            match made {
                Ok(made) => listed.directories.push(made),
                Err(error) => listed.failed.push((entry.from, error)),
            }
        }
        listed
    }

    /// Does several things in one step; where that is refused each by itself, as long as somebody answers.
    async fn each(&self, ops: Vec<Op>) -> Vec<Result<OpReply>> {
        if ops.len() > 1 {
            let list = Op::List {
                expectations: Vec::new(),
                ops: ops.clone(),
            };
            match self.client.mutate(list).await {
                Ok(OpReply::List(replies)) if replies.len() == ops.len() => {
                    return replies.into_iter().map(Ok).collect();
                }
                Err(error) if is_silence(error.code) => {
                    return ops.iter().map(|_| Err(error.clone())).collect();
                }
                _ => {}
            }
        }
        let mut done: Vec<Result<OpReply>> = Vec::with_capacity(ops.len());
        for op in ops {
            let one = match done.last() {
                Some(Err(error)) if is_silence(error.code) => Err(error.clone()),
                _ => self.client.mutate(op).await,
            };
            done.push(one);
        }
        done
    }

    /// Copies anything but directories, each into a new inode or as one more name of a copy.
    pub(super) async fn copy_all(
        &self,
        entries: Vec<(Entry, Option<InodeId>)>,
    ) -> Vec<(Entry, Result<Option<InodeId>>)> {
        let mut planned = Vec::new();
        let mut done: Vec<(Entry, Result<Option<InodeId>>)> = Vec::with_capacity(entries.len());
        for (entry, first) in entries {
            // One answer that does not come is waited for: minutes.
            if let Some(silence) = silence_of(&done) {
                done.push((entry, Err(silence)));
            } else if let Some(copy) = first {
                let linked = self.link(copy, &entry).await;
                done.push((entry, linked.map(|()| None)));
            } else if entry.attr.kind != FileKind::File {
                let made = self.node(&entry).await;
                done.push((entry, made));
            } else {
                match self.plan(entry).await {
                    Ok(file) => planned.push(file),
                    Err((entry, error)) => done.push((*entry, Err(error))),
                }
            }
        }
        let copies = match silence_of(&done) {
            Some(silence) => planned.iter().map(|_| Err(silence.clone())).collect(),
            None => self.assemble(&mut planned).await,
        };
        for (file, copy) in planned.into_iter().zip(copies) {
            let copied = match (copy, silence_of(&done)) {
                (Ok(copy), None) => self
                    .keep(&copy, &file.entry, &file.xattrs)
                    .await
                    .map(|()| Some(copy.inode)),
                (Err(error), _) | (Ok(_), Some(error)) => Err(error),
            };
            done.push((file.entry, copied));
        }
        done
    }

    /// What has no data: a symbolic link, a pipe, a device.
    async fn node(&self, entry: &Entry) -> Result<Option<InodeId>> {
        let attr = &entry.attr;
        let (parent, name) = (entry.parent, entry.name.clone());
        let kind = match attr.kind {
            FileKind::Fifo => NodeKind::Fifo,
            FileKind::CharDevice => NodeKind::CharDevice(attr.device),
            FileKind::BlockDevice => NodeKind::BlockDevice(attr.device),
            _ => NodeKind::Socket,
        };
        let op = match attr.kind {
            FileKind::Symlink => Op::Symlink {
                parent,
                name,
                target: self.source.read_link_inode(attr.inode).await?,
                mtime: (self.keep == Keep::All).then_some(attr.mtime),
            },
            _ => Op::MakeNode {
                parent,
                name,
                mode: self.mode(attr),
                kind,
            },
        };
        let place = (entry.parent, &entry.name[..]);
        let made = self.transfer.make(&self.client, place, op).await;
        let made = made.map_err(|error| error.context(shown(&entry.to)))?;
        self.keep(&made, entry, &[]).await?;
        Ok(Some(made.inode))
    }

    /// Gives a copy one more name; another file that has it goes.
    async fn link(&self, copy: InodeId, entry: &Entry) -> Result<()> {
        let place = (entry.parent, &entry.name[..]);
        let linked = self.transfer.link(&self.client, copy, place).await;
        linked.map_err(|error| error.context(shown(&entry.to)))
    }

    /// Looks at what has the name of a file that is to be made.
    async fn plan(&self, entry: Entry) -> std::result::Result<Planned, (Box<Entry>, Error)> {
        let there = match entry.may_be_there {
            true => match self.client.lookup(entry.parent, &entry.name).await {
                Ok(there) => Some(there),
                Err(error) if error.code == Code::NotFound => None,
                Err(error) => {
                    let error = error.context(shown(&entry.to));
                    return Err((Box::new(entry), error));
                }
            },
            false => None,
        };
        let (attr, to) = (&entry.attr, shown(&entry.to));
        let refused = match &there {
            Some(there) if self.is_itself(attr, there.inode) => {
                let text = format!("is the same file as {to}");
                Some(Error::new(Code::Invalid, text))
            }
            Some(there) if there.kind == FileKind::Directory => {
                let text = "cannot replace a directory with a file";
                Some(Error::new(Code::IsDirectory, text).context(to))
            }
            // What is made for it and cannot have its name would be held as long as the session lives.
            Some(_) if !self.transfer.options.replace => {
                Some(Error::new(Code::Exists, "already exists").context(to))
            }
            _ => None,
        };
        // An existing file keeps its permissions, as with cp(1).
        let mode = match (&there, self.keep) {
            (Some(there), Keep::Permissions { .. }) if there.kind == FileKind::File => {
                there.mode.into()
            }
            _ => self.mode(attr),
        };
        let xattrs = match refused {
            Some(error) => Err(error),
            None => self.xattrs(attr).await,
        };
        match xattrs {
            Ok(xattrs) => Ok(Planned {
                entry,
                mode,
                xattrs,
            }),
            Err(error) => Err((Box::new(entry), error)),
        }
    }

    /// Assembles copies in files without names, and gives each its name in one step.
    async fn assemble(&self, files: &mut [Planned]) -> Vec<Result<Attr>> {
        if files.is_empty() {
            return Vec::new();
        }
        let unnamed = files.iter().map(|file| Op::CreateUnnamed {
            parent: file.entry.parent,
            mode: file.mode,
        });
        let made = self.each(unnamed.collect()).await.into_iter();
        let made = files.iter().zip(made.map(|made| made.and_then(attr_of)));
        let mut copies: Vec<Result<Attr>> = made
            .map(|(file, made)| made.map_err(|error| error.context(shown(&file.entry.to))))
            .collect();
        let mut ops = Vec::with_capacity(2 * files.len());
        let view = self.source.view();
        for (file, copy) in files.iter().zip(&copies) {
            let size = file.entry.attr.size;
            if let Ok(copy) = copy
                && size <= STEP_LEN
            {
                ops.push(file.share(view, copy.inode, (0, size)));
                ops.push(self.publish(file, copy.inode, &file.xattrs));
            }
        }
        // What is wrong, and with which of them, is told when each is done by itself.
        if ops.len() == 2 * files.len() {
            let count = ops.len();
            // Lengths and times are those of the listing.
            let as_listed = files.iter().map(|file| Expectation::Data {
                inode: file.entry.attr.inode,
                data_version: file.entry.attr.data_version,
            });
            let expectations = match view {
                View::Live => as_listed.collect(),
                View::Snapshot { .. } => Vec::new(),
            };
            let all = Op::List { expectations, ops };
            match self.client.mutate(all).await {
                Ok(OpReply::List(replies)) if replies.len() == count => {
                    let published = replies.into_iter().skip(1).step_by(2);
                    return published.map(attr_of).collect();
                }
                Err(error) if is_silence(error.code) => {
                    return files.iter().map(|_| Err(error.clone())).collect();
                }
                _ => {}
            }
        }
        let mut silence = None;
        for (file, copy) in files.iter_mut().zip(&mut copies) {
            let Ok(unnamed) = copy else { continue };
            *copy = match &silence {
                Some(error) => Err(Error::clone(error)),
                None => self.assemble_one(file, unnamed.inode).await,
            };
            if let Err(error) = copy
                && is_silence(error.code)
            {
                silence = Some(error.clone());
            }
        }
        copies
    }

    async fn assemble_one(&self, file: &mut Planned, copy: InodeId) -> Result<Attr> {
        let mut tries = 1;
        loop {
            self.look_again(&mut file.entry.attr).await?;
            match self.share_all(file, copy).await {
                Err(error) if error.code == Code::Changed && tries < TRIES_MAX => tries += 1,
                Err(error) if error.code == Code::Changed => {
                    let text = "keeps changing during the copy: take a snapshot and copy from that";
                    return Err(Error::new(Code::Busy, text).with_source(error));
                }
                shared => break shared?,
            }
            // The file may be shorter now.
            let set = SetAttr {
                size: Some(0),
                ..SetAttr::default()
            };
            self.client.mutate(Op::SetAttr { inode: copy, set }).await?;
        }
        let publish = self.publish(file, copy, &file.xattrs);
        let mut published = self.client.mutate(publish).await;
        if let Err(error) = &published
            && error.code == Code::NotPermitted
        {
            // Who is no admin has all others back.
            let own = file.xattrs.iter().filter(|(name, _)| !is_an_admins(name));
            let own: Vec<_> = own.cloned().collect();
            if own.len() < file.xattrs.len() {
                published = self.client.mutate(self.publish(file, copy, &own)).await;
            }
        }
        attr_of(published.map_err(|error| error.context(shown(&file.entry.to)))?)
    }

    /// What is copied may have been written to since its directory was listed.
    async fn look_again(&self, attr: &mut Attr) -> Result<()> {
        if self.source.view() == View::Live {
            let now = self.source.stat_inode(attr.inode).await?;
            (attr.size, attr.mtime, attr.data_version) = (now.size, now.mtime, now.data_version);
        }
        Ok(())
    }

    /// Lets a copy share all chunks of a file.
    ///
    /// # Errors
    /// `Changed`: it was written to since it was looked at, where that was not copied yet.
    async fn share_all(&self, file: &Planned, copy: InodeId) -> Result<()> {
        let (view, attr) = (self.source.view(), &file.entry.attr);
        let mut steps = Steps::new(attr.size);
        while let Some((offset, len)) = steps.next() {
            let op = match view {
                // One step takes the file as it is by then, to its end.
                _ if len == attr.size => file.share(view, copy, (0, FILE_LEN_MAX)),
                View::Snapshot { .. } => file.share(view, copy, (offset, len)),
                // A log may grow meanwhile.
                View::Live => Op::List {
                    expectations: vec![Expectation::Range {
                        inode: attr.inode,
                        offset: FileOffset(offset),
                        len,
                        unchanged_since: attr.data_version,
                    }],
                    ops: vec![file.share(view, copy, (offset, len))],
                },
            };
            let shared = self.client.mutate(op).await;
            steps.handle((offset, len), shared.map(drop))?;
        }
        Ok(())
    }

    fn publish(&self, file: &Planned, copy: InodeId, xattrs: &[(Vec<u8>, Vec<u8>)]) -> Op {
        Op::Publish(Publish {
            parent: file.entry.parent,
            name: file.entry.name.clone(),
            mode: file.mode,
            mtime: (self.keep == Keep::All).then_some(file.entry.attr.mtime),
            replace: self.transfer.options.replace,
            xattrs: xattrs.to_vec(),
            contents: Contents::Unnamed(copy),
        })
    }

    /// Sets what a copy is to keep and does not have yet. `xattrs` are those of the original.
    async fn keep(&self, copy: &Attr, entry: &Entry, xattrs: &[(Vec<u8>, Vec<u8>)]) -> Result<()> {
        if self.keep != Keep::All {
            return Ok(());
        }
        let kept = self.keep_as(copy, &entry.attr, xattrs).await;
        kept.map_err(|error| error.context(shown(&entry.to)))
    }

    async fn keep_as(&self, copy: &Attr, attr: &Attr, xattrs: &[(Vec<u8>, Vec<u8>)]) -> Result<()> {
        let inherits = copy.has_acl && !attr.has_acl;
        if inherits {
            self.client.remove_inherited_acls(copy).await?;
        }
        let is_other = owner_of(copy) != owner_of(attr);
        let is_given =
            is_other && is_permitted(self.client.mutate(owners(copy.inode, attr)).await)?;
        let mode = match is_other && !is_given {
            // It would act for somebody else.
            true => without_set_ids(attr),
            false => attr.mode,
        };
        let is_same = copy.mode == mode || attr.kind == FileKind::Symlink;
        if inherits || is_given || !is_same || copy.mtime != attr.mtime {
            let set = self.client.mutate(attributes(copy.inode, attr, mode)).await;
            set?;
        }
        let lost = xattrs
            .iter()
            .filter(|(name, _)| is_given && name == CAPABILITIES);
        set_xattrs(&self.client, copy.inode, lost.cloned().collect()).await
    }

    /// The same for directories that were filled.
    pub(super) async fn keep_all(&self, made: &[Made]) -> Vec<Result<()>> {
        if self.keep != Keep::All {
            return made.iter().map(|_| Ok(())).collect();
        }
        let given = made
            .iter()
            .filter(|made| made.owner != owner_of(&made.attr));
        let given = given.map(|made| owners(made.inode, &made.attr)).collect();
        let given = self.each(given).await.into_iter();
        let mut given = given.map(|set| is_permitted(set).map(drop));
        let set = made
            .iter()
            .map(|made| attributes(made.inode, &made.attr, made.attr.mode));
        let set = self.each(set.collect()).await;
        let both = made.iter().zip(set).map(|(made, set)| {
            let given = match made.owner == owner_of(&made.attr) {
                true => Ok(()),
                false => given.next().unwrap_or(Ok(())),
            };
            given.and(set.map(drop))
        });
        let both: Vec<Result<()>> = both.collect();
        let mut kept = Vec::with_capacity(made.len());
        for (made, done) in made.iter().zip(both) {
            kept.push(match done {
                Ok(()) => set_xattrs(&self.client, made.inode, made.lists.clone()).await,
                failed => failed,
            });
        }
        kept
    }
}

/// Whether only an admin sets an extended attribute.
fn is_an_admins(name: &[u8]) -> bool {
    name.starts_with(b"security.") || name.starts_with(b"trusted.")
}

/// That nobody answered the last request.
fn silence_of<T>(done: &[(Entry, Result<T>)]) -> Option<Error> {
    let (_, last) = done.last()?;
    let error = last.as_ref().err()?;
    is_silence(error.code).then(|| error.clone())
}

fn owners(copy: InodeId, attr: &Attr) -> Op {
    let set = SetAttr {
        uid: Some(attr.uid),
        gid: Some(attr.gid),
        ..SetAttr::default()
    };
    Op::SetAttr { inode: copy, set }
}

/// What is set after the owner: giving a file away takes its set-id bits.
fn attributes(copy: InodeId, attr: &Attr, mode: u16) -> Op {
    let set = SetAttr {
        mode: (attr.kind != FileKind::Symlink).then_some(mode),
        mtime: Some(SetTime::To(attr.mtime)),
        ..SetAttr::default()
    };
    Op::SetAttr { inode: copy, set }
}

/// Whether a file was given away; who may not do that keeps it.
fn is_permitted(set: Result<OpReply>) -> Result<bool> {
    match set {
        Err(error) if error.code == Code::NotPermitted => Ok(false),
        set => set.map(|_| true),
    }
}

/// The mode of a directory, or of a file that acts for nobody.
fn without_set_ids(attr: &Attr) -> u16 {
    match attr.kind {
        FileKind::Directory => attr.mode,
        _ => attr.mode & !SET_IDS,
    }
}
